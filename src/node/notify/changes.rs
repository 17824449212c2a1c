//! Decides when the reasons in the status have changed enough for a notification.
//!
//! A key counts once two checks in a row agree on it, so an election or a quick restart sends no
//! message. Each key is judged alone, so one that flickers cannot hide another.

use std::collections::BTreeSet;

/// The keys of the reasons, and the health as one more key.
pub(super) type Keys = BTreeSet<String>;

/// The only key while no monitor answers.
pub(super) const UNKNOWN: &str = "unknown";

pub(super) struct Changes {
    pub(super) delivered: Keys,
    previous: Keys,
    was_unknown: bool,
}

impl Changes {
    pub(super) fn new(delivered: Keys) -> Self {
        Self { previous: delivered.clone(), delivered, was_unknown: false }
    }

    /// Takes the result of a check, and returns true if a notification is due.
    pub(super) fn is_due(&mut self, now: &Keys) -> bool {
        let was_unknown = std::mem::replace(&mut self.was_unknown, now.contains(UNKNOWN));
        match (was_unknown, self.was_unknown) {
            // One failed check says nothing about the reasons.
            (false, true) => return false,
            (true, true) => self.previous.clone_from(now),
            (_, false) => {}
        }
        let previous = std::mem::replace(&mut self.previous, now.clone());
        !(&previous & now).is_subset(&self.delivered)
            || !self.delivered.is_subset(&(&previous | now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is one check, and each letter a key. Returns the checks that are delivered.
    fn delivered(checks: &str) -> String {
        let keys = |word: &str| word.chars().map(|c| c.to_string().replace('?', UNKNOWN)).collect();
        let mut changes = Changes::new(keys("o"));
        let is_sent = |word: &&str| {
            let is_due = changes.is_due(&keys(word));
            if is_due {
                changes.delivered = keys(word);
            }
            is_due
        };
        Vec::from_iter(checks.split(' ').filter(is_sent)).join(" ")
    }

    #[test]
    fn each_lasting_change_is_delivered_once() {
        assert_eq!(delivered("o a o ? o a ? o"), "", "nothing lasts");
        assert_eq!(delivered("a a a ab ab ab b b o o"), "a ab b o");
        assert_eq!(delivered("a a ax ab abx ab abx"), "a abx", "x flickers");
        assert_eq!(delivered("a b"), "b", "a problem that changes its kind");
        assert_eq!(delivered("? ? ? o o"), "? o");
    }
}
