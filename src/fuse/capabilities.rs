//! Negotiates FUSE capabilities with the kernel at mount time (FUSE_INIT).
//!
//! These capabilities are deliberately not requested:
//!
//! * FUSE_WRITEBACK_CACHE: see K1.
//! * FUSE_EXPLICIT_INVAL_DATA: without it, the kernel drops pages by itself when the mtime changes.
//! * FUSE_ATOMIC_O_TRUNC: a running executable would be truncated before the kernel returns
//!   ETXTBSY, and a separate request to truncate after the open costs nothing.
//! * FUSE_SETXATTR_EXT: a connection that is taken over from 0.4.0 lacks it, so `privileges` works
//!   out the extra information.
//!
//! FUSE_ALLOW_IDMAP is requested only with the option `idmap`, because the kernel then stops
//! sending the caller's IDs. `/proc` makes up for that, but not for the users of an NFS server.
//!
//! FUSE_CACHE_SYMLINKS needs no lease, because a link's target never changes and inode numbers are
//! never reused.
//!
//! FUSE_POSIX_ACL makes the kernel fetch and enforce ACLs. It caches an ACL as long as the inode's
//! attributes. FUSE_DONT_MASK goes with it, because the directory's default ACL determines whether
//! the umask applies.

use std::time::Duration;

use fuser::{InitFlags, KernelConfig};

/// The maximum size of a read or write request: the kernel's own limit of 256 pages.
pub(super) const REQUEST_BYTES_MAX: u32 = 1 << 20;

/// The maximum number of background requests (read-ahead) that the kernel may have in flight.
const BACKGROUND_MAX: u16 = 256;

/// The capabilities to request.
const WANTED: InitFlags = InitFlags::FUSE_ASYNC_READ
    .union(InitFlags::FUSE_POSIX_LOCKS)
    .union(InitFlags::FUSE_FLOCK_LOCKS)
    .union(InitFlags::FUSE_EXPORT_SUPPORT)
    .union(InitFlags::FUSE_BIG_WRITES)
    .union(InitFlags::FUSE_DONT_MASK)
    .union(InitFlags::FUSE_AUTO_INVAL_DATA)
    .union(InitFlags::FUSE_DO_READDIRPLUS)
    .union(InitFlags::FUSE_READDIRPLUS_AUTO)
    .union(InitFlags::FUSE_ASYNC_DIO)
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_MAX_PAGES)
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    .union(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);

/// The sysctls (Linux 6.15) that limit how many seconds a request may take before the kernel aborts
/// the whole mount. The first applies to mounts that request no limit, the second to all mounts. 0
/// means no limit.
const LIMITS: [&str; 2] =
    ["/proc/sys/fs/fuse/default_request_timeout", "/proc/sys/fs/fuse/max_request_timeout"];

/// Returns the system-wide request timeout in seconds, if one is set. The kernel aborts any mount
/// on which a request has waited this long.
pub fn request_limit() -> Option<u64> {
    limit(LIMITS[1])
}

fn limit(path: &str) -> Option<u64> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok().filter(|seconds| *seconds > 0)
}

/// Requests the wanted capabilities that this kernel offers. If the system limits the duration of
/// requests, also requests the longest timeout, because a program may wait for a lock or for an
/// unreachable cluster.
pub(super) fn agree(config: &mut KernelConfig, allows_idmap: bool) {
    let (offered, mut wanted) = (config.capabilities(), WANTED);
    wanted.set(InitFlags::FUSE_ALLOW_IDMAP, allows_idmap);
    for (missing, _) in wanted.difference(offered).iter_names() {
        log::info!("this kernel has no {missing}");
    }
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
    config.add_capabilities(wanted & offered).expect("they are offered");
    config.set_max_write(REQUEST_BYTES_MAX).expect("fuser has room for more");
    config.set_max_background(BACKGROUND_MAX).expect("it is not 0");
    let are_requests_limited = LIMITS.into_iter().any(|path| limit(path).is_some());
    if are_requests_limited && offered.contains(InitFlags::FUSE_REQUEST_TIMEOUT) {
        let longest = Duration::from_secs(u16::MAX.into());
        config.set_request_timeout(longest).expect("it is offered, and 16 bits are its width");
    }
}
