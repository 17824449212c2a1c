//! Prepares and runs the restore of one path: finds the snapshots, plans, and reports.

use std::iter::repeat;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::OFlags;

use super::apply::apply;
use super::compare::{Difference, Side, difference};
use super::history::History;
use super::lineage::{in_snapshot, sightings};
use super::moment::{Moment, Pick};
use super::place::{Open, Place};
use super::plan::{Mode, Plan};
use super::removal::{Removal, leave_out_moved};
use super::replace::{replace, sync};
use super::report::{Kind, Report, Tally};
use super::snapshots::{Snapshot, VOLUME, if_shown};
use super::stat::Stat;
use super::tree::{Source, Tree};
use super::versions::{Version, before_last_burst, of_sightings};
use super::{Error, Watcher};
use okapifs_runtime::system::beneath::{Dir, if_there};
use okapifs_runtime::system::mount_sync::sync_mount;

const WITHOUT_OWNER: &str =
    "its owner or other attributes could not be restored; ask its owner or root to roll it back";

/// Which version is wanted.
#[derive(Clone, Copy, Debug)]
pub enum When<'a> {
    /// The version before the last burst of writing, or before the removal.
    Before,
    At(SystemTime),
    Snapshot(&'a str),
}

impl<'a> When<'a> {
    /// Returns the time `at`, unless it was typed as the name of an automatic snapshot that shows
    /// the path. If two snapshots are from the same second, the times in their names select other
    /// versions than theirs.
    pub fn typed(text: &'a str, at: SystemTime, path: &Path, open: Open<'_>) -> Self {
        match Place::in_snapshot(path, text, open) {
            Ok(Some((_, snapshot))) if snapshot.is_automatic() => Self::Snapshot(text),
            _ => Self::At(at),
        }
    }
}

/// Where the wanted version comes from.
enum Origin {
    Snapshot(Snapshot),
    Removed(Removal),
    Moment(Moment, Pick),
}

/// A restore that is planned and has changed nothing yet.
pub struct Job {
    path: PathBuf,
    kind: Kind,
    made: (SystemTime, SystemTime),
    work: Work,
}

enum Work {
    File(Place, Snapshot),
    /// One for each volume.
    Trees(Vec<TreeJob>),
}

struct TreeJob {
    /// The nearest existing directory, from which `top` and all other paths start.
    base: Arc<Source>,
    top: PathBuf,
    /// The place of `base`, and the snapshot that the tree comes from if that is a single one.
    origin: (Place, Option<Snapshot>),
    /// The number of paths that a removed directory had lost to other directories.
    moved: usize,
    wanted: Tree,
    plan: Plan,
}

impl Job {
    /// Plans the restore of an absolute path.
    pub fn new(
        path: &Path,
        (when, mode): (When<'_>, Mode),
        open: Open<'_>,
        watcher: Watcher<'_>,
    ) -> Result<Self, Error> {
        if let (Some(parent), Some(name)) = (path.parent(), path.file_name())
            && let Some(parent) = if_there(open(parent))?
        {
            // Committing the latest write may create the snapshot that has the version before it.
            sync(&parent, name)?;
        }
        let (place, origin) = match (when, mode) {
            (When::At(at), Mode::Missing) => find_missing(path, at, open)?,
            _ => find(path, when, open)?,
        };
        let shown_by = origin.snapshot();
        let was = place.stat(shown_by)?.ok_or_else(|| Error::no_snapshot(path, open))?;
        // A copy elsewhere would lack the volume's encryption and its other settings.
        let own = if_shown(place.dir.number("", VOLUME))?.flatten();
        if let Some(then) = place.volume(shown_by)?
            && [own, place.volume(None)?].iter().all(|it| it.is_some_and(|it| it != then))
        {
            return Err(Error::VolumeGone(path.to_owned()));
        }
        let file = |kind: Kind, snapshot: &Snapshot| {
            let work = Work::File(place.clone(), snapshot.clone());
            Ok(Self { path: path.to_owned(), kind, made: (snapshot.made, snapshot.made), work })
        };
        let kind = match place.stat(None)? {
            is if place.earlier != place.below
                && let Some(snapshot) = shown_by =>
            {
                return file(is.map_or(Kind::UndeleteFile, |_| Kind::ReplaceFile), snapshot);
            }
            _ if mode == Mode::Rollback => Kind::Rollback,
            None if was.is_dir() => Kind::UndeleteDirectory,
            None => Kind::UndeleteFile,
            Some(is) if is.is_dir() != was.is_dir() => {
                return Err(Error::OtherKind(path.to_owned()));
            }
            Some(is) if is.is_dir() => Kind::Complete,
            Some(is) => {
                let unchanged = || Error::UnchangedSince(path.to_owned());
                let snapshot = shown_by.ok_or_else(unchanged)?;
                if matches!(when, When::At(_)) && is_same(&place, (snapshot, &was), &is)? {
                    return Err(unchanged());
                }
                return file(Kind::ReplaceFile, snapshot);
            }
        };
        let at = match &origin {
            Origin::Moment(moment, _) => moment.at,
            _ => shown_by.map_or(was.changed, |snapshot| snapshot.made),
        };
        let mut trees = vec![TreeJob::new(&place, &origin, mode, watcher)?];
        let made = trees[0].made().unwrap_or((at, at));
        let mut planned = 0;
        while let Some(outer) = trees.get_mut(planned) {
            let inner = outer.plan_volumes((when, at), mode, open, watcher)?;
            trees.extend(inner);
            planned += 1;
        }
        Ok(Self { path: path.to_owned(), kind, made, work: Work::Trees(trees) })
    }

    /// Returns a directory of each volume that a rollback covers, and whether it changes that
    /// volume. Returns none if nothing would change at all.
    pub(super) fn volumes_to_secure(&self) -> Vec<(&Dir, bool)> {
        match &self.work {
            Work::Trees(trees)
                if self.kind == Kind::Rollback
                    && trees.iter().any(|tree| !tree.plan.is_empty()) =>
            {
                trees.iter().map(|tree| (&tree.base.dir, !tree.plan.is_empty())).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Reports what [`Self::run`] would do.
    pub fn dry_run(&self) -> Report {
        let (mut tally, mut planned) = (Tally::default(), Vec::new());
        match &self.work {
            Work::File(..) => {
                tally.files = 1;
                planned.push(("restore", self.path.clone()));
            }
            Work::Trees(trees) => {
                for tree @ TreeJob { base, plan, .. } in trees {
                    let files =
                        plan.steps.values().filter(|step| !step.wanted.stat.is_dir()).count();
                    tally.add(Tally { files, removed: plan.removals.len(), ..tree.foreseen() });
                    planned.extend(
                        plan.removals.keys().map(|path| ("remove", base.dir.path_of(path))),
                    );
                    planned
                        .extend(plan.steps.keys().map(|path| ("restore", base.dir.path_of(path))));
                }
            }
        }
        let (path, planned) = (self.path.clone(), Some(planned));
        Report { path, kind: self.kind, made: self.made, tally, planned }
    }

    /// Restores as much as possible. The report lists the rest.
    pub fn run(self, watcher: Watcher<'_>) -> Result<Report, Error> {
        let mut tally = Tally::default();
        match self.work {
            Work::File(place, snapshot) => tally = replace(&place, &snapshot, watcher)?,
            Work::Trees(trees) => {
                for tree in trees {
                    tally.add(tree.run(watcher)?);
                }
            }
        }
        if self.kind == Kind::Rollback {
            let paths = tally.without_owner.drain(..);
            tally.failures.extend(paths.map(|path| (path, WITHOUT_OWNER.to_owned())));
        }
        Ok(Report { path: self.path, kind: self.kind, made: self.made, tally, planned: None })
    }
}

fn is_same(place: &Place, (snapshot, was): (&Snapshot, &Stat), is: &Stat) -> Result<bool, Error> {
    let (dir, old) = (&place.dir, place.way(Some(snapshot)));
    let sides = (Side { dir, path: &old, stat: was }, Side { dir, path: &place.below, stat: is });
    Ok(difference(sides.0, sides.1)? == Difference::None)
}

impl Origin {
    /// Returns the snapshot that shows the path itself as it is wanted, or `None` for the present.
    fn snapshot(&self) -> Option<&Snapshot> {
        match self {
            Self::Snapshot(snapshot) => Some(snapshot),
            Self::Removed(removal) => removal.snapshots.last(),
            Self::Moment(moment, Pick::Earlier | Pick::Both) => moment.earlier.as_ref(),
            Self::Moment(moment, Pick::Later | Pick::Lost) => moment.later.as_ref(),
        }
    }
}

fn find(path: &Path, when: When<'_>, open: Open<'_>) -> Result<(Place, Origin), Error> {
    match when {
        When::Before => find_before(path, open),
        When::At(at) => find_at(path, at, open),
        When::Snapshot(name) => {
            let (place, snapshot) = in_snapshot(path, name, open)?;
            Ok((place, Origin::Snapshot(snapshot)))
        }
    }
}

fn find_before(path: &Path, open: Open<'_>) -> Result<(Place, Origin), Error> {
    let all = sightings(path, open)?;
    match Removal::of(&all) {
        Some(removal) if removal.is_move()? => return Err(Error::Moved(path.to_owned())),
        Some(removal) => return Ok((removal.place.clone(), Origin::Removed(removal))),
        None => {}
    }
    let versions = of_sightings(all)?;
    let version = match versions.last().ok_or_else(|| Error::no_snapshot(path, open))? {
        latest if latest.snapshot.is_some() => Some(latest),
        _ if versions.len() == 1 => {
            let history = History::at(path, open)?;
            return Err(Error::Unchanged { path: path.to_owned(), history });
        }
        latest if latest.is_directory() => return Err(Error::DirectoryExists(path.to_owned())),
        _ => before_last_burst(&versions)?,
    };
    version.and_then(origin_of).ok_or_else(|| Error::OnlyPartial(path.to_owned()))
}

fn origin_of(version: &Version) -> Option<(Place, Origin)> {
    Some((version.place.clone(), Origin::Snapshot(version.snapshot.clone()?)))
}

/// Finds the file or directory that was at `path` at that time. If there is none, follows a
/// directory that has been renamed since.
fn find_at(path: &Path, at: SystemTime, open: Open<'_>) -> Result<(Place, Origin), Error> {
    let mut lost = None;
    let volumes = Place::by_volume(path, open)?.into_iter().enumerate();
    for (is_nested, place) in volumes.flat_map(|(at, all)| repeat(at > 0).zip(all)) {
        let moment = Moment::new(&place, at, is_nested)?;
        // Without snapshots, an enclosing volume knows no more than the inner one.
        if is_nested && moment.earlier.is_none() && moment.later.is_none() {
            continue;
        }
        // A directory that the caller may not list shows no snapshots.
        if moment.earlier.is_none()
            && moment.later.is_none()
            && if_shown(place.dir.number("", VOLUME))?.flatten().is_none()
        {
            continue;
        }
        match moment.pick_at(&place)? {
            Some(Pick::Lost)
                if place.stat(moment.later.as_ref())?.is_some_and(|it| it.is_dir()) =>
            {
                lost.get_or_insert((place, Origin::Moment(moment, Pick::Lost)));
            }
            Some(Pick::Lost) | None => {}
            Some(pick) => return Ok((place, Origin::Moment(moment, pick))),
        }
    }
    lost.ok_or_else(|| Error::NotAtTime(path.to_owned()))
}

/// Like [`find_at`], but if the files were already missing at that time, and nothing later is known
/// of them, it falls back on their last state before. So `--at now` undeletes. It also follows a
/// file that had another name then.
fn find_missing(path: &Path, at: SystemTime, open: Open<'_>) -> Result<(Place, Origin), Error> {
    match find_at(path, at, open) {
        Ok((place, Origin::Moment(Moment { earlier: Some(earlier), later: None, .. }, _)))
            if place.stat(Some(&earlier))?.is_some_and(|was| was.is_dir()) =>
        {
            Ok((place, Origin::Snapshot(earlier)))
        }
        Err(error @ Error::NotAtTime(_)) => {
            let mut all = sightings(path, open)?;
            let versions = of_sightings(all.clone())?;
            all.retain(|it| it.snapshot.as_ref().is_some_and(|snapshot| snapshot.made <= at));
            match Removal::of(&all) {
                Some(removal) if !removal.is_move()? => {
                    Ok((removal.place.clone(), Origin::Removed(removal)))
                }
                _ => {
                    let mut old = versions.iter().filter(|it| it.snapshot.is_some());
                    old.rfind(|it| it.since <= at).and_then(origin_of).ok_or(error)
                }
            }
        }
        found => found,
    }
}

impl TreeJob {
    fn new(
        place: &Place,
        origin: &Origin,
        mode: Mode,
        watcher: Watcher<'_>,
    ) -> Result<Self, Error> {
        let is_directory = place.stat(origin.snapshot())?.is_some_and(|was| was.is_dir());
        let mut base = (Path::new(""), place.dir.dir("")?);
        for above in place.below.ancestors().skip(usize::from(!is_directory)) {
            if let Some(dir) =
                if_there(place.dir.dir(above))?.filter(|dir| dir.metadata("").is_ok())
            {
                base = (above, dir);
                break;
            }
        }
        let top = place.below.strip_prefix(base.0).expect("it is an ancestor").to_owned();
        let read = |at: Option<&Snapshot>| Source::read((&place.dir, at, base.0), &top, watcher);
        let mut moved = 0;
        let wanted = match origin {
            Origin::Snapshot(_) | Origin::Moment(_, Pick::Earlier) => read(origin.snapshot())?,
            Origin::Removed(removal) => {
                let mut tree = removal.read(&top, |snapshot| read(Some(snapshot)))?;
                let is_inside = |path: &Path| path.starts_with(&top) && path != top;
                moved = leave_out_moved(&mut tree, is_inside, watcher)?;
                tree
            }
            Origin::Moment(moment, pick) => match read(moment.later.as_ref())? {
                later if !later.has_changed_after(&top, moment.at) => later,
                later => {
                    let earlier = moment.earlier.as_ref().map(|it| read(Some(it))).transpose()?;
                    Tree::between(
                        &earlier.unwrap_or_default(),
                        &later,
                        moment.times(),
                        (&top, *pick),
                    )
                }
            },
        };
        // The snapshot has been deleted meanwhile. A rollback to an empty tree would remove
        // everything.
        if !wanted.nodes.contains_key(&top) {
            return Err(Error::SnapshotGone(place.dir.path_of(&place.below)));
        }
        let single = origin.snapshot().filter(|_| matches!(origin, Origin::Snapshot(_))).cloned();
        let origin = (Place::new(Arc::clone(&place.dir), base.0.to_owned()), single);
        let base = Arc::new(Source { dir: base.1, snapshot: None });
        let present = Tree::read(&base, &top, watcher)?;
        let plan = Plan::new((&wanted, &present), &top, mode, watcher)?;
        Ok(Self { base, top, origin, moved, wanted, plan })
    }

    /// Returns when the oldest and the latest snapshot of the wanted tree were made.
    fn made(&self) -> Option<(SystemTime, SystemTime)> {
        let nodes = self.wanted.nodes.iter().filter(|(path, _)| path.starts_with(&self.top));
        let made = nodes.filter_map(|(_, node)| Some(node.source.snapshot.as_ref()?.made));
        made.clone().min().zip(made.max())
    }

    /// Plans the volumes inside this tree. If its snapshot does not cover one, that volume's own
    /// snapshot with the wanted name is used, or else the same time.
    fn plan_volumes(
        &mut self,
        (when, at): (When<'_>, SystemTime),
        mode: Mode,
        open: Open<'_>,
        watcher: Watcher<'_>,
    ) -> Result<Vec<Self>, Error> {
        let mut jobs = Vec::new();
        for volume in std::mem::take(&mut self.plan.volumes) {
            let path = self.base.dir.path_of(&volume);
            let (place, snapshot) = (self.origin.0.join(&volume), self.origin.1.clone());
            let found = match when {
                _ if let Some(snapshot) = snapshot.filter(|it| !place.is_left_out(it)) => {
                    Ok((place, Origin::Snapshot(snapshot)))
                }
                When::Snapshot(_) => find(&path, when, open).or_else(|_| find_at(&path, at, open)),
                _ => find_at(&path, at, open),
            };
            match found.and_then(|(place, origin)| Self::new(&place, &origin, mode, watcher)) {
                Ok(job) => jobs.push(job),
                Err(Error::Interrupted) => return Err(Error::Interrupted),
                Err(error) => drop(self.plan.failures.insert(volume, error.to_string())),
            }
        }
        Ok(jobs)
    }

    /// Returns the counts and failures that are known before the plan is applied.
    fn foreseen(&self) -> Tally {
        let failures =
            self.plan.failures.iter().map(|(path, why)| (self.base.dir.path_of(path), why.clone()));
        let (changed, moved) = (self.plan.changed, self.moved);
        Tally { changed, moved, failures: failures.collect(), ..Tally::default() }
    }

    fn run(mut self, watcher: Watcher<'_>) -> Result<Tally, Error> {
        let (mut tally, mut opened) = (Tally::default(), Vec::new());
        loop {
            tally.add(self.foreseen());
            tally.add(apply(&self.plan, &self.base.dir, &self.top, watcher)?);
            let closed = std::mem::take(&mut self.plan.closed);
            if closed.iter().all(|dir| opened.contains(dir)) {
                let why = "it cannot be read; ask its owner or root to roll it back";
                tally
                    .failures
                    .extend(closed.iter().map(|dir| (self.base.dir.path_of(dir), why.to_owned())));
                break;
            }
            opened.extend(closed);
            let present = Tree::read(&self.base, &self.top, watcher)?;
            self.plan = Plan::new((&self.wanted, &present), &self.top, Mode::Rollback, watcher)?;
            let why = "it is a volume inside a directory that was closed; run the command again";
            let unplanned =
                self.plan.volumes.iter().filter(|it| opened.iter().any(|dir| it.starts_with(dir)));
            self.plan.failures.extend(unplanned.map(|volume| (volume.clone(), why.to_owned())));
        }
        if let Some(dir) = if_shown(self.base.dir.file("", OFlags::DIRECTORY))? {
            sync_mount(&dir).map_err(self.base.dir.error(""))?;
        }
        Ok(tally)
    }
}
