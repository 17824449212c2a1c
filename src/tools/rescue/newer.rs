//! Saves the data that was written after the metadata backup.
//!
//! Only the stripes' [hints](super::hints) describe it. They do not say whether a write was
//! committed, or whether its file was truncated or removed. So the data is kept apart from the tree.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::output::Output;
use super::stripes::Stripes;
use super::{BLOCK, RescueError, Run, hints};
use okapifs_monitor::namespace::backup;
use okapifs_monitor::store::{Read, StoreError};
use okapifs_protocol::types::Ino;

/// The directory for that data, at the top of the output.
const DIRECTORY: &str = "okapifs-newer";

/// The newer runs of each inode, and its path if the tree has it.
pub(super) struct Newer(BTreeMap<Ino, (Vec<Run>, Option<PathBuf>)>);

impl Newer {
    pub(super) fn find(read: &dyn Read, stripes: &Stripes) -> Result<Self, StoreError> {
        let mut later = BTreeSet::new();
        for id in stripes.ids() {
            // An encrypted volume without a key is reported as a whole.
            if backup::precedes(read, id)? && stripes.has(id) && !stripes.is_locked(id) {
                later.insert(id);
            }
        }
        let files = hints::files(stripes.pieces(|id| later.contains(&id)));
        Ok(Self(files.into_iter().map(|(ino, runs)| (ino, (runs, None))).collect()))
    }

    /// Takes a file of the tree. It has no newer data if the janitor has only moved its bytes.
    pub(super) fn compare(&mut self, ino: Ino, (file, path): (&File, &Path), stripes: &Stripes) {
        if let Some((runs, _)) = self.0.remove(&ino)
            && !runs.iter().all(|run| contains(file, run, stripes))
        {
            self.0.insert(ino, (runs, Some(path.to_owned())));
        }
    }

    /// Writes and reports all newer data.
    pub(super) fn save(self, output: &mut Output<'_>) -> Result<(), RescueError> {
        let dir = Path::new(DIRECTORY);
        if self.0.is_empty() {
            return Ok(());
        }
        output.make(dir, |parent, name| Ok(parent.make_dir(name, 0o700)?))?;
        for (ino, (runs, known)) in self.0 {
            let (path, size) = (dir.join(format!("inode-{ino}")), runs.last().map_or(0, Run::end));
            let shown = output.shown(&path);
            output.lacks(match known.map(|known| output.shown(&known)) {
                Some(old) => {
                    format!("{old} was written after the backup: {shown} has only the newer bytes")
                }
                None => format!("{shown} was created after the backup, so its name is unknown"),
            });
            output.file(&path, size, runs, &[], None)?;
        }
        output.list_losses(dir)
    }
}

/// Returns true if a file is known to have the bytes of a run.
fn contains(file: &File, run: &Run, stripes: &Stripes) -> bool {
    let mut found = vec![0; run.length as usize];
    let has =
        |(found, block): (&[u8], Option<Vec<u8>>)| block.is_some_and(|it| it.starts_with(found));
    file.read_exact_at(&mut found, run.offset).is_ok()
        && found.chunks(BLOCK as usize).zip(stripes.read(run).0).all(has)
}
