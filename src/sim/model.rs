//! The model of one file's content: which bytes a read may return after the calls before it.
//!
//! One program makes one call at a time on the file, each on any mount, so the calls have a single
//! order. Every write fills whole sectors with its own number, and a truncation counts as a
//! write of zeros. For each sector, the model keeps the
//! last write that is *saved*, and the writes after it that are not. The rules are those of
//! `docs/coherence.md` and `docs/mounting.md`:
//!
//! 1. Every mount sees a write as soon as it has returned.
//! 2. A write is saved once fsync has returned, or another mount has seen it. A saved write is
//!    never lost, and the writes before it never come back.
//! 3. Exception to 1: a write that is not saved may be missing if its mount has died or lost its
//!    session, or if the write or a later call on that file and mount has failed.

use crate::types::SessionId;

pub(super) const SECTOR: usize = 512;

/// A write's number, from 1 on. Sectors that were never written read as number 0.
type WriteId = usize;

/// A mount's process ID.
pub(super) type Writer = i32;

#[derive(Clone, Default)]
pub(super) struct Model {
    writes: Vec<Write>,
    /// For each sector, the saved write and then the later ones.
    sectors: Vec<Vec<WriteId>>,
}

#[derive(Clone)]
struct Write {
    writer: Writer,
    session: SessionId,
    /// A call has failed, so a later fsync says nothing about this write.
    is_reported_lost: bool,
    is_truncation: bool,
}

impl Model {
    /// Records a write before it is made, and returns its bytes.
    pub(super) fn write(
        &mut self,
        (writer, session): (Writer, SessionId),
        first: usize,
        count: usize,
    ) -> Vec<u8> {
        self.writes.push(Write { writer, session, is_reported_lost: false, is_truncation: false });
        let id = self.writes.len();
        self.sectors.resize(self.sectors.len().max(first + count), vec![0]);
        self.sectors[first..first + count].iter_mut().for_each(|sector| sector.push(id));
        bytes_of(id).repeat(count)
    }

    /// Records a truncation to `length` sectors before it is made.
    pub(super) fn truncate(&mut self, (writer, session): (Writer, SessionId), length: usize) {
        self.writes.push(Write { writer, session, is_reported_lost: false, is_truncation: true });
        self.sectors.resize(self.sectors.len().max(length), vec![0]);
        self.sectors[length..].iter_mut().for_each(|sector| sector.push(self.writes.len()));
    }

    /// Returns the model of a snapshot that was just taken, to be read with `is_intact` always true.
    pub(super) fn frozen(&self, is_intact: impl Fn(Writer, SessionId) -> bool) -> Self {
        let mut frozen = self.clone();
        for write in &mut frozen.writes {
            write.is_reported_lost |= !is_intact(write.writer, write.session);
        }
        frozen
    }

    /// A call on the file has failed on that mount.
    pub(super) fn failed(&mut self, writer: Writer) {
        for write in self.writes.iter_mut().filter(|write| write.writer == writer) {
            write.is_reported_lost = true;
        }
    }

    /// fsync has succeeded on that mount.
    pub(super) fn synced(&mut self, writer: Writer) {
        let is_saved = |id: &WriteId| {
            *id > 0 && self.writes[id - 1].writer == writer && !self.writes[id - 1].is_reported_lost
        };
        for sector in &mut self.sectors {
            sector.drain(..sector.iter().rposition(is_saved).unwrap_or(0));
        }
    }

    /// Judges a read of the whole file. `is_intact` says whether a writer's process and session
    /// still exist. The error describes the first wrong sector.
    pub(super) fn read(
        &mut self,
        reader: Writer,
        bytes: &[u8],
        is_intact: impl Fn(Writer, SessionId) -> bool,
    ) -> Result<(), String> {
        if !bytes.len().is_multiple_of(SECTOR) || bytes.len() > self.sectors.len() * SECTOR {
            return Err(format!("no write has given the file a size of {} bytes", bytes.len()));
        }
        let is_certain =
            |write: &Write| !write.is_reported_lost && is_intact(write.writer, write.session);
        let certain: Vec<bool> =
            [false].into_iter().chain(self.writes.iter().map(is_certain)).collect();
        let reads_as =
            |id: WriteId| if id > 0 && self.writes[id - 1].is_truncation { 0 } else { id };
        let mut found = bytes.chunks(SECTOR);
        for (number, sector) in self.sectors.iter_mut().enumerate() {
            let id = found.next().map_or(Some(0), id_of);
            let oldest = sector.iter().rposition(|id| certain[*id]).unwrap_or(0);
            let Some(at) =
                sector[oldest..].iter().position(|allowed| Some(reads_as(*allowed)) == id)
            else {
                let found = id.map_or("garbage".to_owned(), |id| format!("write {id}"));
                return Err(format!(
                    "sector {number} has {found}, but must have one of the writes {:?}",
                    &sector[oldest..]
                ));
            };
            let seen = sector[oldest + at];
            if seen > 0 && self.writes[seen - 1].writer != reader {
                sector.drain(..oldest + at);
            }
        }
        Ok(())
    }

    /// The number of the latest write.
    pub(super) fn latest(&self) -> WriteId {
        self.writes.len()
    }
}

fn bytes_of(id: WriteId) -> Vec<u8> {
    (id as u64).to_le_bytes().repeat(SECTOR / 8)
}

fn id_of(sector: &[u8]) -> Option<WriteId> {
    let id = u64::from_le_bytes(*sector.first_chunk()?) as WriteId;
    (sector == bytes_of(id)).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: (Writer, SessionId) = (1, SessionId(1));

    #[test]
    fn a_write_may_be_missing_only_while_it_is_unsaved_and_its_session_is_gone() {
        let mut model = Model::default();
        let (first, second) = (model.write(A, 0, 1), model.write(A, 0, 1));
        model.read(2, &first, |_, _| true).expect_err("the writer is intact");
        model.read(2, &[], |_, _| false).expect("both writes may be lost");
        model.read(2, &first, |_, _| false).expect("the second write may be lost");
        model.read(2, &[], |_, _| false).expect_err("another mount has seen the first write");
        model.synced(1);
        model.read(2, &first, |_, _| false).expect_err("the second write is synced");
        model.read(2, &second, |_, _| false).expect("it is the latest write");
        model.read(2, &second[1..], |_, _| false).expect_err("the size is wrong");
    }

    #[test]
    fn fsync_does_not_save_a_write_whose_loss_was_reported() {
        let mut model = Model::default();
        model.write(A, 0, 1);
        model.failed(1);
        model.synced(1);
        model.read(2, &[], |_, _| true).expect("the program was told");
    }
}
