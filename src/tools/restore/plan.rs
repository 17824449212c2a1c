//! Compares the wanted tree with the present one, and lists the changes between them.
//!
//! A plan never touches a path that could not be read on either side, and never enters or removes
//! another volume. It reports those paths instead.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::compare::{Difference, difference};
use super::stat::Stat;
use super::tree::{Node, Tree};
use super::{Error, Progress, Watcher};
use okapifs_runtime::system::side_by_side::each_side_by_side;

const LOST: &str = "it changed after that time, and no snapshot shows it as it was then; try another time from `okapifs history`";

const VOLUME_NEW: &str =
    "it is a volume that was not here then, so it is left alone; move or remove it yourself";

/// The treatment of files that were changed or created after the requested time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Changed and new files are kept. Only missing files are restored.
    Missing,
    /// Changed files are reverted, and new files are removed.
    Rollback,
}

/// How an inode is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// A new copy replaces any file that has the name now.
    Copy,
    /// The present inode gets the old content and attributes.
    Overwrite,
    /// The present inode gets the old attributes.
    Attributes,
    /// The name becomes a hard link to the file with this path.
    Link(PathBuf),
}

pub(super) struct Step {
    pub(super) wanted: Node,
    /// The file or directory that has the name when the step runs.
    pub(super) present: Option<Stat>,
    pub(super) action: Action,
}

#[derive(Default)]
pub(super) struct Plan {
    /// Files and directories to remove.
    pub(super) removals: BTreeMap<PathBuf, Stat>,
    /// Files and directories to restore.
    pub(super) steps: BTreeMap<PathBuf, Step>,
    /// The existing directories in which changes happen, each with its wanted state if the restore
    /// covers it.
    pub(super) parents: BTreeMap<PathBuf, (Stat, Option<Node>)>,
    /// Volumes within the tree, which need plans of their own.
    pub(super) volumes: Vec<PathBuf>,
    /// Directories that can be read only once they have their old permissions back.
    pub(super) closed: Vec<PathBuf>,
    /// Paths that cannot be restored, each with the reason.
    pub(super) failures: BTreeMap<PathBuf, String>,
    /// How many changed files stay as they are.
    pub(super) changed: usize,
}

impl Plan {
    /// Plans the restore of `top`. Missing directories above it come back too.
    pub(super) fn new(
        (wanted, present): (&Tree, &Tree),
        top: &Path,
        mode: Mode,
        watcher: Watcher<'_>,
    ) -> Result<Self, Error> {
        let differences = differences(wanted, present, top, watcher)?;
        let mut planner = Planner {
            plan: Self::default(),
            wanted,
            present,
            top,
            mode,
            differences,
            skipped: HashSet::new(),
        };
        planner.plan_wanted();
        if mode == Mode::Rollback {
            planner.plan_removals();
        }
        planner.note_parents();
        Ok(planner.plan)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removals.is_empty() && self.steps.is_empty()
    }
}

/// Compares the files that both trees have. Those that are equal are left out.
fn differences<'a>(
    wanted: &'a Tree,
    present: &Tree,
    top: &Path,
    watcher: Watcher<'_>,
) -> Result<HashMap<&'a Path, Difference>, Error> {
    let pairs = wanted.nodes.iter().filter_map(|(path, was)| {
        let is = present.nodes.get(path).filter(|is| !is.stat.is_untouched(&was.stat))?;
        (was.source.snapshot.is_some() && path.starts_with(top)).then_some((path, was, is))
    });
    let pairs: Vec<_> = pairs.collect();
    let (found, done, all) = (Mutex::new(HashMap::new()), AtomicUsize::new(0), pairs.len());
    each_side_by_side(pairs, |(path, was, is)| {
        // Restoring a file costs less than reading it. A file that cannot be compared is restored.
        let difference = match was.stat.is_dir() || was.stat.modified == is.stat.modified {
            true => difference(was.side(path), is.side(path)).unwrap_or(Difference::Content),
            false => Difference::Content,
        };
        found
            .lock()
            .extend((difference > Difference::None).then_some((path.as_path(), difference)));
        (watcher.progress)(Progress::Compared { done: done.fetch_add(1, Ordering::Relaxed), all });
        watcher.go_on()
    })?;
    Ok(found.into_inner())
}

struct Planner<'a> {
    plan: Plan,
    wanted: &'a Tree,
    present: &'a Tree,
    top: &'a Path,
    mode: Mode,
    differences: HashMap<&'a Path, Difference>,
    /// Paths that are left alone, with everything below them.
    skipped: HashSet<&'a Path>,
}

impl<'a> Planner<'a> {
    fn plan_wanted(&mut self) {
        for (path, why) in &self.wanted.gaps {
            self.fail(path, why);
        }
        // The names of each file, in the order in which the files were met.
        let (mut files, mut linked) = (Vec::<Vec<&'a Path>>::new(), HashMap::new());
        for (path, was) in &self.wanted.nodes {
            if self.is_skipped(path) || !self.admit(path, was) {
                self.skipped.insert(path);
            } else if was.stat.is_dir() {
                self.plan_directory(path, was);
            } else {
                let inode = (Arc::as_ptr(&was.source), was.stat.ino);
                let index = match was.stat.links {
                    ..=1 => files.len(),
                    _ => *linked.entry(inode).or_insert(files.len()),
                };
                files.resize_with(files.len().max(index + 1), Vec::new);
                files[index].push(path);
            }
        }
        let mut reused = HashSet::new();
        files.iter().for_each(|names| self.plan_file(names, &mut reused));
    }

    fn is_skipped(&self, path: &Path) -> bool {
        self.skipped.contains(path) || path.parent().is_some_and(|it| self.skipped.contains(it))
    }

    fn fail(&mut self, path: &'a Path, why: &str) {
        self.plan.failures.insert(path.to_owned(), why.to_owned());
        self.skipped.insert(path);
    }

    /// Returns false if the path must be left alone.
    fn admit(&mut self, path: &'a Path, was: &Node) -> bool {
        let (is, is_inside) = (self.present.nodes.get(path), path.starts_with(self.top));
        let rolls_back = self.mode == Mode::Rollback && is_inside;
        let is_volume = is.and_then(|is| is.volume);
        if let Some(why) = self.present.gaps.get(path) {
            let closed = is.filter(|is| is.stat.permissions() != was.stat.permissions());
            if let Some(is) = closed.filter(|_| rolls_back && was.stat.is_dir()) {
                self.add(path, was, Some(is.stat), Action::Attributes);
                self.plan.closed.push(path.to_owned());
            } else {
                self.fail(path, why);
            }
            return false;
        }
        match (was.volume, is) {
            (Some(_), _) if was.volume == is_volume && path != self.top => {
                self.plan.volumes.push(path.to_owned());
            }
            (Some(_), _) => self.fail(path, super::VOLUME_GONE),
            (None, Some(_)) if is_volume.is_some() => self.fail(path, VOLUME_NEW),
            (None, Some(is)) if !rolls_back && is.stat.is_dir() != was.stat.is_dir() => {
                self.plan.changed += 1;
                if !is_inside {
                    self.fail(path, "it is no longer a directory; rename it first");
                }
            }
            // The directory's new owner must not get the old files.
            (None, Some(is))
                if !rolls_back
                    && is_inside
                    && path != self.top
                    && is.stat.is_dir()
                    && is.stat.uid != was.stat.uid =>
            {
                self.plan.changed += 1;
            }
            (None, _) => {
                if was.is_lost && (rolls_back || was.stat.is_dir() || is.is_none()) {
                    self.plan.failures.insert(path.to_owned(), LOST.to_owned());
                }
                return true;
            }
        }
        false
    }

    fn plan_directory(&mut self, path: &Path, was: &Node) {
        let differs = self.differences.contains_key(path);
        match self.present.nodes.get(path).map(|is| is.stat).filter(Stat::is_dir) {
            None => self.add(path, was, None, Action::Copy),
            is if differs && self.mode == Mode::Rollback => {
                self.add(path, was, is, Action::Attributes);
            }
            Some(_) => {}
        }
    }

    /// Plans all the names of one file. `reused` holds the present inodes that other files keep.
    fn plan_file(&mut self, names: &[&'a Path], reused: &mut HashSet<u64>) {
        let (wanted, tree) = (self.wanted, self.present);
        let present =
            |path: &Path| tree.nodes.get(path).map(|is| is.stat).filter(|is| !is.is_dir());
        let was = &wanted.nodes[names[0]];
        let mut links: HashMap<u64, u64> = HashMap::new();
        for is in names.iter().filter_map(|path| present(path)) {
            *links.entry(is.ino).or_default() += 1;
        }
        let kept = names.iter().find_map(|path| {
            let is = present(path).filter(|is| !reused.contains(&is.ino))?;
            // Only the original inode is changed or gets new names, because another user may have
            // any other one open. Nothing may change under a name that is not being restored.
            let is_original = is.may_be(&was.stat);
            let is_own = is_original && is.links <= links[&is.ino];
            let is_writable = is.is_file() && is.born.is_some() && is.uid == was.stat.uid;
            let action = match (self.differences.get(path), self.mode) {
                (None, _) => None,
                (Some(Difference::Content), Mode::Missing) => return None,
                (Some(_), Mode::Missing) if is_original => None,
                (Some(Difference::Time | Difference::Attributes), Mode::Rollback) if is_own => {
                    Some(Action::Attributes)
                }
                (Some(_), Mode::Rollback) if is_own && is_writable => Some(Action::Overwrite),
                (Some(_), _) => return None,
            };
            Some((*path, is, action))
        });
        let mut first = kept.as_ref().map(|(path, ..)| *path);
        let kept_ino = kept.as_ref().map(|(_, is, _)| is.ino);
        reused.extend(kept_ino);
        if let Some((path, is, Some(action))) = kept {
            self.add(path, was, Some(is), action);
        }
        for path in names {
            let is = present(path);
            if is.is_some() && self.mode == Mode::Missing {
                self.plan.changed += usize::from(self.differences.contains_key(path));
            } else if is.is_none_or(|is| Some(is.ino) != kept_ino) {
                let action = first.map_or(Action::Copy, |first| Action::Link(first.to_owned()));
                first.get_or_insert(path);
                self.add(path, was, is, action);
            }
        }
    }

    fn add(&mut self, path: &Path, wanted: &Node, present: Option<Stat>, action: Action) {
        self.plan.steps.insert(path.to_owned(), Step { wanted: wanted.clone(), present, action });
    }

    fn plan_removals(&mut self) {
        let mut staying = Vec::new();
        for (path, why) in &self.present.gaps {
            if !self.wanted.nodes.contains_key(path)
                && !path.ancestors().any(|it| self.skipped.contains(it))
            {
                self.fail(path, why);
                staying.push(path);
            }
        }
        let top = self.top;
        for (path, is) in self.present.nodes.iter().filter(|(path, _)| path.starts_with(top)) {
            if self.is_skipped(path) {
                self.skipped.insert(path);
            } else if is.volume.is_some() {
                self.fail(path, VOLUME_NEW);
                staying.push(path);
            } else if self
                .wanted
                .nodes
                .get(path)
                .is_none_or(|was| was.stat.is_dir() != is.stat.is_dir())
            {
                self.plan.removals.insert(path.clone(), is.stat);
            }
        }
        for above in staying.into_iter().flat_map(|path| path.ancestors()) {
            self.plan.removals.remove(above);
        }
    }

    fn note_parents(&mut self) {
        let Plan { removals, steps, parents, .. } = &mut self.plan;
        let linked_to = steps.values().filter_map(|step| match &step.action {
            Action::Link(first) => Some(first),
            _ => None,
        });
        let paths = removals.keys().chain(steps.keys()).chain(linked_to);
        let changed = steps.iter().filter(|(_, step)| step.present.is_some_and(|is| is.is_dir()));
        let dirs = paths.filter_map(|path| path.parent()).chain(changed.map(|(path, _)| &**path));
        for dir in dirs.collect::<BTreeSet<&Path>>() {
            let Some(is) = self.present.nodes.get(dir).filter(|is| is.stat.is_dir()) else {
                continue;
            };
            let is_covered = self.mode == Mode::Rollback && dir.starts_with(self.top);
            let was = self
                .wanted
                .nodes
                .get(dir)
                .filter(|was| is_covered && was.stat.is_dir() && was.source.snapshot.is_some());
            parents.insert(dir.to_owned(), (is.stat, was.cloned()));
        }
    }
}
