//! Reports the clients whose subtree does not exist.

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
