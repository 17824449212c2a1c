//! A file's pin, which makes the monitors keep the file even if it loses its last name.
//!
//! ```text
//!          reported              confirmed
//!   None ───────────▶ Reported ────────────▶ Confirmed
//!    │                   ▲                     │  ▲
//!    │                   └─ reported again, ───┘  │
//!    │                      in a new session      │
//!    └──────────────────── confirmed ─────────────┘
//!
//!   Reported, Confirmed ── take ──▶ None
//! ```
//!
//! Each pin has a generation, so that a late unpin cannot drop a newer pin.

#[derive(Debug, Default)]
pub(crate) struct Pin {
    state: State,
    /// The generation of a request that is in flight, which can happen in any state. A new leader
    /// must be told about this pin too, because the reply may come from the previous leader.
    pub(crate) requested: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    None,
    /// The pin is sent in a message whose reply is not awaited, so the monitors may not have it.
    Reported(u64),
    Confirmed(u64),
}

impl Pin {
    /// Returns the generation of the reported or confirmed pin.
    pub(crate) fn generation(&self) -> Option<u64> {
        match self.state {
            State::None => None,
            State::Reported(generation) | State::Confirmed(generation) => Some(generation),
        }
    }

    /// Returns the highest generation that the monitors may have.
    pub(crate) fn latest(&self) -> Option<u64> {
        self.generation().max(self.requested)
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.state, State::Confirmed(_))
    }

    pub(crate) fn reported(&mut self, generation: u64) {
        self.state = State::Reported(generation);
    }

    /// Records the monitors' reply. The reply to a later request may have overtaken it.
    pub(crate) fn confirmed(&mut self, generation: u64) {
        self.state = State::Confirmed(generation.max(self.generation().unwrap_or(0)));
    }

    /// Removes the pin, and returns the generation that the monitors must be told to drop.
    pub(crate) fn take(&mut self) -> Option<u64> {
        self.generation().inspect(|_| self.state = State::None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reply_keeps_the_newer_generation() {
        let mut pin = Pin { requested: Some(9), ..Pin::default() };
        pin.reported(5);
        assert!(!pin.is_confirmed());
        pin.confirmed(3);
        assert!(pin.is_confirmed());
        assert_eq!([pin.take(), pin.take(), pin.latest()], [Some(5), None, Some(9)]);
    }
}
