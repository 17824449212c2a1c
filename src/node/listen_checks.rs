//! Checks `--listen` before a token is used or a member is created.

use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_config::reachability::{
    require_free_port, require_host_and_port, require_one_host, require_own_host,
    require_reachable_by,
};
use okapifs_config::{ClientFile, ConfigFile};
use okapifs_text::print;

/// Decides how a command treats an address at which this machine cannot listen now.
#[derive(Clone, Copy)]
pub enum IfUnavailable {
    Refuse,
    /// The directory may be meant for a later start, or for another machine.
    Warn,
}

impl IfUnavailable {
    fn apply(self, checked: anyhow::Result<()>) -> anyhow::Result<()> {
        if let (Self::Warn, Err(error)) = (self, &checked) {
            print::note(format_args!("warning: {error:#}"));
            return Ok(());
        }
        checked
    }
}

/// Reads a node's `HOST[:PORT]`, and checks the host.
pub fn node(text: &str, policy: IfUnavailable) -> anyhow::Result<NodeAddress> {
    let address = NodeAddress::parse(text)?;
    require_one_host(&address.monitor())?;
    policy.apply(require_own_host(&address.monitor()))?;
    Ok(address)
}

/// Checks that the ports of a new node are free.
pub fn ports(
    address: &NodeAddress,
    servers: u32,
    has_monitor: bool,
    policy: IfUnavailable,
) -> anyhow::Result<()> {
    let mut all = Vec::from_iter(has_monitor.then(|| address.monitor()));
    all.push(address.agent());
    all.extend((1..=servers).map(|number| address.server(number)));
    policy.apply(all.iter().try_for_each(|listen| require_free_port(listen)))
}

/// Checks the `HOST:PORT` of one more server or monitor of a node.
pub fn member(dir: &NodeDir, listen: &str) -> anyhow::Result<()> {
    require_host_and_port(listen)?;
    require_one_host(listen)?;
    require_reachable_by(listen, &ClientFile::in_force(&dir.client(), &[])?.0.monitors)?;
    let policy = dir.process(AGENT).map_or(IfUnavailable::Warn, |_| IfUnavailable::Refuse);
    policy.apply(require_own_host(listen).and_then(|()| require_free_port(listen)))
}
