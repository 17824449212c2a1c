//! Reports what is left to do after `okapifs recover`.

use super::{Reason, Server, Snapshot};
use okapifs_protocol::types::Health;
use okapifs_protocol::wire::admin::listed;

pub(super) fn reasons(snapshot: &Snapshot) -> Vec<Reason> {
    let Some(recovery) = &snapshot.recovery else { return Vec::new() };
    let named = |is_meant: &dyn Fn(&Server) -> bool| {
        let servers = snapshot.servers.iter().filter(|server| is_meant(server));
        listed(&Vec::from_iter(servers.map(|server| server.status.name.as_str())))
    };
    let ahead = named(&|server| recovery.ahead.contains(&server.status.id) && server.spares);
    if !recovery.is_open && !recovery.ahead.is_empty() {
        let why = format!(
            "the cluster is read-only, because {ahead} returned with newer changes than the recovered ones: run `okapifs recover` again, which loses nothing"
        );
        return vec![Reason::new(Health::Error, "recovery-ahead", why)];
    }
    if !recovery.is_open {
        let why = format!(
            "the cluster is read-only until most servers follow the recovery, and still waits for {}: start their machines. A reinstalled machine, or any machine if the recovery made a new certificate authority, needs `okapifs join HOST TOKEN [--disk DIR]`. Only if their data disks are lost too, run `okapifs recover --lost NAME`",
            named(&|server| recovery.awaited.contains(&server.status.id)
                && server.status.storage_class().is_main())
        );
        return vec![Reason::new(Health::Error, "recovery-waits", why)];
    }
    let mut reasons = Vec::new();
    if !ahead.is_empty() {
        let why = format!(
            "{ahead} returned with changes that the recovered cluster lacks: `okapifs rescue --metadata` can copy those files out of the servers' directories (docs/recovery.md)"
        );
        reasons.push(Reason::warn("recovery-ahead", why).about(&recovery.ahead));
    }
    if snapshot.servers.iter().any(|server| server.spares) {
        let why = "the servers keep all shards and metadata backups from before the recovery, so deleting old files frees no space: check your files (okapifs check --data), then run `okapifs server allow-deleting --all`";
        reasons.push(Reason::warn("recovery-keeps", why));
    }
    reasons
}
