//! Tracks inodes that were recently recalled from one session for another. The recall of an
//! [idle lease](crate::leases) counts only for a rename.
//!
//! Such a directory is not delegated: the other sessions would recall it again at once, and would
//! have to wait if its holder died. Also, where hosts take jobs by renaming files, each rename must
//! be durable before the program continues.

use std::collections::HashSet;
use std::time::Duration;

use okapifs_protocol::types::Ino;

/// A recall is remembered for at least this long.
const REMEMBERED: Duration = Duration::from_secs(60);

#[derive(Default, Debug)]
pub(crate) struct Contended {
    /// The inodes recalled since `turned`, and those recalled in the period before.
    recalled: [HashSet<Ino>; 2],
    turned: Duration,
}

impl Contended {
    pub(crate) fn note(&mut self, ino: Ino, now: Duration) {
        self.turn(now);
        self.recalled[0].insert(ino);
    }

    pub(crate) fn contains(&mut self, ino: Ino, now: Duration) -> bool {
        self.turn(now);
        self.recalled.iter().any(|recalled| recalled.contains(&ino))
    }

    fn turn(&mut self, now: Duration) {
        if now >= self.turned + REMEMBERED {
            let latest = std::mem::take(&mut self.recalled[0]);
            let is_recent = now < self.turned + 2 * REMEMBERED;
            self.recalled[1] = if is_recent { latest } else { HashSet::new() };
            self.turned = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recall_is_remembered_for_a_minute_and_not_for_ever() {
        let (mut contended, at) = (Contended::default(), Duration::from_secs);
        contended.note(Ino(7), at(59));
        assert!(contended.contains(Ino(7), at(119)) && !contended.contains(Ino(8), at(119)));
        contended.note(Ino(8), at(120));
        assert!(!contended.contains(Ino(7), at(300)) && !contended.contains(Ino(8), at(300)));
    }
}
