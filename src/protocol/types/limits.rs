//! Sizes and limits that several layers share. Changing one that is marked *format* changes the
//! on-disk format.

/// Unit of checksums, of extents' starts and of shard lengths, in bytes (*format*).
pub const BLOCK: u32 = 4096;

/// The maximum user data in one stripe, in bytes. It is large enough that a disk spends its time
/// writing rather than seeking, and small enough that a few stripes in flight fit in memory.
pub const STRIPE_BYTES_MAX: u32 = 8 << 20;

/// The maximum number of pieces in one stripe, from any files. Every piece begins on a block
/// boundary, so this many one-block pieces fill a stripe exactly.
pub const STRIPE_PIECES_MAX: usize = (STRIPE_BYTES_MAX / BLOCK) as usize;

/// The maximum number of data shards in a stripe.
pub const DATA_SHARDS_MAX: u8 = 32;
pub const PARITY_SHARDS_MAX: u8 = 8;

/// Longest name of a directory entry, in bytes.
pub const NAME_MAX: usize = 255;
/// Longest target of a symbolic link, in bytes.
pub(crate) const SYMLINK_MAX: usize = 4095;
/// Longest name of an extended attribute, in bytes.
pub const XATTR_NAME_MAX: usize = 255;
/// Longest value of an extended attribute, in bytes.
pub const XATTR_VALUE_MAX: usize = 64 << 10;
/// The most bytes in the values of all extended attributes of one file.
pub const XATTR_VALUES_MAX: usize = 1 << 20;
/// Largest file, in bytes (16 TiB, sparse).
pub const FILE_BYTES_MAX: u64 = 16 << 40;
/// The maximum number of hard links to one inode.
pub const LINKS_MAX: u32 = 1 << 20;

/// The maximum number of locks on one file, across all owners.
pub const LOCKS_MAX: usize = 4096;
/// The most locks on a file whose locks are delegated. The holder records all of them in each call.
pub const DELEGATED_LOCKS_MAX: usize = 128;

/// Reply slots of a session: how many mutations it may have in flight.
pub const SESSION_SLOTS: u16 = 256;
/// How many inode numbers a session leases at a time.
pub const INODE_RANGE: u64 = 64;
/// How many stripe ids a session leases at a time.
pub const STRIPE_RANGE: u64 = 1024;

/// The maximum number of records that one replicated command may touch, so that it cannot stall the
/// commands behind it.
pub const COMMAND_RECORDS_MAX: usize = 8192;

/// Largest encoded header of a frame, in bytes: bounds what a peer can make us allocate.
pub const FRAME_HEADER_MAX: u32 = 4 << 20;
/// Largest raw payload of a frame, in bytes: a whole stripe's worth in one shard (k' = 1), its
/// header and its checksums.
pub const FRAME_PAYLOAD_MAX: u32 = STRIPE_BYTES_MAX + (1 << 20);

/// The name of the directory that lists snapshots, unless a mount option changes it.
pub const SNAPDIR: &str = ".snapshot";

/// The extended attribute that holds file capabilities.
pub const CAPABILITY: &[u8] = b"security.capability";

/// An extended attribute that is `1` if the mount's client was revoked, and otherwise `0`. For a
/// name in `user.`, the kernel would first check permissions, which a revoked mount cannot fetch.
pub const REVOKED_ATTRIBUTE: &str = "system.okapifs.revoked";
