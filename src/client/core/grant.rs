//! The exclusive grant of a file, as this client has it, and what is known under it alone.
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
//! *Held*: dirty data, size and mtime are ours, and the extent map changes only as we change it. From the moment a
//! release is sent until it is answered the client neither holds nor knows the file, nor does it while there is
//! something to replay: whoever needs the file waits.

use crate::client::write::core::replay::Replay;
use crate::types::Timestamp;
use crate::wire::mutations::HeldAttrs;

#[derive(Debug, Default)]
pub(crate) enum Grant {
    #[default]
    None,
    Acquiring,
    Held(Holding),
    Releasing(Holding),
    /// The session ended before everything was committed.
    Lost(Replay),
}

/// What only the holder of a file knows.
#[derive(Debug, Default)]
pub(crate) struct Holding {
    /// Dirty data included.
    pub(crate) size: u64,
    /// When a program last wrote, unless the mtime was set since.
    pub(crate) mtime: Option<Timestamp>,
    /// See [`dirty_attrs`](super::dirty_attrs).
    pub(crate) attrs: Option<Box<HeldAttrs>>,
    /// Bytes committed where there was a hole, since the monitors last told how much is stored.
    pub(crate) grown: u64,
    pub(crate) privileges: Privileges,
    /// Another client waits for the file: flush, release, begin nothing new.
    pub(crate) is_recalled: bool,
}

/// Whether a file has setuid, setgid or capabilities. Nobody else can give it any as long as it is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Privileges {
    #[default]
    Unknown,
    /// Somebody looks, and nothing has changed since.
    Looking,
    None,
}

impl Grant {
    /// Whether the caller is to ask the monitors for it: nobody else does, and it is not held.
    pub(crate) fn ask(&mut self) -> bool {
        let asks = matches!(self, Self::None);
        if asks {
            *self = Self::Acquiring;
        }
        asks
    }

    /// The monitors have given it. What there was to replay must have been taken.
    pub(crate) fn granted(&mut self, size: u64) {
        debug_assert!(self.replay().is_none());
        *self = Self::Held(Holding { size, ..Holding::default() });
    }

    pub(crate) fn refused(&mut self) {
        if matches!(self, Self::Acquiring) {
            *self = Self::None;
        }
    }

    /// Another client waits for it; whether it is held.
    pub(crate) fn recall(&mut self) -> bool {
        if let Self::Held(holding) = self {
            holding.is_recalled = true;
        }
        self.is_held()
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

    /// The commit that was to release it was refused. (If the session is lost, too, that is still to be told.)
    pub(crate) fn not_released(&mut self) {
        *self = match std::mem::take(self) {
            Self::Releasing(holding) => Self::Held(holding),
            other => other,
        };
    }

    /// It is not held any more: the monitors have revoked it, or the file is deleted, or the session ended and all was
    /// committed.
    pub(crate) fn revoked(&mut self) {
        if self.holding().is_some() {
            *self = Self::None;
        }
    }

    /// The session that it was given to is lost, and this was not committed.
    pub(crate) fn lost(&mut self, replay: Replay) {
        *self = Self::Lost(replay);
    }

    /// Takes what is to be replayed: it is written again, or nobody wants it.
    pub(crate) fn take_replay(&mut self) -> Option<Replay> {
        match std::mem::take(self) {
            Self::Lost(replay) => Some(replay),
            other => {
                *self = other;
                None
            }
        }
    }

    pub(crate) fn replay(&self) -> Option<&Replay> {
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

    /// Whether the file is what the monitors say: nothing is known better here.
    pub(crate) fn is_unheld(&self) -> bool {
        matches!(self, Self::None | Self::Acquiring)
    }

    /// Whether anybody knows what the file is: we, or the monitors.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_held() || self.is_unheld()
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self, Self::Held(_))
    }

    pub(crate) fn has_dirty_attrs(&self) -> bool {
        self.holding().is_some_and(|holding| holding.attrs.is_some())
            || self.replay().is_some_and(|replay| replay.attrs.is_some())
    }

    pub(crate) fn is_recalled(&self) -> bool {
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
    use crate::types::DataVersion;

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
    fn what_is_to_be_replayed_survives_until_it_is_taken() {
        for is_releasing in [false, true] {
            let mut grant = held();
            if is_releasing {
                grant.release();
            }
            grant.lost(replay());
            // Late answers to what was sent before.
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
