//! The order in which processes start and stop.
//!
//! A server registers with a monitor, and a mount is of little use without servers. So monitors
//! start first, then all servers, then all mounts. At shutdown, a mount still has buffered data to
//! send to servers and commits to send to a monitor, so mounts stop first and monitors last.
//! Nothing depends on the janitor or the web UI, so they start last and stop first. Order does not
//! matter within a stage, and its units start or stop concurrently.

/// The role of a process. The variants are in start order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Owns the namespace.
    Monitor,
    /// Stores shards.
    Server,
    /// Serves the filesystem at a mountpoint.
    Mount,
    /// Compacts and re-encodes stripes.
    Janitor,
    /// Serves the web UI.
    Gui,
}

/// A process that is running or should be.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Unit {
    pub role: Role,
    /// Its name, unique in the cluster's directory: `monitor-1`, `server-3`, `mount-mnt-okapi`,
    /// `janitor`.
    pub name: String,
}

/// The units of one role. They start or stop concurrently, and the next stage waits for all of
/// them.
pub(crate) type Stage = Vec<Unit>;

/// Groups the `running` units into stages in shutdown order, so that each unit stops before its
/// dependencies.
pub fn to_stop(running: &[Unit]) -> Vec<Stage> {
    let mut units = running.to_vec();
    units.sort_by(|left, right| right.cmp(left));
    units.dedup();
    units.chunk_by(|left, right| left.role == right.role).map(<[Unit]>::to_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(names: &[&str]) -> Vec<Unit> {
        names
            .iter()
            .map(|name| Unit {
                role: match name.split('-').next() {
                    Some("monitor") => Role::Monitor,
                    Some("server") => Role::Server,
                    _ => Role::Mount,
                },
                name: (*name).to_owned(),
            })
            .collect()
    }

    #[test]
    fn monitors_stop_last() {
        let all = units(&["mount-a", "server-2", "monitor-1", "server-1"]);
        let order = [units(&["mount-a"]), units(&["server-2", "server-1"]), units(&["monitor-1"])];
        assert_eq!(to_stop(&all), order);
        assert!(to_stop(&[]).is_empty());
    }
}
