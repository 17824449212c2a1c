//! The two ways in which a change can fail.
//!
//! A program never sees [`ChangeError::TryAgain`], because `Session::change` makes another attempt.
//! There is no `From` towards [`Errno`], so that a `?` cannot lose the difference.

use okapifs_protocol::types::Errno;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The session or the grant that the change relied on has ended first. The change has no
    /// effect, and may be prepared again.
    #[error("its session or its grant has ended")]
    TryAgain,
    /// The change must not be repeated.
    #[error("{0}")]
    Failed(Errno),
}

impl ChangeError {
    /// The change may or may not have been applied.
    pub(crate) const IN_DOUBT: Self = Self::Failed(Errno::Io);
    /// An inode or a snapshot that the change needs no longer exists, or this mount was revoked.
    pub(crate) const GONE: Self = Self::Failed(Errno::Stale);

    /// Returns the error for a caller that makes no other attempt.
    pub(crate) fn errno(self) -> Errno {
        match self {
            Self::TryAgain => Errno::Stale,
            Self::Failed(errno) => errno,
        }
    }
}

impl From<Errno> for ChangeError {
    fn from(errno: Errno) -> Self {
        Self::Failed(errno)
    }
}
