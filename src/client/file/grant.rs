//! The client's state machine for a file's exclusive grant, and the state that only the holder has.
//!
//! ```text
//!           ask             granted              release
//!   None ────────▶ Acquiring ────────▶ Held ────────────────▶ Releasing ────────▶ None
//!    ▲                │ refused        │  ▲     refused           │    released
//!    └────────────────┘                │  └───────────────────────┤
//!                                      │ session lost, and not all committed
//!                                      └───────────▶ Lost ◀───────┘
//!
//!   Lost ── replayed ──▶ Held;  Lost ── parked ──▶ None
//!   Held, Releasing ── revoked ──▶ None
//! ```
//!
//! In the *Held* state, this client owns the dirty data, the size and the mtime, and only this
//! client changes the extent map. While a release is in flight, or while there is data to replay,
//! the client neither holds the file nor knows its state. Callers that need the file wait.

use crate::write::core::cut::Cut;
use crate::write::core::replay::Replay;
use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire::mutations::HeldAttrs;

#[derive(Debug, Default)]
pub enum Grant {
    #[default]
    None,
    Acquiring,
    Held(Holding),
    Releasing(Holding),
    /// The session ended before everything was committed.
    Lost(Replay),
}

/// The state of a file that only the holder of its grant knows.
#[derive(Debug, Default)]
pub struct Holding {
    /// The file's size, including dirty data.
    pub(crate) size: u64,
    /// When a program last wrote, unless the mtime was set since.
    pub(crate) mtime: Option<Timestamp>,
    /// See [`dirty_attrs`](crate::file::dirty_attrs).
    pub(crate) attrs: Option<Box<HeldAttrs>>,
    /// Syncs, and reads of its blocks, wait until it has ended.
    pub(crate) cut: Option<Cut>,
    /// Bytes committed into holes since the monitors last reported how much of the file is stored.
    pub(crate) grown: u64,
    pub(crate) privileges: Privileges,
    /// Another client is waiting for the file, so this client must flush, release the grant, and
    /// start no new writes.
    pub(crate) is_recalled: bool,
}

/// Whether a file has setuid, setgid or capabilities. No other client can add them while this
/// client holds the grant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Privileges {
    #[default]
    Unknown,
    /// A check is in progress, and the file has not changed since the check began.
    Looking,
    None,
}

impl Grant {
    /// Returns true if the caller should request the grant from the monitors, because the grant is
    /// neither held nor already requested.
    pub(crate) fn ask(&mut self) -> bool {
        let asks = matches!(self, Self::None);
        if asks {
            *self = Self::Acquiring;
        }
        asks
    }

    /// Records that the monitors have given the grant. Any pending replay must have been taken
    /// first.
    pub(crate) fn granted(&mut self, size: u64) {
        debug_assert!(self.replay().is_none());
        *self = Self::Held(Holding { size, ..Holding::default() });
    }

    pub(crate) fn refused(&mut self) {
        if matches!(self, Self::Acquiring) {
            *self = Self::None;
        }
    }

    /// Records that another client is waiting for the grant.
    pub(crate) fn recall(&mut self) {
        if let Self::Held(holding) = self {
            holding.is_recalled = true;
        }
    }

    /// The release is about to be sent.
    pub(crate) fn release(&mut self) {
        *self = match std::mem::take(self) {
            Self::Held(holding) => Self::Releasing(holding),
            other => other,
        };
    }

    pub(crate) fn released(&mut self) {
        if matches!(self, Self::Releasing(_)) {
            *self = Self::None;
        }
    }

    /// Records that the commit that would have released the grant was refused. If the session was
    /// lost too, the caller must still record that separately.
    pub(crate) fn not_released(&mut self) {
        *self = match std::mem::take(self) {
            Self::Releasing(holding) => Self::Held(holding),
            other => other,
        };
    }

    /// Records that the grant is no longer held: the monitors revoked it, the file was deleted, or
    /// the session ended with all data committed.
    pub(crate) fn revoked(&mut self) {
        if self.holding().is_some() {
            *self = Self::None;
        }
    }

    /// Records that the grant's session was lost while the data in `replay` was uncommitted.
    pub(crate) fn lost(&mut self, replay: Replay) {
        *self = Self::Lost(replay);
    }

    /// Takes the pending replay, so that the caller can write it again or discard it.
    pub(crate) fn take_replay(&mut self) -> Option<Replay> {
        match std::mem::take(self) {
            Self::Lost(replay) => Some(replay),
            other => {
                *self = other;
                None
            }
        }
    }

    pub fn replay(&self) -> Option<&Replay> {
        match self {
            Self::Lost(replay) => Some(replay),
            _ => None,
        }
    }

    pub(crate) fn replay_mut(&mut self) -> Option<&mut Replay> {
        match self {
            Self::Lost(replay) => Some(replay),
            _ => None,
        }
    }

    /// Returns true if the monitors' view of the file is authoritative, because this client has no
    /// newer state.
    pub(crate) fn is_unheld(&self) -> bool {
        matches!(self, Self::None | Self::Acquiring)
    }

    /// Returns true if either this client or the monitors know the file's current state.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_held() || self.is_unheld()
    }

    pub fn is_held(&self) -> bool {
        matches!(self, Self::Held(_))
    }

    pub(crate) fn has_dirty_attrs(&self) -> bool {
        self.holding().is_some_and(|holding| holding.attrs.is_some())
            || self.replay().is_some_and(|replay| replay.attrs.is_some())
    }

    pub fn is_recalled(&self) -> bool {
        matches!(self, Self::Held(Holding { is_recalled: true, .. }))
    }

    pub(crate) fn holding(&self) -> Option<&Holding> {
        match self {
            Self::Held(holding) | Self::Releasing(holding) => Some(holding),
            _ => None,
        }
    }

    pub(crate) fn holding_mut(&mut self) -> Option<&mut Holding> {
        match self {
            Self::Held(holding) | Self::Releasing(holding) => Some(holding),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use okapifs_protocol::types::DataVersion;

    fn replay() -> Replay {
        Replay::new(DataVersion(5), 100, None, Duration::ZERO)
    }

    fn held() -> Grant {
        let mut grant = Grant::default();
        assert!(grant.ask() && !grant.ask(), "one asks");
        grant.granted(7);
        grant
    }

    #[test]
    fn a_refused_release_leaves_everything_as_it_was() {
        let mut grant = held();
        assert!(!grant.ask() && grant.is_held());
        grant.holding_mut().unwrap().is_recalled = true;
        grant.release();
        assert!(!grant.ask() && !grant.is_held() && !grant.is_unheld());
        grant.not_released();
        assert!(grant.is_recalled() && grant.holding().unwrap().size == 7);
        grant.release();
        grant.released();
        assert!(matches!(grant, Grant::None));
    }

    #[test]
    fn a_lost_grant_keeps_its_replay_despite_late_replies() {
        for is_releasing in [false, true] {
            let mut grant = held();
            if is_releasing {
                grant.release();
            }
            grant.lost(replay());
            // Late replies to earlier requests.
            grant.released();
            grant.not_released();
            assert!(matches!(grant, Grant::Lost(_)) && !grant.is_unheld());
            assert!(!grant.ask(), "only the replay takes such a file");
            assert!(grant.take_replay().is_some() && grant.take_replay().is_none());
            assert!(matches!(grant, Grant::None));
        }
    }

    #[test]
    fn a_session_may_be_lost_while_the_grant_is_asked_for() {
        let mut grant = Grant::default();
        grant.ask();
        grant.lost(replay());
        grant.revoked();
        grant.refused();
        assert!(grant.replay().is_some());
        grant.take_replay();
        grant.granted(0);
        grant.revoked();
        assert!(matches!(grant, Grant::None));
    }
}
