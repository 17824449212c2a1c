//! Checks how a pod asks to use a volume.

use rustix::mount::MountAttrFlags;

use super::messages::VolumeCapability;

const SINGLE_NODE_WRITER: i32 = 1;
const SINGLE_NODE_READER_ONLY: i32 = 2;
const MULTI_NODE_READER_ONLY: i32 = 3;
pub(crate) const MULTI_NODE_MULTI_WRITER: i32 = 5;
const SINGLE_NODE_SINGLE_WRITER: i32 = 6;
const SINGLE_NODE_MULTI_WRITER: i32 = 7;

pub(super) struct Access {
    pub(super) flags: MountAttrFlags,
    /// Setuid programs work, although they do not on the driver's own mount.
    pub(super) allows_suid: bool,
    /// The volume may be published at only one path on this node.
    pub(super) is_exclusive: bool,
    /// The pod's `fsGroup`.
    pub(super) group: Option<u32>,
}

impl Access {
    /// The error says why the driver cannot offer this capability.
    pub(super) fn of(capability: &VolumeCapability) -> Result<Self, String> {
        let mount = capability
            .mount
            .as_ref()
            .ok_or("OkapiFS has no block volumes: set volumeMode to Filesystem")?;
        let mode = capability.access_mode.as_ref().map_or(0, |mode| mode.value);
        if !(SINGLE_NODE_WRITER..=SINGLE_NODE_MULTI_WRITER).contains(&mode) {
            return Err("the request needs a known access mode".to_owned());
        }
        if !matches!(mount.fs_type.as_str(), "" | "okapifs") {
            return Err(format!(
                "an OkapiFS volume cannot have the type {:?}: omit fsType",
                mount.fs_type
            ));
        }
        let mut flags = MountAttrFlags::empty();
        flags.set(
            MountAttrFlags::MOUNT_ATTR_RDONLY,
            matches!(mode, SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY),
        );
        let mut allows_suid = false;
        for option in mount.mount_flags.iter().flat_map(|list| list.split(',')) {
            if option == "allow_suid" {
                allows_suid = true;
                continue;
            }
            // The specification says that these options may contain secrets.
            let name = option.split('=').next().unwrap_or_default();
            flags |= flag(option).ok_or_else(|| format!("the mount option {name:?} is not supported for a single volume: use ro, noexec or allow_suid"))?;
        }
        let group = Some(&mount.volume_mount_group).filter(|group| !group.is_empty());
        Ok(Self {
            flags,
            allows_suid,
            is_exclusive: matches!(
                mode,
                SINGLE_NODE_WRITER | SINGLE_NODE_READER_ONLY | SINGLE_NODE_SINGLE_WRITER
            ),
            group: group
                .map(|group| group.parse())
                .transpose()
                .map_err(|_| "fsGroup must be a number")?,
        })
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(MountAttrFlags::MOUNT_ATTR_RDONLY)
    }

    /// Returns true if a mount with these options in the mount table gives this access.
    pub(super) fn is_given_by(&self, options: &str) -> bool {
        let flags: MountAttrFlags = options.split(',').filter_map(flag).collect();
        flags.contains(self.flags)
            && flags.contains(MountAttrFlags::MOUNT_ATTR_RDONLY) == self.is_read_only()
    }
}

pub(crate) fn check(capabilities: &[VolumeCapability]) -> Result<(), String> {
    capabilities.iter().try_for_each(|capability| Access::of(capability).map(drop))
}

fn flag(option: &str) -> Option<MountAttrFlags> {
    match option {
        "rw" => Some(MountAttrFlags::empty()),
        "ro" => Some(MountAttrFlags::MOUNT_ATTR_RDONLY),
        "noexec" => Some(MountAttrFlags::MOUNT_ATTR_NOEXEC),
        "nosuid" => Some(MountAttrFlags::MOUNT_ATTR_NOSUID),
        "nodev" => Some(MountAttrFlags::MOUNT_ATTR_NODEV),
        _ => None,
    }
}
