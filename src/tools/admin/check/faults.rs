//! Decides what the servers' verdicts mean for a shard, and for its stripe.

use std::collections::HashMap;
use std::fmt;

use okapifs_protocol::types::{ServerId, ShardHash, ShardIndex, StripeRecord};
use okapifs_protocol::wire::shards::{ShardId, Verdict};

/// A shard that was not found to match its stripe's record.
#[derive(Debug)]
pub(super) struct Wrong {
    pub(super) index: u8,
    pub(super) server: ServerId,
    pub(super) fault: Fault,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    OtherContent,
    Missing,
    Header,
    Blocks(Vec<u32>),
    /// Damage that the second look no longer found.
    Repaired(Box<Self>),
    /// The server could not ask its disk.
    Disk,
    NoAnswer,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Readability {
    Readable,
    /// The stripe is readable only if shards that were not checked are intact.
    Unknown,
    /// One block is bad in this many shards, which is more than parity covers.
    Lost {
        bad: usize,
    },
}

impl Fault {
    fn of(verdict: Option<&Verdict>, expected: ShardHash) -> Option<Self> {
        Some(match verdict {
            Some(Verdict::Present { hash }) if *hash == expected => return None,
            Some(Verdict::Present { .. }) => Self::OtherContent,
            Some(Verdict::Missing) => Self::Missing,
            Some(Verdict::Unknown) => Self::Disk,
            Some(Verdict::Damaged { blocks }) if blocks.is_empty() => Self::Header,
            Some(Verdict::Damaged { blocks }) => Self::Blocks(blocks.clone()),
            None => Self::NoAnswer,
        })
    }

    pub(super) fn is_unchecked(&self) -> bool {
        matches!(self, Self::Disk | Self::NoAnswer)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherContent => f.write_str("the stored content differs"),
            Self::Missing => f.write_str("missing"),
            Self::Header => f.write_str("its file is missing, too short or has a damaged header"),
            Self::Blocks(blocks) => write!(f, "damaged blocks {blocks:?}"),
            Self::Repaired(fault) => write!(f, "{fault}, since repaired or deleted"),
            Self::Disk => {
                f.write_str("not checked, because it is not readable now: see the server's log")
            }
            Self::NoAnswer => f.write_str("not checked, because the server does not answer"),
        }
    }
}

/// Returns the shards whose verdicts do not match the stripe's record.
pub(super) fn wrong_shards(
    stripe: &StripeRecord,
    verdicts: &HashMap<(ServerId, ShardId), Verdict>,
) -> Vec<Wrong> {
    let places = (0u8..).zip(&stripe.shards);
    places
        .filter_map(|(index, place)| {
            let shard = ShardId { stripe: stripe.id, index: ShardIndex(index) };
            let fault = Fault::of(verdicts.get(&(place.server, shard)), place.hash)?;
            Some(Wrong { index, server: place.server, fault })
        })
        .collect()
}

/// Like [`wrong_shards`] for the record `before` the verdicts, but omits the shards that have
/// another place in the record `after` them.
pub(super) fn still_wrong(
    before: &StripeRecord,
    after: &StripeRecord,
    verdicts: &HashMap<(ServerId, ShardId), Verdict>,
) -> Vec<Wrong> {
    let mut wrong = wrong_shards(before, verdicts);
    wrong.retain(|one| {
        let index = usize::from(one.index);
        before.shards.get(index) == after.shards.get(index)
    });
    wrong
}

/// Selects the problems that are worth reporting although the second check no longer found them.
/// Damage counts even after its repair, because it points to a failing disk.
pub(super) fn healed(seen: Vec<Wrong>) -> Vec<Wrong> {
    let damaged =
        seen.into_iter().filter(|one| matches!(one.fault, Fault::Header | Fault::Blocks(_)));
    damaged.map(|one| Wrong { fault: Fault::Repaired(Box::new(one.fault)), ..one }).collect()
}

/// A block is decoded from the same block of the other shards, so the worst block decides.
pub(super) fn readability(wrong: &[Wrong], parity: u8) -> Readability {
    let (mut unusable, mut unchecked, mut by_block) = (0, 0, HashMap::<u32, usize>::new());
    for one in wrong {
        match &one.fault {
            Fault::OtherContent | Fault::Missing | Fault::Header => unusable += 1,
            Fault::Blocks(blocks) => {
                blocks.iter().for_each(|block| *by_block.entry(*block).or_default() += 1);
            }
            Fault::Disk | Fault::NoAnswer => unchecked += 1,
            Fault::Repaired(_) => {}
        }
    }
    let bad: usize = unusable + by_block.into_values().max().unwrap_or(0);
    match usize::from(parity).checked_sub(bad) {
        None => Readability::Lost { bad },
        Some(spare) if unchecked > spare => Readability::Unknown,
        Some(_) => Readability::Readable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Codec, ShardPlace, StripeId, Width};

    #[test]
    fn differing_damaged_and_unchecked_shards_are_reported() {
        let hash = ShardHash([7; 16]);
        let place = |server| ShardPlace { server: ServerId(server), hash };
        let stripe = StripeRecord {
            id: StripeId(9),
            width: Width { data: 2, parity: 2 },
            codec: Codec::ReedSolomon,
            length: 1,
            shards: (1..=4).map(place).collect(),
        };
        let verdict = |index: u8, verdict| {
            let shard = ShardId { stripe: StripeId(9), index: ShardIndex(index) };
            ((ServerId(u64::from(index) + 1), shard), verdict)
        };
        let verdicts = HashMap::from([
            verdict(0, Verdict::Present { hash }),
            verdict(1, Verdict::Present { hash: ShardHash([8; 16]) }),
            verdict(2, Verdict::Damaged { blocks: vec![3] }),
        ]);
        let wrong = wrong_shards(&stripe, &verdicts);
        let told = Vec::from_iter(wrong.iter().map(|one| format!("{}: {}", one.index, one.fault)));
        assert_eq!(
            told,
            [
                "1: the stored content differs",
                "2: damaged blocks [3]",
                "3: not checked, because the server does not answer"
            ]
        );
        let moved = StripeRecord { shards: [1, 2, 5, 4].map(place).into(), ..stripe.clone() };
        let left = still_wrong(&stripe, &moved, &verdicts);
        assert_eq!(Vec::from_iter(left.iter().map(|one| one.index)), [1, 3]);
    }

    #[test]
    fn a_stripe_is_lost_only_if_one_block_is_bad_in_too_many_shards() {
        let blocks = |blocks: &[u32]| Fault::Blocks(blocks.to_vec());
        let cases = [
            ([blocks(&[1, 2]), blocks(&[3])], Readability::Readable),
            ([blocks(&[1, 2]), blocks(&[2])], Readability::Lost { bad: 2 }),
            ([Fault::Missing, blocks(&[2])], Readability::Lost { bad: 2 }),
            ([Fault::Header, Fault::OtherContent], Readability::Lost { bad: 2 }),
            ([Fault::NoAnswer, blocks(&[2])], Readability::Unknown),
            ([Fault::NoAnswer, Fault::Disk], Readability::Unknown),
        ];
        for (faults, expected) in cases {
            let wrong = faults.map(|fault| Wrong { index: 0, server: ServerId(1), fault });
            assert_eq!(readability(&wrong, 1), expected, "{wrong:?}");
            assert_eq!(readability(&wrong, 2), Readability::Readable);
            assert_eq!(readability(&healed(wrong.into()), 1), Readability::Readable);
        }
    }
}
