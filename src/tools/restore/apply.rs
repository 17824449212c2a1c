//! Carries out a [`Plan`], many files at a time. A path that fails does not stop the others.
//!
//! Removals come first, so that a quota has space for the rest. New directories stay private until
//! their files are in place, and all directories get their final attributes last. Other users may
//! rename things meanwhile, so a directory is used only if it is still the inode that was planned.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use rustix::fs::RenameFlags;
use rustix::io::Errno;

use super::copy::{
    QUOTA_DELAY, copy_attributes, copy_file, copy_to_hidden, copy_within_quota,
    is_in_use_or_read_only, overwrite_file,
};
use super::plan::{Action, Plan, Step};
use super::report::{Tally, explained};
use super::stat::Stat;
use super::tree::Node;
use super::{Error, Progress, Watcher, staging};
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_there};
use okapifs_runtime::system::copy::{copy_rights, copy_times, is_allowed, set_mode};
use okapifs_runtime::system::side_by_side::each_side_by_side;

/// Directories are filled right after they are made, while the mount still has their delegations.
const DIRECTORIES_AT_ONCE: usize = 64;

/// Applies a plan below `base`. If `top` is a new directory, it gets its name only once it is full.
pub(super) fn apply(
    plan: &Plan,
    base: &Dir,
    top: &Path,
    watcher: Watcher<'_>,
) -> Result<Tally, Error> {
    let is_new = |step: &&Step| step.present.is_none() && step.wanted.stat.is_dir();
    let staged = plan.steps.get(top).filter(is_new).and(top.file_name()).map(staging::name_for);
    let known = plan.parents.iter().map(|(path, (is, _))| (path.as_path(), is.ino));
    let mut run = Run {
        plan,
        base,
        top,
        staged,
        watcher,
        dirs: Mutex::new(known.collect()),
        over_quota: Mutex::default(),
        tally: Mutex::default(),
        done: AtomicUsize::new(0),
    };
    let changed = run.change_names();
    run.unstage(changed.is_ok());
    // This also runs after an interruption. Otherwise the next attempt would mistake the temporary
    // private modes for modes that the user has set.
    run.finish_directories();
    changed.map(|()| run.tally.into_inner())
}

/// Returns true if the caller owns a directory and has taken away their own access to it.
fn is_locked_by_caller(dir: &Stat) -> bool {
    dir.uid != 0 && dir.uid == rustix::process::geteuid().as_raw() && dir.mode & 0o700 != 0o700
}

struct Run<'a> {
    plan: &'a Plan,
    base: &'a Dir,
    top: &'a Path,
    /// The name that `top` has while it is being filled.
    staged: Option<OsString>,
    watcher: Watcher<'a>,
    /// The inode of each directory that is ready to be changed.
    dirs: Mutex<HashMap<&'a Path, u64>>,
    over_quota: Mutex<Vec<(&'a Path, &'a Step)>>,
    tally: Mutex<Tally>,
    done: AtomicUsize,
}

impl<'a> Run<'a> {
    fn change_names(&self) -> Result<(), Error> {
        let plan = self.plan;
        for level in by_depth(&plan.parents) {
            self.each(level, |path, (is, was)| self.prepare(path, is, was.as_ref()))?;
        }
        let (dirs, files): (Vec<_>, Vec<_>) = plan.removals.iter().partition(|(_, is)| is.is_dir());
        for level in [spread(files)].into_iter().chain(by_depth(dirs).rev()) {
            self.each(level, |path, is| self.remove(path, is))?;
        }
        let (dirs, files): (Vec<_>, Vec<_>) =
            plan.steps.iter().partition(|(_, step)| step.wanted.stat.is_dir());
        let (links, files): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(_, step)| matches!(step.action, Action::Link(_)));
        let mut files_in: BTreeMap<Option<&Path>, Vec<_>> = BTreeMap::new();
        files.into_iter().for_each(|file| files_in.entry(file.0.parent()).or_default().push(file));
        for level in by_depth(dirs) {
            for batch in level.chunks(DIRECTORIES_AT_ONCE) {
                self.each(batch.to_vec(), |path, step| self.make_directory(path, step))?;
                let files =
                    batch.iter().filter_map(|(dir, _)| files_in.remove(&Some(dir.as_path())));
                self.each(spread(files.flatten()), |path, step| self.restore(path, step))?;
            }
        }
        self.each(spread(files_in.into_values().flatten()), |path, step| self.restore(path, step))?;
        self.restore_within_quota()?;
        self.each(spread(links), |path, step| self.restore(path, step))
    }

    /// Applies `change` to many paths in parallel, and records the failures.
    fn each<T: Sync>(
        &self,
        paths: Vec<(&'a PathBuf, &'a T)>,
        change: impl Fn(&'a Path, &'a T) -> Result<(), PathError> + Sync,
    ) -> Result<(), Error> {
        each_side_by_side(paths, |(path, item)| {
            self.record(path, change(path, item));
            self.watcher.go_on()
        })
    }

    fn record(&self, path: &Path, result: Result<(), PathError>) {
        if let Err(error) = result {
            self.tally.lock().failures.insert(self.base.path_of(path), explained(&error.error));
        }
    }

    fn count(&self, add: impl FnOnce(&mut Tally)) {
        add(&mut self.tally.lock());
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        let all = self.plan.removals.len() + self.plan.steps.len();
        (self.watcher.progress)(Progress::Applied { done, all });
    }

    /// Gives an existing directory its old permissions, and makes it writable if the caller owns
    /// it.
    fn prepare(&self, path: &Path, is: &Stat, was: Option<&Node>) -> Result<(), PathError> {
        let was = was.filter(|_| self.plan.steps.contains_key(path));
        if was.is_none() && !is_locked_by_caller(is) {
            return Ok(());
        }
        let dir = self.handle(path)?;
        if is_locked_by_caller(is) {
            set_mode(&dir, is.mode | 0o700).map_err(self.base.error(path))?;
        }
        let Some(was) = was else { return Ok(()) };
        copy_rights(&was.source.dir.handle(path)?, &dir).map_err(self.base.error(path))?;
        if is_locked_by_caller(&was.stat) {
            is_allowed(set_mode(&dir, was.stat.mode | 0o700)).map_err(self.base.error(path))?;
        }
        Ok(())
    }

    fn remove(&self, path: &Path, is: &Stat) -> Result<(), PathError> {
        let (parent, name) = self.parent_of(path)?;
        if_there(parent.remove(name, is.is_dir()))?;
        self.dirs.lock().remove(path);
        self.count(|tally| tally.removed += 1);
        Ok(())
    }

    fn make_directory(&self, path: &'a Path, step: &Step) -> Result<(), PathError> {
        if step.present.is_none() {
            if !self.has_parent(path) {
                return Ok(());
            }
            let (parent, name) = self.parent_of(path)?;
            let staged = self.staged.as_deref().filter(|_| path == self.top);
            if staged.is_some() {
                staging::remove_leftovers(&parent, name)?;
            }
            let ino = parent.make_private(staged.unwrap_or(name))?.metadata("")?.ino();
            self.dirs.lock().insert(path, ino);
        }
        self.count(|_| {});
        Ok(())
    }

    fn restore(&self, path: &'a Path, step: &'a Step) -> Result<(), PathError> {
        if !self.has_parent(path) {
            return Ok(());
        }
        let (parent, name) = self.parent_of(path)?;
        let from = step.wanted.side(path);
        // A crash may leave a partial file under a hidden name, because the next run removes it:
        // either with the staging directory, or as a new file inside the tree of a rollback.
        let is_hidden = from.stat.is_file()
            && (self.staged.is_some() || (step.present.is_some() && path != self.top));
        let create = if is_hidden { copy_to_hidden } else { copy_file };
        let copy = || replacing(&parent, name, step, |name| create(from, &parent, name));
        let restored = match (&step.action, &step.present) {
            (Action::Overwrite, Some(is)) => match overwrite_file(from, (&parent, name), is) {
                Err(error) if is_in_use_or_read_only(&error) && is.links == 1 => copy(),
                done => done,
            },
            (Action::Attributes, Some(is)) => {
                let file = same_inode(parent.handle(name)?, is.ino).map_err(parent.error(name))?;
                copy_attributes(&from.dir.handle(path)?, &file).map_err(parent.error(name))
            }
            (Action::Link(first), _) => {
                let (beside, first_name) = self.parent_of(first)?;
                // A link to a file that failed would spread its wrong content.
                if self.tally.lock().failures.contains_key(&self.base.path_of(first)) {
                    copy()
                } else {
                    let file = beside.handle(first_name)?;
                    replacing(&parent, name, step, |name| parent.link(&file, name).map(|()| true))
                }
            }
            _ => copy(),
        };
        match restored {
            Err(error) if error.is(Errno::DQUOT) && !matches!(step.action, Action::Link(_)) => {
                self.over_quota.lock().push((path, step));
            }
            restored => self.restored(path, restored?),
        }
        Ok(())
    }

    fn restored(&self, path: &Path, is_whole: bool) {
        self.count(|tally| {
            tally.files += 1;
            tally.without_owner.extend((!is_whole).then(|| self.base.path_of(path)));
        });
    }

    /// Restores the files that a quota refused, those that free the most space first.
    fn restore_within_quota(&self) -> Result<(), Error> {
        let mut steps = std::mem::take(&mut *self.over_quota.lock());
        let freed = |step: &Step| i128::from(step.present.map_or(0, |is| is.stored));
        steps.sort_by_key(|(_, step)| i128::from(step.wanted.stat.stored) - freed(step));
        let mut deadline = Instant::now() + QUOTA_DELAY;
        for (path, step) in steps {
            let copied = self.parent_of(path).and_then(|(parent, name)| {
                let (from, to) = (step.wanted.side(path), (&parent, name));
                copy_within_quota(from, to, step.present.as_ref(), deadline)
            });
            if copied.is_ok() {
                deadline = Instant::now() + QUOTA_DELAY;
            }
            self.record(path, copied.map(|is_whole| self.restored(path, is_whole)));
            self.watcher.go_on()?;
        }
        Ok(())
    }

    /// Gives a staged directory its real name, or removes it if it is unwanted or cannot be
    /// renamed.
    fn unstage(&mut self, is_wanted: bool) {
        let Some(staged) = self.staged.take().filter(|_| self.dirs.lock().contains_key(self.top))
        else {
            return;
        };
        let ended = self.parent_of(self.top).and_then(|(parent, name)| {
            let renamed = is_wanted.then(|| parent.rename(&staged, name, RenameFlags::NOREPLACE));
            if !matches!(renamed, Some(Ok(()))) {
                self.dirs.lock().retain(|path, _| !path.starts_with(self.top));
                self.tally.lock().files = 0;
                parent.remove_all(&staged, &|| {})?;
            }
            renamed.unwrap_or(Ok(()))
        });
        self.record(self.top, ended);
    }

    fn finish_directories(&self) {
        let is_new = |step: &Step| step.present.is_none() && step.wanted.stat.is_dir();
        let new = self.plan.steps.iter().filter(|(_, step)| is_new(step));
        let new = new.map(|(path, step)| (path, (None, Some(&step.wanted))));
        let old =
            self.plan.parents.iter().map(|(path, (is, was))| (path, (Some(is), was.as_ref())));
        let ready =
            new.chain(old).filter(|(path, _)| self.dirs.lock().contains_key(path.as_path()));
        for level in by_depth(ready).rev() {
            let Ok(()) = each_side_by_side(level, |(path, (is, was))| {
                self.record(path, self.finish_directory(path, is, was));
                Ok::<(), !>(())
            });
        }
    }

    fn finish_directory(
        &self,
        path: &Path,
        is: Option<&Stat>,
        was: Option<&Node>,
    ) -> Result<(), PathError> {
        if let Some(was) = was {
            let (old, new) = (was.source.dir.handle(path)?, self.handle(path)?);
            // Only the owner can set a directory's mtime, so a refusal does not fail the restore.
            let is_whole = copy_rights(&old, &new).map_err(self.base.error(path))?;
            let timed = old.metadata().and_then(|old| copy_times(&old, &new));
            is_allowed(timed).map_err(self.base.error(path))?;
            self.tally.lock().without_owner.extend((!is_whole).then(|| self.base.path_of(path)));
        } else if let Some(is) = is.filter(|is| is_locked_by_caller(is)) {
            set_mode(&self.handle(path)?, is.mode).map_err(self.base.error(path))?;
        }
        Ok(())
    }

    /// Returns false if the directory of a path could not be made, which has been reported.
    fn has_parent(&self, path: &Path) -> bool {
        path.parent().is_some_and(|parent| self.dirs.lock().contains_key(parent))
    }

    /// Returns a handle of one of the plan's directories.
    fn handle(&self, path: &Path) -> Result<File, PathError> {
        let actual = match (&self.staged, path.strip_prefix(self.top)) {
            (Some(staged), Ok(rest)) => self.top.with_file_name(staged).join(rest),
            _ => path.to_owned(),
        };
        let ino = self.dirs.lock().get(path).copied().unwrap_or_default();
        same_inode(self.base.handle(actual)?, ino).map_err(self.base.error(path))
    }

    fn parent_of<'p>(&self, path: &'p Path) -> Result<(Dir, &'p OsStr), PathError> {
        let parts = path.parent().zip(path.file_name());
        let (parent, name) = parts.ok_or(Errno::NOENT).map_err(self.base.error(path))?;
        Ok((Dir::from_handle(self.handle(parent)?, self.base.path_of(parent)), name))
    }
}

fn same_inode(handle: File, ino: u64) -> std::io::Result<File> {
    if handle.metadata()?.ino() == ino { Ok(handle) } else { Err(Errno::STALE.into()) }
}

/// Creates a file under a name, atomically replacing the file that has the name now, if any.
fn replacing(
    parent: &Dir,
    name: &OsStr,
    step: &Step,
    create: impl Fn(&OsStr) -> Result<bool, PathError>,
) -> Result<bool, PathError> {
    if step.present.is_none() {
        return create(name);
    }
    let beside = hidden_name("restored");
    let replaced = create(&beside)
        .and_then(|is_whole| parent.rename(&beside, name, RenameFlags::empty()).map(|()| is_whole));
    if replaced.is_err() {
        if_there(parent.remove(&beside, false))?;
    }
    replaced
}

/// Groups paths by their depth, the shallowest first.
fn by_depth<'a, T>(
    paths: impl IntoIterator<Item = (&'a PathBuf, T)>,
) -> impl DoubleEndedIterator<Item = Vec<(&'a PathBuf, T)>> {
    let mut levels: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (path, item) in paths {
        levels.entry(path.components().count()).or_default().push((path, item));
    }
    levels.into_values()
}

/// Orders files so that neighbours are in different directories: the kernel changes only one name
/// in a directory at a time.
fn spread<'a, T>(files: impl IntoIterator<Item = (&'a PathBuf, T)>) -> Vec<(&'a PathBuf, T)> {
    let mut counts: HashMap<Option<&Path>, usize> = HashMap::new();
    let mut ranked = Vec::new();
    for (path, item) in files {
        let count = counts.entry(path.parent()).or_default();
        *count += 1;
        ranked.push((*count, (path, item)));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, file)| file).collect()
}
