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

use std::io;
use std::time::Duration;

use super::store::notes::{self, sealed, unsealed};
use crate::env::disk::Disk;
use crate::types::{Incarnation, OpSeq};

pub(super) const PATH: &str = "witness";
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

impl Witness {
    /// Reads the note. A server without a readable one has witnessed nothing.
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Self> {
        Ok(notes::read(disk, PATH)?.and_then(|text| Self::parse(&text)).unwrap_or_default())
    }

    pub(super) fn text(&self) -> String {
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
    use super::*;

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
