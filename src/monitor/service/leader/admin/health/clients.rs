//! Reports the clients whose subtree does not exist, whose clock is wrong, that have parked
//! changes, or that refuse the NFS server.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reason, Snapshot};
use okapifs_protocol::types::Health;
use okapifs_protocol::wire::admin::{NFS_LEASES, NO_SENTINEL, PARKED, counted, listed, reason_key};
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

/// Returns one reason for each directory, because the mounts of a machine may share theirs.
pub(super) fn parked(snapshot: &Snapshot) -> impl Iterator<Item = Reason> {
    let all = snapshot.mount_troubles.iter().filter(|(_, troubles)| troubles.parked > 0);
    let places = BTreeMap::from_iter(all.map(|(host, it)| ((host, &it.parked_in), it.parked)));
    places.into_iter().map(|((host, dir), files)| {
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+".contains(letter);
        let option = match dir.as_str() {
            "" => String::new(),
            dir if dir.chars().all(is_plain) => format!(" --dir {dir}"),
            _ => " --dir RUN_DIR/parked".to_owned(),
        };
        let why = format!(
            "{host} has {} {PARKED}: run `okapifs parked list{option}` there, which says why",
            counted(files, "file")
        );
        Reason::warn("parked", why).about([host])
    })
}

pub(super) fn refusing_nfs(snapshot: &Snapshot) -> impl Iterator<Item = Reason> {
    let all = snapshot.mount_troubles.iter().filter(|(_, troubles)| troubles.refuses_nfs);
    BTreeSet::from_iter(all.map(|(host, _)| host)).into_iter().map(|host| {
        let why = format!("a mount on {host} refuses the NFS server, because {NFS_LEASES}");
        Reason::warn("nfs-refused", why).about([host])
    })
}

/// Returns keys without a reason, because some machines can never have a sentinel.
pub(super) fn without_sentinel(snapshot: &Snapshot) -> impl Iterator<Item = String> {
    let all = snapshot.mount_troubles.iter().filter(|(_, troubles)| troubles.lacks_sentinel);
    all.map(|(host, _)| reason_key(Health::Ok, NO_SENTINEL, host))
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
