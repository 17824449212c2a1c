//! Empties a volume whose names cannot be decrypted, because its key is lost.
//!
//! The entries are listed and removed by their stored, encrypted names. These are ordinary
//! requests, so the monitors enforce the client's policy and keep protected snapshots, as they do
//! for `rm`.

use std::sync::Arc;

use super::change_error::ChangeError;
use super::{Session, wrong_reply};
use okapifs_protocol::types::{Errno, FileKind, Ino, VolumeId};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Answer, Query};

/// The number of entries that are listed and removed together.
const PAGE_ENTRIES: u32 = 1024;

enum Step {
    /// Removes a directory's entries after this position.
    Empty {
        dir: Ino,
        after: u64,
    },
    RemoveDirectory {
        parent: Ino,
        name: Vec<u8>,
    },
}

impl Session {
    /// Returns true if the monitors cannot supply the key of an encrypted volume.
    pub async fn is_locked(&self, volume: VolumeId) -> Result<bool, Errno> {
        match self.ask_aside(Query::Key { volume, birth: None }).await {
            Ok(_) => Ok(false),
            Err(Errno::Unreachable | Errno::Io) => Ok(true),
            Err(errno) => Err(errno),
        }
    }

    /// Removes everything below a volume's directory, and reports the number of files so far. The
    /// session stops encrypting names, so it must not be used for anything else.
    pub async fn purge(
        self: &Arc<Self>,
        volume: VolumeId,
        progress: impl Fn(usize),
    ) -> Result<(), Errno> {
        self.keys.lock().uses_stored_names = true;
        let (mut steps, mut removed) = (vec![Step::Empty { dir: volume.directory(), after: 0 }], 0);
        while let Some(step) = steps.pop() {
            let ops = match step {
                Step::Empty { dir, after } => self.plan_page(dir, after, &mut steps).await?,
                Step::RemoveDirectory { parent, name } => vec![Op::Rmdir { parent, name }],
            };
            for reply in self.mutate_all(self.when_reconnected().await, ops).await {
                reply.map_err(ChangeError::errno)?;
                removed += 1;
            }
            progress(removed);
        }
        Ok(())
    }

    /// Lists one page of a directory. Returns the removals of its files, and adds steps for the
    /// rest.
    async fn plan_page(
        &self,
        dir: Ino,
        after: u64,
        steps: &mut Vec<Step>,
    ) -> Result<Vec<Op>, Errno> {
        let page = Query::ReadDir { dir, after, limit: PAGE_ENTRIES, attrs: false };
        let Answer::Entries { entries, end, .. } = self.query(page).await? else {
            return Err(wrong_reply());
        };
        steps.extend(
            entries.last().filter(|_| !end).map(|last| Step::Empty { dir, after: last.next }),
        );
        let mut unlinks = Vec::new();
        for entry in entries {
            if entry.kind == FileKind::Directory {
                steps.push(Step::RemoveDirectory { parent: dir, name: entry.name });
                steps.push(Step::Empty { dir: entry.ino, after: 0 });
            } else {
                unlinks.push(Op::Unlink { parent: dir, name: entry.name });
            }
        }
        Ok(unlinks)
    }
}
