//! The single table of all errors that a program can get from a mount.
//!
//! The lower layers use these names, and only the FUSE adapter converts them to errno numbers.

use bincode::{Decode, Encode};

macro_rules! errno_table {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        /// Why an operation on the filesystem was refused, named as POSIX names it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode, thiserror::Error)]
        pub enum Errno {
            $(#[doc = $text] #[error($text)] $name,)*
        }

        impl Errno {
            /// Every row of the table.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the kernel's errno number.
            pub fn code(self) -> i32 {
                match self { $(Self::$name => libc::$code,)* }
            }
        }
    };
}

errno_table! {
    NotFound = ENOENT, "no such file or directory";
    Exists = EEXIST, "file exists";
    NotDirectory = ENOTDIR, "not a directory";
    IsDirectory = EISDIR, "is a directory";
    NotEmpty = ENOTEMPTY, "directory not empty";
    NotPermitted = EPERM, "operation not permitted";
    AccessDenied = EACCES, "permission denied";
    Invalid = EINVAL, "invalid argument";
    NameTooLong = ENAMETOOLONG, "file name too long";
    FileTooBig = EFBIG, "file too large";
    TooManyLinks = EMLINK, "too many links";
    CrossVolume = EXDEV, "that is another volume";
    ReadOnly = EROFS, "the filesystem is mounted read-only";
    NoSpace = ENOSPC, "no space left in the cluster";
    OverQuota = EDQUOT, "quota exceeded";
    NoAttribute = ENODATA, "no such extended attribute";
    TooSmallBuffer = ERANGE, "buffer too small";
    TooBig = E2BIG, "value too large";
    NoSuchOffset = ENXIO, "no data or hole at or after that offset";
    BadHandle = EBADF, "bad file handle";
    Stale = ESTALE, "the file was removed, or this mount's session was closed";
    Io = EIO, "input/output error: too few shards of a stripe could be read, or a write was lost";
    NotSupported = EOPNOTSUPP, "operation not supported";
    Unreachable = ETIMEDOUT, "the cluster did not answer in time";
    Interrupted = EINTR, "interrupted";
    WouldBlock = EAGAIN, "another process holds the lock";
    Deadlock = EDEADLK, "the holder of the lock is waiting for one of yours";
    NoLocks = ENOLCK, "too many locks on that file";
    Busy = EBUSY, "that is a volume with snapshots, or an LMDB database that another mount uses: delete the snapshots, or close the database there";
    Away = EHOSTDOWN, "too many of the computers that lend their disks are away";
    NotTried = ECANCELED, "the change was not tried, and must be sent on its own";
}

#[cfg(test)]
mod tests {
    use super::Errno;

    #[test]
    fn no_two_rows_share_a_number() {
        let mut codes: Vec<i32> = Errno::ALL.iter().map(|errno| errno.code()).collect();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), Errno::ALL.len());
    }
}
