//! Shows `okapifs recover` the backups in a server's directory, over the network or on a local
//! disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use super::file::{self, Reader};
use crate::witness::{Witness, WitnessFile};
use okapifs_protocol::types::{ClusterId, OpSeq};
use okapifs_protocol::wire::backup::Change;
use okapifs_protocol::wire::recovery::{Report, State};
use okapifs_runtime::disk::{Access, Disk, DiskFile};

/// Frames are added to one reply until it has this many bytes.
const REPLY_BYTES: u64 = 512 << 10;

/// A backup's file, and the offset at which its last whole state ends.
type Found = (Arc<dyn DiskFile>, u64);

/// Reads a server's backups. All calls block. None of them writes, so the server may be running.
pub struct Reporter {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    /// The backups of the latest report. They stay open, so they can still be
    /// read after the server has renamed or replaced them.
    found: Mutex<BTreeMap<OpSeq, Found>>,
}

impl Reporter {
    pub fn new(disk: Arc<dyn Disk>, cluster: ClusterId) -> Self {
        Self { disk, cluster, found: Mutex::default() }
    }

    /// Reads all backups to their end, and reports the records whose keys begin with a `prefix`.
    /// The caller adds the server's name and notice.
    pub fn report(&self, prefixes: &[Vec<u8>]) -> io::Result<Report> {
        let Witness { settled, obeyed, .. } = WitnessFile::read(&*self.disk)?.saved;
        let (mut states, mut found) = (Vec::new(), BTreeMap::new());
        // The current backup comes first, so it is not missed if it is set aside meanwhile.
        let mut examine = |path: String| {
            let file = match self.disk.open(&path, Access::Cached) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                file => file?,
            };
            if let Some(backup @ State::Backup { state, end, .. }) =
                self.examine(&file, path, prefixes)?
            {
                found.insert(state, (file, end));
                states.push(backup);
            }
            io::Result::Ok(())
        };
        examine(file::PATH.to_owned())?;
        file::set_aside(&*self.disk)?.into_iter().try_for_each(examine)?;
        *self.found.lock() = found;
        Ok(Report { states, settled, obeyed, ..Report::default() })
    }

    fn examine(
        &self,
        file: &Arc<dyn DiskFile>,
        path: String,
        prefixes: &[Vec<u8>],
    ) -> io::Result<Option<State>> {
        let reader = Reader::open(Arc::clone(file))?;
        let Some(mut reader) = reader.filter(|reader| reader.cluster == self.cluster) else {
            return Ok(None);
        };
        let (mut roster, mut pending, mut last) = (BTreeMap::new(), Vec::new(), None);
        while let Some(part) = reader.next_part()? {
            let is_wanted =
                |(key, _): &Change| prefixes.iter().any(|prefix| key.starts_with(prefix));
            pending.extend(part.changes.into_iter().filter(is_wanted));
            if part.progress.is_whole() {
                roster.extend(pending.drain(..));
                last = Some((part.progress.at.state, part.time, reader.at));
            }
        }
        let roster = roster.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(last.map(|(state, time, end)| State::Backup { roster, path, state, time, end }))
    }

    /// Returns the next changes of a backup from the latest report, and the offset after them.
    pub fn read(&self, backup: OpSeq, offset: u64) -> io::Result<(Vec<Change>, u64)> {
        let gone = || io::Error::other("the backup has changed since it was examined");
        let (file, end) = self.found.lock().get(&backup).cloned().ok_or_else(gone)?;
        let mut reader = Reader::open(file)?.ok_or_else(gone)?;
        reader.at = reader.at.max(offset.min(end));
        let (mut changes, enough) = (Vec::new(), end.min(reader.at + REPLY_BYTES));
        while reader.at < enough {
            changes.extend(reader.next_part()?.ok_or_else(gone)?.changes);
        }
        Ok((changes, reader.at))
    }
}
