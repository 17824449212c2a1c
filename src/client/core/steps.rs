//! Which directories this mount holds, and what it has done in them that the monitors do not know yet.
//!
//! `tar`, `cp -r`, `git clone` and builds work in directories that they have just made, and would wait for the monitors' disks with each
//! file. But nobody else knows what is in a new directory. So its maker holds it until somebody else looks, changes names and
//! attributes there at once, and sends these **steps** right behind.
//!
//! `rm -r` works in directories that are there already. After a few removals in a row the mount asks to hold those, too, and may if
//! nobody else knows anything of them. There it only removes and renames: a name that it makes may be a lock that others know of.
//! Once a whole directory is gone, those that [come next](super::walk) are asked for ahead, in the same request.
//!
//! * Every other change of this mount waits until all steps before it are saved, and a question until those are that it is about.
//!   So the cache stays a cache: whatever it forgets can be asked for.
//! * No step is taken where a change is on its way, even if its program was killed and the kernel has let go.
//! * No step replaces anything, and each names its inode. So after a lost session it can be done again without harm to others.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use super::metadata_cache::footprint::{inodes_of, names_of};
use crate::types::{Attr, Errno, FileKind, Ino, SessionId};
use crate::wire::mutations::{Op, Reply};
use crate::wire::queries::Query;
use crate::wire::steps::{STEPS_MAX, Step};

/// After so long without a change the next one waits for the monitors: everybody knows of a lone lock file before its program
/// goes on.
const PAUSE: Duration = Duration::from_millis(100);
/// A directory is given back so long after its last change. Until then the death of its holder keeps others waiting.
pub(crate) const IDLE: Duration = Duration::from_secs(1);
/// With so many steps unsaved, or one so old, changes wait for the monitors.
const UNSAVED_MAX: usize = 1024;
const AGE_MAX: Duration = Duration::from_secs(2);
/// Names and targets in one request.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// A directory that is there already is asked for after so many removals and renames in a row. Who makes and removes a lock file
/// has no use for it.
const RUN_MIN: i64 = 3;
/// The monitors look through its entries: a removal pays for so many.
const ENTRIES_PER_REMOVAL: u64 = 256;
/// After a refusal so many more removals wait for the monitors.
const RUN_AFTER_REFUSAL: i64 = -64;

/// Counts the steps of a mount, from 1.
pub(crate) type StepSeq = u64;

/// See the module.
#[derive(Debug, Default)]
pub struct Steps {
    held: HashMap<Ino, Held>,
    /// What was made in a held directory, is none itself, and has had no other name; and where.
    made: HashMap<Ino, Ino>,
    /// Directories that are being asked for or given back. One such request at a time: the second could overtake the first.
    crossing: HashSet<Ino>,
    busy: Vec<Busy>,
    /// Removals and renames in a row, less what they have paid for.
    run: i64,
    /// Whether a step among them has removed a directory. Where none can be held, none is asked for ahead.
    is_run_of_tree: bool,
    unsaved: VecDeque<Unsaved>,
    saved: StepSeq,
    last_change: Duration,
}

#[derive(Debug)]
struct Held {
    parent: Ino,
    /// Under which session steps may be taken there. `None`: it is only to be given back.
    session: Option<SessionId>,
    reason: Reason,
    changed: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    /// This mount has held it from its beginning.
    New,
    /// A program removes or renames there.
    Emptied,
    /// One is expected to.
    Ahead,
}

impl Held {
    fn made_in(parent: Ino, session: SessionId, now: Duration) -> Self {
        Self { parent, session: Some(session), reason: Reason::New, changed: now }
    }
}

/// What a change that is on its way keeps steps from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Busy {
    Inode(Ino),
    /// Any of them may be moved or removed.
    SubdirectoriesOf(Ino),
}

/// A step, and what it takes to replay it.
#[derive(Clone, Debug)]
pub struct Unsaved {
    /// What is sent.
    pub step: Step,
    /// Of a [`Step::Set`]: the inode before.
    pub(crate) before: Option<Box<Attr>>,
    pub(crate) session: SessionId,
    /// Whoever asks about one of these may be told of it.
    pub(crate) shown_by: [Ino; 3],
    pub(crate) taken: Duration,
}

impl Steps {
    /// Whether a step may change that inode, or make a name in it.
    pub fn may_change(&self, ino: Ino, session: SessionId, now: Duration) -> bool {
        let dir = self.directory_of(ino);
        self.held.get(&dir).is_some_and(|held| held.reason == Reason::New)
            && self.may_step(dir, ino, session, now)
    }

    /// Whether a step may take its only name, which is in `dir`, from that inode.
    pub fn may_unname(&self, dir: Ino, attr: &Attr, session: SessionId, now: Duration) -> bool {
        self.may_step(dir, attr.ino, session, now)
            && (attr.kind != FileKind::Directory || self.may_step(attr.ino, attr.ino, session, now))
    }

    fn may_step(&self, dir: Ino, ino: Ino, session: SessionId, now: Duration) -> bool {
        let Some(held) = self.held.get(&dir) else { return false };
        let in_the_way = [Busy::Inode(ino), Busy::Inode(dir), Busy::SubdirectoriesOf(held.parent)];
        self.holds(dir, session)
            && now < self.last_change + PAUSE
            && self.unsaved.len() < UNSAVED_MAX
            && self.unsaved.front().is_none_or(|oldest| now < oldest.taken + AGE_MAX)
            && !self.busy.iter().any(|busy| in_the_way.contains(busy))
    }

    /// Whether steps can be taken in a directory, sooner or later.
    pub fn holds(&self, dir: Ino, session: SessionId) -> bool {
        self.held.get(&dir).is_some_and(|held| held.session == Some(session))
            && !self.crossing.contains(&dir)
    }

    /// A name in that directory is about to be removed or renamed. Whether the caller is to send [`Op::Hold`] first.
    pub fn asks_for(&mut self, dir: &Attr, session: SessionId, now: Duration) -> bool {
        let price = i64::try_from(dir.size / ENTRIES_PER_REMOVAL).expect("it was divided");
        let is_worth_it = now < self.last_change + PAUSE && self.run - price >= RUN_MIN;
        let asks = is_worth_it && self.ask(dir.ino, Reason::Emptied, session, now);
        self.run -= if asks { price } else { 0 };
        asks
    }

    /// Whether a tree is being removed, and that directory is a part of it.
    pub fn is_in_removed_tree(&self, dir: Ino) -> bool {
        self.is_run_of_tree && self.held.get(&dir).is_some_and(|held| held.reason != Reason::Ahead)
    }

    /// The removal of a tree is about to reach that directory. Whether the caller is to send [`Op::Hold`] for it, too.
    pub fn asks_ahead(&mut self, dir: &Attr, session: SessionId, now: Duration) -> bool {
        dir.size < ENTRIES_PER_REMOVAL && self.ask(dir.ino, Reason::Ahead, session, now)
    }

    fn ask(&mut self, dir: Ino, reason: Reason, session: SessionId, now: Duration) -> bool {
        if self.held.contains_key(&dir) || !self.crossing.insert(dir) {
            return false;
        }
        // The answer tells its parent.
        self.held.insert(dir, Held { parent: dir, session: Some(session), reason, changed: now });
        true
    }

    /// The directory under whose grant an inode may be changed.
    fn directory_of(&self, ino: Ino) -> Ino {
        self.made.get(&ino).copied().unwrap_or(ino)
    }

    /// A step was taken that was allowed.
    pub fn push(&mut self, step: Step, before: Option<Attr>, session: SessionId, now: Duration) {
        let dir = step.parent().unwrap_or_else(|| self.directory_of(step.ino()));
        self.note_change(step.left().is_some(), now);
        let held = self.held.get_mut(&dir).expect("it was allowed");
        held.changed = now;
        if held.reason == Reason::Ahead {
            held.reason = Reason::Emptied;
        }
        let shown_by = [step.ino(), dir, held.parent];
        match &step {
            Step::Make { create, .. } if create.holds_directory() => {
                self.held.insert(create.ino, Held::made_in(dir, session, now));
            }
            Step::Make { create, .. } => drop(self.made.insert(create.ino, dir)),
            Step::Remove { entry, .. } => {
                self.is_run_of_tree |= self.held.contains_key(&entry.ino);
                self.leave(entry.ino);
            }
            Step::Set(_) | Step::Rename { .. } => {}
        }
        let before = before.map(Box::new);
        self.unsaved.push_back(Unsaved { step, before, session, shown_by, taken: now });
    }

    fn note_change(&mut self, is_of_run: bool, now: Duration) {
        if !is_of_run || now >= self.last_change + PAUSE {
            (self.run, self.is_run_of_tree) = (0, false);
        }
        self.run += i64::from(is_of_run);
        self.last_change = now;
    }

    /// An inode is not where it was, or is elsewhere, too.
    fn leave(&mut self, ino: Ino) {
        self.made.remove(&ino);
        self.held.entry(ino).and_modify(|held| held.session = None);
    }

    /// A change goes to the monitors; [`Self::end`] must follow. The last step that has to be saved before it.
    pub fn begin(&mut self, op: &Op, session: SessionId, now: Duration) -> StepSeq {
        self.busy.extend(busy_by(op));
        match op {
            Op::LeaseInodes | Op::LeaseStripes { .. } | Op::Hold { .. } => return 0,
            // Already, for its recall may overtake the answer.
            Op::Create(new) if new.holds_directory() => {
                self.held.insert(new.ino, Held::made_in(new.parent, session, now));
            }
            _ => {}
        }
        // Steps of an earlier session belong to the replay, whose own requests must not wait for them.
        self.last_that(|unsaved| unsaved.session == session)
    }

    /// The change was answered.
    pub fn end(&mut self, op: &Op, reply: &Result<Reply, Errno>, now: Duration) {
        let over = busy_by(op);
        if !over.is_empty() {
            self.note_change(
                matches!(op, Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_)),
                now,
            );
        }
        for busy in over {
            let at = self.busy.iter().position(|other| *other == busy).expect("it has begun");
            self.busy.swap_remove(at);
            if let Busy::Inode(ino) = busy {
                self.held.entry(ino).and_modify(|held| held.changed = now);
            }
        }
        match (op, reply) {
            (Op::Create(_), Ok(Reply::HeldDirectory(_))) => {}
            (Op::Create(new), _) => drop(self.held.remove(&new.ino)),
            (Op::Link { .. } | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_), Ok(reply)) => {
                inodes_of(op, reply).into_iter().for_each(|ino| self.leave(ino));
            }
            (Op::Hold { dir }, reply) => {
                self.crossing.remove(dir);
                let held = self.held.get_mut(dir).expect("it stays while it is asked for");
                held.changed = now;
                // Its program has not paused, however long that took.
                self.last_change = now;
                match reply {
                    Ok(Reply::Held { parent }) => held.parent = *parent,
                    _ if held.reason == Reason::Ahead => held.session = None,
                    _ => (held.session, self.run) = (None, RUN_AFTER_REFUSAL),
                }
            }
            (Op::Release { ino }, _) => drop(self.crossing.remove(ino)),
            _ => {}
        }
    }

    /// Somebody else wants an inode, or it is of no use. Whether it is a held directory, which the caller is to release then. One
    /// that is being asked for is released by whoever asks, when it turns out that it [is not held](Self::holds).
    pub fn recall(&mut self, ino: Ino) -> bool {
        let Some(held) = self.held.get_mut(&ino) else { return false };
        held.session = None;
        self.crossing.insert(ino) && self.held.remove(&ino).is_some()
    }

    /// The directories that the caller is to release, because nothing happens there.
    pub(crate) fn take_idle(&mut self, now: Duration) -> Vec<Ino> {
        let Self { held, made, crossing, busy, .. } = self;
        let idle = held.extract_if(|ino, held| {
            held.changed + IDLE <= now
                && !busy.contains(&Busy::Inode(*ino))
                && crossing.insert(*ino)
        });
        let idle = idle.map(|(ino, _)| ino).collect();
        made.retain(|_, dir| held.contains_key(dir));
        made.shrink_to(2 * made.len());
        idle
    }

    pub(crate) fn last(&self) -> StepSeq {
        self.saved + self.unsaved.len() as u64
    }

    /// The last step that an inode or a listing of it shows.
    pub(crate) fn last_of(&self, ino: Ino) -> StepSeq {
        self.last_that(|unsaved| unsaved.shown_by.contains(&ino))
    }

    fn last_that(&self, is_meant: impl FnMut(&Unsaved) -> bool) -> StepSeq {
        self.unsaved.iter().rposition(is_meant).map_or(0, |at| self.saved + at as u64 + 1)
    }

    /// The last step that has to be saved before that is asked.
    pub fn last_before(&self, query: &Query) -> StepSeq {
        match query {
            // Who empties a directory that is too large for the cache looks up each name.
            Query::Lookup { parent, name } => {
                self.last_that(|Unsaved { step, shown_by, .. }| match step.left() {
                    Some(entry) if entry.parent == *parent => step.names().any(|one| one == name),
                    _ => shown_by.contains(parent),
                })
            }
            Query::ReadDir { dir: ino, .. }
            | Query::Attr { ino }
            | Query::Open { ino, .. }
            | Query::Map { ino, .. }
            | Query::ReadLink { ino }
            | Query::GetXattr { ino, .. }
            | Query::ListXattr { ino } => self.last_of(*ino),
            Query::AsOf { .. } => 0,
            _ => self.last(),
        }
    }

    /// How many steps are not saved yet.
    pub fn unsaved(&self) -> usize {
        self.unsaved.len()
    }

    /// The oldest steps, as many as one request takes.
    pub fn batch(&self) -> Vec<Unsaved> {
        let mut bytes = 0;
        let fits = |Unsaved { step, .. }: &&Unsaved| {
            bytes += step.names().map(<[u8]>::len).sum::<usize>();
            bytes += step.made().map_or(0, |new| new.target.len());
            bytes <= BATCH_BYTES_MAX
        };
        self.unsaved.iter().take(STEPS_MAX).take_while(fits).cloned().collect()
    }

    /// No step is taken any more in what is held now. All that are unsaved.
    pub(crate) fn stop(&mut self) -> Vec<Unsaved> {
        self.held.values_mut().for_each(|held| held.session = None);
        self.unsaved.iter().cloned().collect()
    }

    /// So many of the oldest are saved, or never will be. The last of them.
    pub fn settle(&mut self, count: usize) -> StepSeq {
        self.unsaved.drain(..count);
        self.saved += count as u64;
        self.saved
    }
}

fn busy_by(op: &Op) -> Vec<Busy> {
    let dirs = names_of(op).into_iter().map(|(dir, _)| dir);
    let mut busy: Vec<Busy> = dirs.clone().map(Busy::Inode).collect();
    match op {
        Op::Rmdir { .. } | Op::Rename(_) => busy.extend(dirs.map(Busy::SubdirectoriesOf)),
        Op::Create(new) => busy.push(Busy::Inode(new.ino)),
        Op::Link { ino, .. }
        | Op::SetAttr { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. } => busy.push(Busy::Inode(*ino)),
        _ => {}
    }
    busy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::core::metadata_cache::tests::attr;
    use crate::types::{DataVersion, Timestamp};
    use crate::wire::mutations::{Create, Rename, RenameMode};
    use crate::wire::steps::Named;

    const US: SessionId = SessionId(5);
    const NOW: Duration = Duration::from_secs(60);
    const DIR: Ino = Ino(10);
    const FILE: Ino = Ino(11);

    fn new(parent: Ino, ino: Ino, kind: FileKind) -> Create {
        let (name, target) = (b"x".to_vec(), Vec::new());
        Create {
            parent,
            name,
            ino,
            kind,
            mode: 0,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            target,
            open: true,
        }
    }

    fn make(steps: &mut Steps, ino: Ino, now: Duration) {
        let create = new(DIR, ino, FileKind::Regular);
        steps.push(Step::Make { create, time: Timestamp::default() }, None, US, now);
    }

    /// `DIR` is held, and `FILE` was made in it.
    fn holding() -> Steps {
        let mut steps = Steps::default();
        let mkdir = Op::Create(new(Ino::ROOT, DIR, FileKind::Directory));
        steps.begin(&mkdir, US, NOW);
        steps.end(&mkdir, &Ok(Reply::HeldDirectory(attr(DIR, 1))), NOW);
        make(&mut steps, FILE, NOW);
        steps
    }

    fn allowed(steps: &Steps) -> [bool; 2] {
        [DIR, FILE].map(|ino| steps.may_change(ino, US, NOW))
    }

    #[test]
    fn no_step_follows_a_pause_a_recall_or_the_end_of_the_session() {
        let mut steps = holding();
        assert_eq!(allowed(&steps), [true, true]);
        assert!(!steps.may_change(Ino::ROOT, US, NOW));
        assert!(!steps.may_change(DIR, US, NOW + PAUSE));
        assert!(!steps.may_change(DIR, SessionId(6), NOW));
        assert!(steps.recall(DIR) && !steps.recall(FILE));
        assert_eq!(allowed(&steps), [false, false]);
    }

    #[test]
    fn a_recall_may_overtake_the_answer_to_mkdir() {
        let mut steps = Steps::default();
        let mkdir = Op::Create(new(Ino::ROOT, DIR, FileKind::Directory));
        steps.begin(&mkdir, US, NOW);
        assert_eq!(steps.take_idle(NOW + IDLE), [], "its release would come before it");
        assert!(steps.recall(DIR));
        steps.end(&mkdir, &Ok(Reply::HeldDirectory(attr(DIR, 1))), NOW);
        assert!(!steps.may_change(DIR, US, NOW));
    }

    #[test]
    fn no_step_meets_a_change_that_is_on_its_way() {
        let mut steps = holding();
        let (name, new_name) = (b"x".to_vec(), b"y".to_vec());
        let rmdir = Op::Rmdir { parent: Ino::ROOT, name: name.clone() };
        assert_eq!(steps.begin(&rmdir, US, NOW), 1);
        assert_eq!(allowed(&steps), [false, false]);
        steps.end(&rmdir, &Err(Errno::NotEmpty), NOW);
        assert_eq!(allowed(&steps), [true, true]);

        let mode = RenameMode::Replace;
        let out = Op::Rename(Rename { parent: DIR, name, new_parent: Ino(2), new_name, mode });
        steps.begin(&out, US, NOW);
        assert_eq!(allowed(&steps), [false, false]);
        steps.end(&out, &Ok(Reply::Renamed { moved: vec![attr(FILE, 1)], replaced: None }), NOW);
        assert_eq!(allowed(&steps), [true, false], "others may know it there");
    }

    #[test]
    fn a_question_waits_for_the_steps_that_it_is_about() {
        let mut steps = holding();
        make(&mut steps, Ino(12), NOW);
        let asked = [FILE, DIR, Ino::ROOT, Ino(99)];
        assert_eq!(asked.map(|ino| steps.last_of(ino)), [1, 2, 2, 0]);
        assert_eq!(steps.settle(1), 1);
        assert_eq!(asked.map(|ino| steps.last_of(ino)), [0, 2, 2, 0]);
    }

    /// So many removals in a row were answered by the monitors.
    fn remove(steps: &mut Steps, count: i64) {
        let op = Op::Unlink { parent: DIR, name: b"x".to_vec() };
        for _ in 0..count {
            steps.begin(&op, US, NOW);
            steps.end(&op, &Err(Errno::NotFound), NOW);
        }
    }

    fn asks(steps: &mut Steps, size: u64) -> bool {
        steps.asks_for(&Attr { size, ..attr(DIR, 1) }, US, NOW)
    }

    const HOLD: Op = Op::Hold { dir: DIR };
    const HELD: Result<Reply, Errno> = Ok(Reply::Held { parent: Ino::ROOT });

    #[test]
    fn an_old_directory_is_held_after_a_run_of_removals_and_for_those_only() {
        let (mut steps, file) =
            (Steps::default(), Attr { kind: FileKind::Regular, ..attr(FILE, 1) });
        remove(&mut steps, RUN_MIN - 1);
        assert!(!asks(&mut steps, 9));
        remove(&mut steps, 1);
        assert!(!asks(&mut steps, ENTRIES_PER_REMOVAL) && asks(&mut steps, 9));
        assert!(!asks(&mut steps, 9) && !steps.may_unname(DIR, &file, US, NOW));
        steps.end(&HOLD, &HELD, NOW);
        assert!(steps.may_unname(DIR, &file, US, NOW));
        assert!(!steps.may_unname(DIR, &Attr { kind: FileKind::Directory, ..file }, US, NOW));
        assert_eq!(allowed(&steps), [false, false]);

        let entry = Named { parent: DIR, name: b"x".to_vec(), ino: FILE };
        let step =
            Step::Remove { entry, dv: DataVersion(0), pin: None, time: Timestamp::default() };
        steps.push(step, None, US, NOW);
        let lookup = |(parent, name): (Ino, &str)| Query::Lookup { parent, name: name.into() };
        let asked = [(DIR, "x"), (DIR, "y"), (Ino::ROOT, "y")].map(lookup);
        assert_eq!(asked.map(|query| steps.last_before(&query)), [1, 0, 1]);
    }

    #[test]
    fn only_the_removal_of_a_tree_holds_directories_ahead() {
        let (mut steps, empty, busy) = (Steps::default(), attr(Ino(20), 1), attr(Ino(21), 1));
        remove(&mut steps, RUN_MIN);
        assert!(asks(&mut steps, 9));
        steps.end(&HOLD, &HELD, NOW);
        assert!(!steps.is_in_removed_tree(DIR), "only files were removed");
        assert!(!steps.asks_ahead(&Attr { size: ENTRIES_PER_REMOVAL, ..empty.clone() }, US, NOW));
        assert!(steps.asks_ahead(&empty, US, NOW) && steps.asks_ahead(&busy, US, NOW));
        steps.end(&Op::Hold { dir: empty.ino }, &Ok(Reply::Held { parent: DIR }), NOW);
        steps.end(&Op::Hold { dir: busy.ino }, &Err(Errno::Busy), NOW);
        assert!(!steps.holds(busy.ino, US) && steps.asks_for(&attr(Ino(22), 1), US, NOW));

        let entry = Named { parent: DIR, name: b"x".to_vec(), ino: empty.ino };
        let step =
            Step::Remove { entry, dv: DataVersion(0), pin: None, time: Timestamp::default() };
        steps.push(step, None, US, NOW);
        assert!(steps.is_in_removed_tree(DIR) && !steps.is_in_removed_tree(busy.ino));
        steps.note_change(true, NOW + PAUSE);
        assert!(!steps.is_in_removed_tree(DIR));
    }

    #[test]
    fn asking_for_a_directory_and_giving_it_back_do_not_cross() {
        let mut steps = Steps::default();
        remove(&mut steps, RUN_MIN);
        assert!(asks(&mut steps, 9));
        assert!(!steps.recall(DIR) && steps.take_idle(NOW + IDLE).is_empty());
        steps.end(&HOLD, &HELD, NOW);
        assert!(!steps.holds(DIR, US) && steps.recall(DIR) && !asks(&mut steps, 9));
        steps.end(&Op::Release { ino: DIR }, &Ok(Reply::Done), NOW);
        assert!(asks(&mut steps, 9));

        steps.end(&HOLD, &Err(Errno::Busy), NOW);
        assert!(!steps.holds(DIR, US) && steps.recall(DIR));
        steps.end(&Op::Release { ino: DIR }, &Ok(Reply::Done), NOW);
        remove(&mut steps, RUN_MIN);
        assert!(!asks(&mut steps, 9), "others were there a moment ago");
    }

    #[test]
    fn little_stays_unsaved_and_not_for_long() {
        let mut steps = holding();
        make(&mut steps, Ino(12), NOW + AGE_MAX);
        assert!(!steps.may_change(DIR, US, NOW + AGE_MAX));
        let mut steps = holding();
        (1..UNSAVED_MAX as u64).for_each(|number| make(&mut steps, Ino(100 + number), NOW));
        assert_eq!(allowed(&steps), [false, false]);
        steps.settle(steps.batch().len());
        assert_eq!(allowed(&steps), [true, true]);
        assert_eq!(steps.take_idle(NOW + IDLE), [DIR]);
    }
}
