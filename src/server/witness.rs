//! Records the monitors' progress, so that `okapifs recover` can tell whether a state is out of
//! date.
//!
//! ```text
//! okapifs server witness
//! obeyed 123400      the latest command for which a shard was deleted
//! settled 123000     a state that was reported at least half a minute before the last contact
//! earlier 0          the same for the incarnation before that one
//! released 0         the recovery whose older shards an administrator has allowed to delete
//! crc 89abcdef
//! ```
//!
//! Backups are about ten seconds behind, so one that lacks the settled state was not kept up to
//! date.
//!
//! A note that the disk cannot read is renamed instead of being replaced. It counts again as soon
//! as it is readable.

use std::io;
use std::time::Duration;

use super::store::Store;
use super::store::notes::{self, sealed, unsealed};
use okapifs_protocol::types::{Incarnation, OpSeq};
use okapifs_runtime::disk::{Disk, retry_read};
use okapifs_runtime::random::{Random, SystemRandom};

const PATH: &str = "witness";
/// The prefix of the notes that could not be read. A random number follows.
const SET_ASIDE: &str = "witness.unread-";
const TITLE: &str = "okapifs server witness";

const SETTLE_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Witness {
    pub(super) obeyed: OpSeq,
    pub(super) settled: OpSeq,
    earlier: OpSeq,
    pub(super) released: Incarnation,
}

/// A reported state and the time of the report. The state becomes settled if the monitors still
/// answer after `SETTLE_TIME`.
pub(super) type Settling = Option<(OpSeq, Duration)>;

/// The note on the disk.
#[derive(Default)]
pub(super) struct WitnessFile {
    pub(super) saved: Witness,
    is_unread: bool,
}

impl WitnessFile {
    /// Reads the note. A server without a readable one has witnessed nothing.
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Self> {
        let current = notes::try_read(disk, PATH);
        let is_unread = current.is_err();
        let mut texts = vec![notes::unless_damaged(PATH, current)?];
        let items = notes::unless_damaged(".", retry_read(|| disk.list("")).map(Some))?;
        for item in items.iter().flatten().filter(|item| item.name.starts_with(SET_ASIDE)) {
            texts.push(notes::read(disk, &item.name)?);
        }
        let found = texts.iter().flatten().filter_map(|text| Witness::parse(text));
        Ok(Self { saved: found.reduce(Witness::merge).unwrap_or_default(), is_unread })
    }

    /// Writes the note if it differs.
    pub(super) fn save(&mut self, store: &Store, witness: Witness) -> io::Result<()> {
        if witness == self.saved {
            return Ok(());
        }
        if self.is_unread {
            match store.rename_note(PATH, &format!("{SET_ASIDE}{:016x}", SystemRandom.u64())) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.is_unread = false,
            }
        }
        store.write_note(PATH, &witness.text())?;
        self.saved = witness;
        Ok(())
    }
}

impl Witness {
    fn merge(self, other: Self) -> Self {
        let settled = self.settled.max(other.settled);
        let states = [self.settled, self.earlier, other.settled, other.earlier].into_iter();
        let earlier = states.filter(|state| state.incarnation() != settled.incarnation()).max();
        Self {
            obeyed: self.obeyed.max(other.obeyed),
            settled,
            earlier: earlier.unwrap_or_default(),
            released: self.released.max(other.released),
        }
    }

    fn text(&self) -> String {
        let Self { obeyed, settled, earlier, released } = self;
        sealed(format!(
            "{TITLE}\nobeyed {obeyed}\nsettled {settled}\nearlier {earlier}\nreleased {released}\n"
        ))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = unsealed(text)?.lines().skip(1);
        let mut value = |name: &str| lines.next()?.strip_prefix(name)?.trim().parse::<u64>().ok();
        Some(Self {
            obeyed: OpSeq(value("obeyed")?),
            settled: OpSeq(value("settled")?),
            earlier: OpSeq(value("earlier")?),
            released: Incarnation(value("released")?.try_into().ok()?),
        })
    }

    /// Records that the monitors reported `state` at the time `now`.
    pub(super) fn hear(&mut self, settling: &mut Settling, state: OpSeq, now: Duration) {
        if let Some((settled, _)) = settling.take_if(|(_, since)| now >= *since + SETTLE_TIME) {
            if settled.incarnation() != self.settled.incarnation() {
                self.earlier = self.settled;
            }
            self.settled = settled;
        }
        settling.get_or_insert((state, now));
    }

    /// Returns the latest state before `end` that has settled, or for which a shard was deleted.
    pub(super) fn latest_before(&self, end: OpSeq) -> OpSeq {
        [self.settled, self.earlier, self.obeyed]
            .into_iter()
            .filter(|state| *state < end)
            .max()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use okapifs_protocol::types::ClusterId;
    use okapifs_runtime::sim::disk::SimDisk;

    #[test]
    fn an_unreadable_note_counts_again_when_the_error_has_passed() {
        let disk = SimDisk::new(1 << 30);
        let store = Store::open(Arc::new(disk.clone()), ClusterId(1), None).unwrap();
        let read = || WitnessFile::read(&disk).unwrap();
        let (obeyed, settled) = (OpSeq(9), OpSeq(5));
        read().save(&store, Witness { obeyed, ..Witness::default() }).unwrap();
        for _ in 0..2 {
            disk.break_sector(PATH, 0);
            read().save(&store, Witness { settled, ..Witness::default() }).unwrap();
        }
        disk.mend();
        assert_eq!(read().saved, Witness { obeyed, settled, ..Witness::default() });
    }

    #[test]
    fn a_state_settles_only_while_the_monitors_keep_answering() {
        let (mut witness, mut settling, at) = (Witness::default(), None, Duration::from_secs);
        witness.hear(&mut settling, OpSeq(5), at(0));
        witness.hear(&mut settling, OpSeq(6), at(29));
        assert_eq!(witness.settled, OpSeq(0));
        let recovered = OpSeq(Incarnation(9).first_number().unwrap());
        witness.hear(&mut settling, recovered, at(30));
        witness.hear(&mut settling, recovered, at(60));
        assert_eq!((witness.settled, witness.latest_before(recovered)), (recovered, OpSeq(5)));
        assert_eq!(Witness::parse(&witness.text()), Some(witness));
    }
}
