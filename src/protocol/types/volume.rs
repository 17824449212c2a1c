//! Volume policies, which control how a volume's data is stored.
//!
//! A volume is a directory that was created as one, together with everything below it down to the
//! next volume. Only volumes have a policy. It sets the stripe width, the servers that may hold the
//! data, the minimum number of copies with which a write is accepted, and the quota.

use bincode::{Decode, Encode};

use super::{StorageClass, VolumeId, Width, limits::BLOCK};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct VolumePolicy {
    /// Width of new stripes when enough servers are up.
    pub width: Width,
    /// The minimum number of copies with which a write is accepted, 1..=parity + 1.
    pub min_copies: u8,
    /// The class of the servers that store the volume's data.
    pub class: StorageClass,
    /// The quota for bytes of content, not counting holes; `None` for no limit.
    pub bytes_max: Option<u64>,
    /// The quota for inodes, including the volume's own directory; `None` for no limit.
    pub files_max: Option<u64>,
}

/// An administrator's changes to a policy. `None` leaves a setting unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct VolumeChanges {
    /// Data shards of new stripes.
    pub data: Option<u8>,
    /// Parity shards of new stripes.
    pub parity: Option<u8>,
    pub min_copies: Option<u8>,
    pub class: Option<StorageClass>,
    pub bytes_max: Option<Limit>,
    pub files_max: Option<Limit>,
}

/// A requested quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Limit {
    /// No limit.
    None,
    /// This maximum, which must be at least 1.
    AtMost(u64),
}

impl VolumePolicy {
    /// Returns the default policy for a width. Writes need two copies, or one if the width has no
    /// parity.
    pub fn of_width(width: Width) -> Self {
        let min_copies = usual_copies(width);
        let class = StorageClass::default();
        Self { width, min_copies, class, bytes_max: None, files_max: None }
    }

    /// Returns the policy with `changes` applied. If the width changes and `min_copies` is not
    /// given, it is raised to the new width's default, or lowered to the most that the new parity
    /// allows.
    pub fn changed(self, changes: &VolumeChanges) -> Result<Self, String> {
        let width = Width {
            data: changes.data.unwrap_or(self.width.data),
            parity: changes.parity.unwrap_or(self.width.parity),
        };
        if !width.is_valid() {
            return Err(format!(
                "{} data and {} parity shards are not a valid stripe: --data is 1 to {}, --parity 0 to {}",
                width.data,
                width.parity,
                super::limits::DATA_SHARDS_MAX,
                super::limits::PARITY_SHARDS_MAX
            ));
        }
        let copies_max = width.parity + 1;
        let kept = match width == self.width {
            true => self.min_copies,
            false => self.min_copies.max(usual_copies(width)).min(copies_max),
        };
        let min_copies = changes.min_copies.unwrap_or(kept);
        if !(1..=copies_max).contains(&min_copies) {
            return Err(format!(
                "with {} parity shards --min-copies is 1 to {copies_max}, not {min_copies}",
                width.parity
            ));
        }
        let bytes_max = limited(self.bytes_max, changes.bytes_max)?;
        let files_max = limited(self.files_max, changes.files_max)?;
        let class = changes.class.unwrap_or(self.class);
        Ok(Self { width, min_copies, class, bytes_max, files_max })
    }
}

fn usual_copies(width: Width) -> u8 {
    width.parity.saturating_add(1).min(2)
}

fn limited(before: Option<u64>, asked: Option<Limit>) -> Result<Option<u64>, String> {
    match asked {
        None => Ok(before),
        Some(Limit::None) => Ok(None),
        Some(Limit::AtMost(0)) => {
            Err("a quota of 0 holds nothing: give a larger value, or none".to_owned())
        }
        Some(Limit::AtMost(most)) => Ok(Some(most)),
    }
}

/// The information that a client needs to write to a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct VolumeEntry {
    pub id: VolumeId,
    /// Width of new stripes when enough servers are up.
    pub width: Width,
    /// The minimum number of copies with which a write is accepted.
    pub min_copies: u8,
    /// The class of the servers that store the volume's data.
    pub class: StorageClass,
    /// True if the volume has a byte quota, so a client must reserve space before it buffers data.
    pub is_limited: bool,
}

/// The kind of space that a volume needs: a storage class and a number of failure domains. Volumes
/// that need the same kind share the same free space.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode)]
pub struct RoomKind {
    /// The servers' storage class.
    pub class: StorageClass,
    /// The maximum number of failure domains that each byte is written to: the number of parity
    /// shards plus one.
    pub copies: u8,
}

impl VolumeEntry {
    /// Returns the kind of space that this volume needs.
    pub fn room_kind(&self) -> RoomKind {
        RoomKind { class: self.class, copies: self.width.parity.saturating_add(1) }
    }

    /// Builds the placement map's entry for a volume with this policy.
    pub fn new(id: VolumeId, policy: &VolumePolicy) -> Self {
        let VolumePolicy { width, min_copies, class, bytes_max, .. } = *policy;
        Self { id, width, min_copies, class, is_limited: bytes_max.is_some() }
    }

    /// Returns true if the volume accepts writes while `domains_up` failure domains are up. It
    /// needs enough domains for its full parity, or at least for `min_copies`.
    pub fn takes_writes(&self, domains_up: usize) -> bool {
        domains_up > usize::from(self.width.parity)
            || domains_up >= usize::from(self.min_copies.max(1))
    }

    /// Returns the width for a stripe of `length` bytes while `domains_up` failure domains are up.
    /// The stripe gets full parity, and as many data shards as the domains and its length allow. If
    /// full parity does not fit, it gets one copy per domain. Returns `None` if there are too few
    /// domains.
    pub fn stripe_width(&self, domains_up: usize, length: u32) -> Option<Width> {
        if !self.takes_writes(domains_up) {
            return None;
        }
        let parity = usize::from(self.width.parity);
        let data = usize::from(self.width.data)
            .min(domains_up.saturating_sub(parity))
            .min(usize::try_from(length.div_ceil(BLOCK)).expect("fits"));
        let (data, parity) =
            if data >= 1 { (data, parity) } else { (1, domains_up.checked_sub(1)?) };
        let byte = |count: usize| u8::try_from(count).expect("a width fits in a byte");
        Some(Width { data: byte(data), parity: byte(parity) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(data: u8, parity: u8) -> VolumePolicy {
        VolumePolicy::of_width(Width { data, parity })
    }

    #[test]
    fn copies_follow_the_parity_unless_they_are_named() {
        assert_eq!((policy(2, 1).min_copies, policy(2, 0).min_copies), (2, 1));
        let changed = |changes: VolumeChanges| policy(2, 2).changed(&changes);
        let parity = |parity| VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
        assert_eq!(changed(parity(0)).map(|policy| policy.min_copies), Ok(1));
        assert_eq!(changed(parity(3)).map(|policy| policy.min_copies), Ok(2));
        let lenient = VolumeChanges { min_copies: Some(1), ..VolumeChanges::default() };
        assert_eq!(changed(lenient).map(|policy| policy.min_copies), Ok(1));
        let greedy = VolumeChanges { min_copies: Some(4), ..VolumeChanges::default() };
        assert!(changed(greedy).is_err_and(|why| why.contains("--min-copies is 1 to 3, not 4")));
    }

    #[test]
    fn zero_data_shards_and_a_zero_quota_are_refused() {
        let wide = VolumeChanges { data: Some(0), ..VolumeChanges::default() };
        assert!(policy(2, 1).changed(&wide).is_err_and(|why| why.contains("--data is 1 to 32")));
        let limit = |limit| VolumeChanges { bytes_max: Some(limit), ..VolumeChanges::default() };
        assert!(policy(2, 1).changed(&limit(Limit::AtMost(0))).is_err());
        let limited = policy(2, 1).changed(&limit(Limit::AtMost(9))).expect("good");
        assert_eq!(limited.bytes_max, Some(9));
        assert_eq!(limited.changed(&VolumeChanges::default()), Ok(limited));
        assert_eq!(limited.changed(&limit(Limit::None)), Ok(policy(2, 1)));
    }

    #[test]
    fn writes_wait_below_the_fewest_copies_only_where_parity_is_missing() {
        let entry = |data, parity| VolumeEntry::new(VolumeId::ROOT, &policy(data, parity));
        let taken = |entry: VolumeEntry| [0, 1, 2].map(|up| entry.takes_writes(up));
        assert_eq!(taken(entry(2, 1)), [false, false, true]);
        assert_eq!(taken(entry(2, 0)), [false, true, true]);
        assert_eq!(taken(entry(4, 2)), [false, false, true]);
    }
}
