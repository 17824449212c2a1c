//! Reports the clients whose subtree does not exist, or whose clock is wrong.

use std::collections::BTreeMap;

use super::{Reason, Snapshot};
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::machines::ID_PREFIX;

/// Returns one reason for each path, because all clients of a reusable token share theirs.
pub(super) fn reasons(snapshot: &Snapshot) -> impl Iterator<Item = Reason> {
    let mut by_path = BTreeMap::<&[u8], Vec<&str>>::new();
    for (client, path) in &snapshot.missing_subtrees {
        by_path.entry(path).or_default().push(client);
    }
    by_path.into_iter().map(|(path, clients)| {
        let (noun, name) = if let [only] = clients[..] { ("client", only) } else { ("clients", "NAME") };
        let why = format!(
            "there is no directory /{}, which is the subtree of {noun} {}: create it, or run `okapifs client set {ID_PREFIX}{name} --subtree PATH` or `okapifs client revoke {ID_PREFIX}{name}`",
            String::from_utf8_lossy(path),
            listed(&clients)
        );
        Reason::warn("subtree-missing", why).about(clients)
    })
}

/// Returns one reason for all hosts, because the wrong clock may be the leader's.
pub(super) fn wrong_clocks(snapshot: &Snapshot) -> Option<Reason> {
    let most = snapshot.skews.values().map(|skew_s| skew_s.unsigned_abs()).max()?;
    let hosts = Vec::from_iter(snapshot.skews.keys().map(String::as_str));
    let why = format!(
        "the time on {} differs from the leader monitor's by up to {most} s, so programs there misjudge the age of files: turn on NTP on all machines (`timedatectl set-ntp true`)",
        listed(&hosts)
    );
    Some(Reason::warn("clock-skew", why).about(hosts))
}
