//! The scrubber's persistent state: the positions of its walks, and the damage found so far.
//!
//! ```text
//! okapifs scrub
//! heads 000000000003f001 2       the next shard whose header is checked: stripe and index
//! blocks 0000000000000a17 0      the next shard whose blocks are read
//! ended 1797512345               when the last full read ended, in seconds since 1970 (or never)
//! damaged 17                     the total number of shards found damaged or missing
//! day 20804 3                    ... and the number on one of the last thirty days (since 1970)
//! unmended 0000000000000a17 1    a shard that is still damaged; if there are many, only some
//! crc 89abcdef                   CRC32C of the preceding lines
//! ```
//!
//! If the file is missing or damaged, the walks start over. The only harm is that a failing disk is
//! identified later.

use std::collections::{BTreeMap, BTreeSet};

use crate::store::notes::{sealed, unsealed};
use okapifs_protocol::types::{ShardIndex, StripeId, Timestamp};
use okapifs_protocol::wire::servers::Scrubbed;
use okapifs_protocol::wire::shards::ShardId;

pub(super) const PATH: &str = "scrub";
const TITLE: &str = "okapifs scrub";
/// The number of days for which daily damage counts are kept.
const DAYS_KEPT: i64 = 30;
const DAY_S: i64 = 86_400;

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct ScrubState {
    /// The position of the walk over the heads.
    pub(super) heads: ShardId,
    /// The position of the walk over all blocks.
    pub(super) blocks: ShardId,
    /// When the last walk over all blocks ended, in seconds since 1970.
    pub(super) ended: Option<i64>,
    damaged: u64,
    days: BTreeMap<i64, u64>,
    /// Shards that are still damaged. They are saved because a restart could otherwise forget the
    /// damage, and the walk may already be past them.
    pub(super) unmended: BTreeSet<ShardId>,
}

impl ScrubState {
    /// Counts shards that were found damaged or missing.
    pub(super) fn found(&mut self, shards: u64, now: Timestamp) {
        let today = now.seconds.div_euclid(DAY_S);
        self.damaged += shards;
        *self.days.entry(today).or_default() += shards;
        self.days.retain(|day, _| *day > today - DAYS_KEPT);
    }

    /// Returns the summary that is reported to the monitors.
    pub(super) fn summary(&self, now: Timestamp) -> Scrubbed {
        // Ignore future days, which were recorded while the clock was ahead.
        let today = now.seconds.div_euclid(DAY_S);
        let lately = || self.days.range(today - DAYS_KEPT + 1..=today).map(|(_, shards)| *shards);
        Scrubbed {
            ended: self.ended,
            damaged: self.damaged,
            damaged_lately: lately().sum(),
            damaged_days: u32::try_from(lately().count()).expect("thirty days"),
        }
    }

    pub(super) fn text(&self) -> String {
        let at = |ShardId { stripe, index }: ShardId| format!("{:016x} {}", stripe.0, index.0);
        let ended = self.ended.map_or("never".to_owned(), |at| at.to_string());
        let days = self.days.iter().map(|(day, shards)| format!("day {day} {shards}\n"));
        let days: String = days.collect();
        let unmended = self.unmended.iter().map(|id| format!("unmended {}\n", at(*id)));
        let unmended: String = unmended.collect();
        sealed(format!(
            "{TITLE}\nheads {}\nblocks {}\nended {ended}\ndamaged {}\n{days}{unmended}",
            at(self.heads),
            at(self.blocks),
            self.damaged
        ))
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut state = Self::default();
        let mut lines = unsealed(text)?.lines();
        (lines.next()? == TITLE).then_some(())?;
        for line in lines {
            let (name, value) = line.split_once(' ')?;
            match name {
                "heads" => state.heads = parse_shard(value)?,
                "blocks" => state.blocks = parse_shard(value)?,
                "ended" if value == "never" => {}
                "ended" => state.ended = Some(value.parse().ok()?),
                "damaged" => state.damaged = value.parse().ok()?,
                "unmended" => drop(state.unmended.insert(parse_shard(value)?)),
                "day" => {
                    let (day, shards) = value.split_once(' ')?;
                    state.days.insert(day.parse().ok()?, shards.parse().ok()?);
                }
                _ => return None,
            }
        }
        Some(state)
    }
}

fn parse_shard(text: &str) -> Option<ShardId> {
    let (stripe, index) = text.split_once(' ')?;
    let stripe = StripeId(u64::from_str_radix(stripe, 16).ok()?);
    Some(ShardId { stripe, index: ShardIndex(index.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(day: i64) -> Timestamp {
        Timestamp { seconds: day * DAY_S + 5, nanos: 0 }
    }

    #[test]
    fn it_reads_back_and_notices_damage() {
        let mut state = ScrubState::default();
        assert_eq!(ScrubState::parse(&state.text()), Some(state.clone()));
        state.heads = ShardId { stripe: StripeId(u64::MAX), index: ShardIndex(39) };
        state.blocks = ShardId { stripe: StripeId(17), index: ShardIndex(0) };
        state.ended = Some(1_797_512_345);
        state.found(3, day(20_000));
        state.found(1, day(20_001));
        state.unmended = BTreeSet::from([state.blocks, state.heads]);
        let text = state.text();
        assert_eq!(ScrubState::parse(&text), Some(state));
        assert_eq!(ScrubState::parse(&text.replace("day 20001 1", "day 20001 2")), None);
    }

    #[test]
    fn old_damage_counts_only_in_the_total() {
        let mut state = ScrubState::default();
        state.found(5, day(100));
        state.found(2, day(110));
        state.found(1, day(110));
        let summary = |damaged_lately, damaged_days| Scrubbed {
            ended: None,
            damaged: 8,
            damaged_lately,
            damaged_days,
        };
        assert_eq!(state.summary(day(129)), summary(8, 2));
        assert_eq!(state.summary(day(130)), summary(3, 1));
        assert_eq!(state.summary(day(140)), summary(0, 0));
        assert_eq!(state.summary(day(40)), summary(0, 0), "the clock was ahead");
    }
}
