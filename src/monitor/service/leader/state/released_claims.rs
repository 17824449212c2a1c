//! Remembers which volumes Kubernetes is trying to delete, because their claims are gone.
//!
//! A protected volume refuses, and then keeps its space although no user knows of it. The driver
//! tries again every 15 s, so a new leader soon knows these volumes too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use okapifs_protocol::types::VolumeId;

/// How long an attempt counts. The driver stops trying if the volume is given to a new claim.
const LIFETIME: Duration = Duration::from_mins(5);

/// The time of the last attempt to delete each volume.
#[derive(Default)]
pub(crate) struct ReleasedClaims(BTreeMap<VolumeId, Duration>);

impl ReleasedClaims {
    pub(crate) fn note(&mut self, volume: VolumeId, now: Duration) {
        self.0.retain(|_, last| now < *last + LIFETIME);
        self.0.insert(volume, now);
    }

    pub(crate) fn volumes(&self, now: Duration) -> BTreeSet<VolumeId> {
        self.0.iter().filter(|(_, last)| now < **last + LIFETIME).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Ino;

    #[test]
    fn a_volume_is_forgotten_when_the_attempts_end() {
        let (mut released, volume) = (ReleasedClaims::default(), VolumeId::of(Ino::ROOT));
        released.note(volume, Duration::ZERO);
        released.note(volume, LIFETIME / 2);
        assert_eq!(released.volumes(LIFETIME), [volume].into());
        assert!(released.volumes(2 * LIFETIME).is_empty());
    }
}
