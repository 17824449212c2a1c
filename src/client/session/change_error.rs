//! The reasons why a change fails.
//!
//! Messages and public functions carry only an [`Errno`], and [`Errno::Stale`] has four meanings
//! there. Two of them call for another attempt, and the other two are final. `Session::explain`
//! tells them apart.

use okapifs_protocol::types::Errno;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeError {
    /// The session ended first. The change has no effect, and may be tried in the next session.
    SessionEnded,
    /// A volume may have begun to encrypt names, so that the leader refuses plaintext ones. The
    /// change may be tried again with the new keys.
    OldKeys,
    /// The mount was revoked or fenced, so it gets no new session.
    Revoked,
    /// An inode, a snapshot or a grant that the change needs no longer exists.
    Gone,
    /// The change may or may not have been applied, so it must not be repeated.
    InDoubt,
    /// The change was not applied, for any other reason.
    Refused(Errno),
}

impl ChangeError {
    pub(crate) fn errno(self) -> Errno {
        match self {
            Self::SessionEnded | Self::OldKeys | Self::Revoked | Self::Gone => Errno::Stale,
            Self::InDoubt => Errno::Io,
            Self::Refused(errno) => errno,
        }
    }
}
