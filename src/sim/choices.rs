//! The random choices from which plans and programs are drawn.

use okapifs_runtime::random::Random;
use okapifs_runtime::sim::{DiskErrors, SeededRandom};

pub(super) fn pick<T: Clone>(random: &SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

/// Returns at least one of the choices.
pub(super) fn about_half<T: Clone>(random: &SeededRandom, choices: &[T]) -> Vec<T> {
    let kept = Vec::from_iter(choices.iter().filter(|_| random.below(2) == 0).cloned());
    if kept.is_empty() { vec![pick(random, choices)] } else { kept }
}

pub(super) fn disk_errors(random: &SeededRandom) -> DiskErrors {
    use DiskErrors::*;
    pick(random, &[All, Medium, Medium, Reads, OneIn(3), OneIn(20)])
}
