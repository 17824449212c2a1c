//! The write errors of one file, and whether programs have been told about them.
//!
//! Errors are counted, and each handle remembers the count that it has seen. Every handle therefore
//! reports an error once, as with the kernel's `errseq_t`.

use bincode::{Decode, Encode};

use okapifs_protocol::types::{DataVersion, Errno};

#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Failures {
    /// The latest error, unless the content that it concerned has been discarded.
    pub last: Option<Failure>,
    count: u64,
    /// The count when the errors of all files were last collected.
    collected: u64,
}

/// A write that was lost.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct Failure {
    pub(crate) errno: Errno,
    is_reported: bool,
    /// The latest content version that lacks the lost data, which is our own. A later version
    /// written by another mount is complete.
    pub(crate) dv: DataVersion,
}

impl Failures {
    pub(crate) fn add(&mut self, errno: Errno, dv: DataVersion) {
        self.count += 1;
        self.last = Some(Failure { errno, is_reported: false, dv });
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the last failure if no handle has reported it, so that no program knows of the loss.
    pub(crate) fn unreported(&self) -> Option<Failure> {
        self.last.filter(|failure| !failure.is_reported)
    }

    /// Returns true if there is a failure that neither a handle nor [`Self::collect`] has reported.
    pub(crate) fn is_uncollected(&self) -> bool {
        self.collected < self.count && self.unreported().is_some()
    }

    /// Returns [`Self::is_uncollected`], which is false afterwards.
    pub(crate) fn collect(&mut self) -> bool {
        let was_uncollected = self.is_uncollected();
        self.collected = self.count;
        was_uncollected
    }

    /// Fails if there have been more failures than `seen`.
    pub(crate) fn since(&self, seen: u64) -> Result<(), Errno> {
        self.last.filter(|_| seen < self.count).map_or(Ok(()), |failure| Err(failure.errno))
    }

    /// Like [`Self::since`], for a handle. The error counts as reported.
    pub(crate) fn report(&mut self, seen: u64) -> Result<(), Errno> {
        self.since(seen).inspect_err(|_| self.last.iter_mut().for_each(|it| it.is_reported = true))
    }

    /// Returns the count that a new handle starts with. It omits the last failure if that is still
    /// unreported.
    pub(crate) fn seen_by_new_handle(&self) -> u64 {
        self.count - u64::from(self.unreported().is_some())
    }
}
