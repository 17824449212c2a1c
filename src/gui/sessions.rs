//! Login links and the sessions that they start. Each belongs to one user, and only that user or
//! root can use it.

use std::collections::VecDeque;
use std::time::Duration;

use okapifs_protocol::crypto::random;

const LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// The maximum number of links, and of sessions. Beyond it, the oldest are dropped.
const PASSES_MAX: usize = 256;

/// Returns 128 unguessable bits as text.
pub(super) fn secret() -> String {
    let mut bytes = [0; 16];
    random::fill(&mut bytes);
    format!("{:032x}", u128::from_le_bytes(bytes))
}

struct Pass {
    secret: String,
    owner: u32,
    made: Duration,
}

impl Pass {
    /// The user is checked first, so that other users learn nothing from the timing of the secret's
    /// comparison.
    fn fits(&self, secret: &str, user: u32) -> bool {
        (user == self.owner || user == 0) && self.secret == secret
    }

    fn add_to(self, passes: &mut VecDeque<Self>) {
        passes.push_front(self);
        passes.truncate(PASSES_MAX);
    }
}

#[derive(Default)]
pub(super) struct Sessions {
    links: VecDeque<Pass>,
    sessions: VecDeque<Pass>,
}

impl Sessions {
    pub(super) fn add_link(&mut self, code: &str, owner: u32, now: Duration) {
        Pass { secret: code.to_owned(), owner, made: now }.add_to(&mut self.links);
    }

    /// Consumes a link, and starts a session with that cookie. Returns false if the link is not
    /// valid.
    pub(super) fn begin(&mut self, code: &str, user: u32, cookie: &str, now: Duration) -> bool {
        self.links.retain(|link| now < link.made + LINK_LIFETIME);
        let found = self.links.iter().position(|link| link.fits(code, user));
        let Some(link) = found.and_then(|at| self.links.remove(at)) else { return false };
        Pass { secret: cookie.to_owned(), ..link }.add_to(&mut self.sessions);
        true
    }

    pub(super) fn admits(&self, cookie: &str, user: u32) -> bool {
        self.sessions.iter().any(|session| session.fits(cookie, user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_good_once_for_ten_minutes_and_for_its_owner() {
        let (mut sessions, second) = (Sessions::default(), Duration::from_secs);
        sessions.add_link("one", 1000, second(0));
        sessions.add_link("two", 1000, second(0));
        assert!(!sessions.admits("one", 1000), "a link is no cookie");
        assert!(!sessions.begin("one", 1001, "theirs", second(1)));
        assert!(sessions.begin("one", 1000, "mine", second(599)), "nobody else uses it up");
        assert!(!sessions.begin("one", 1000, "again", second(599)));
        assert!(!sessions.begin("two", 1000, "late", second(600)));
        assert_eq!([1000, 0, 1001].map(|user| sessions.admits("mine", user)), [true, true, false]);
        assert!(["theirs", "again", "late", ""].iter().all(|cookie| !sessions.admits(cookie, 0)));
    }
}
