//! Secret sharing: splits a secret into n parts, so that any majority recovers it and fewer parts
//! reveal nothing.
//!
//! This is Shamir's scheme, computed with the erasure code (McEliece and Sarwate, 1981). The data
//! shards are the secret and k−1 random shards, and the parts are the parity shards. Any k shards
//! determine the rest. Given k−1 parts, every candidate secret therefore matches exactly one choice
//! of random shards, so all secrets are equally likely. If n is 1, the only part is the secret
//! itself.

use zeroize::Zeroizing;

use super::erasure;
use crate::types::{Secret, Width};

fn width(parts: usize) -> Option<Width> {
    let parity = u8::try_from(parts).ok()?;
    Some(Width { data: parity / 2 + 1, parity }).filter(|width| width.is_valid())
}

/// # Panics
///
/// If `parts` exceeds the maximum number of parity shards in a stripe.
pub fn split(secret: &Secret, parts: usize, draw: impl Fn() -> Secret) -> Vec<Secret> {
    let width = width(parts).expect("at most five monitors vote");
    let mut shards = vec![Some(secret.clone())];
    shards.resize_with(width.data.into(), || Some(draw()));
    shards.resize(width.total(), None);
    complete(width, &shards).expect("all data shards are there")[width.data.into()..].to_vec()
}

/// Recovers the secret. `parts` has one element for each original part, with `None` for the missing
/// ones. Incorrect parts produce an incorrect secret.
pub fn join(parts: &[Option<Secret>]) -> Option<Secret> {
    let width = width(parts.len())?;
    complete(width, &[&vec![None; width.data.into()], parts].concat())?.first().cloned()
}

fn complete(width: Width, shards: &[Option<Secret>]) -> Option<Vec<Secret>> {
    let bytes = shards.iter().map(|shard| shard.as_ref().map(|shard| shard.0.to_vec()));
    let mut shards = Zeroizing::new(bytes.collect::<Vec<_>>());
    erasure::reconstruct(width, &mut shards).ok()?;
    shards.iter().map(|shard| shard.as_deref()?.try_into().ok().map(Secret)).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_majority_gives_the_secret_and_no_minority() {
        let (secret, next) = (Secret([7; 32]), Cell::new(90));
        for count in [1, 3, 5] {
            let parts = split(&secret, count, || Secret([next.replace(next.get() + 1); 32]));
            for chosen in 0..1u32 << count {
                let some: Vec<_> = (0..count)
                    .map(|at| (chosen >> at & 1 == 1).then(|| parts[at].clone()))
                    .collect();
                let is_majority = 2 * chosen.count_ones() as usize > count;
                assert_eq!(join(&some), is_majority.then(|| secret.clone()), "{chosen:b}");
            }
        }
    }

    /// Bytes are independent of each other, so this test covers every possible pair of random
    /// bytes.
    #[test]
    fn two_of_five_parts_take_every_pair_of_values_exactly_once() {
        let mut seen = HashSet::new();
        for (first, high) in (0..=255).flat_map(|first| (0..8).map(move |high| (first, high))) {
            let drawn = Cell::new([first; 32]);
            let draw = || Secret(drawn.replace(std::array::from_fn(|low| high * 32 + low as u8)));
            let parts = split(&Secret([42; 32]), 5, draw);
            for (a, b) in (0..5).flat_map(|a| (0..a).map(move |b| (a, b))) {
                seen.extend(
                    parts[a].0.iter().zip(&parts[b].0).map(|(x, y)| [a as u8, b as u8, *x, *y]),
                );
            }
        }
        assert_eq!(seen.len(), 10 << 16);
    }
}
