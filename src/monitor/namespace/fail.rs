//! The error type of namespace operations.
//!
//! A refusal is an ordinary reply and is the same on every monitor. A store failure is local to one
//! monitor, and stops it.

use crate::store::StoreError;
use okapifs_protocol::types::Errno;

/// An error that ends an operation early. All of the operation's writes are discarded.
#[derive(Debug, Clone)]
pub(super) enum Fail {
    /// The operation is refused with this errno.
    Refused(Errno),
    /// The store failed, so this monitor cannot continue.
    Store(StoreError),
}

impl From<Errno> for Fail {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

impl From<StoreError> for Fail {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// Splits a [`Fail`]: a refusal goes into the inner result, and a store failure into the outer one.
pub(super) fn answered<T>(result: Result<T, Fail>) -> Result<Result<T, Errno>, StoreError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Fail::Refused(errno)) => Ok(Err(errno)),
        Err(Fail::Store(error)) => Err(error),
    }
}
