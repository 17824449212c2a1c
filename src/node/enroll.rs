//! Adds a member on a node that has already joined the cluster. The monitors issue its certificate,
//! its directory is created, and the node's agent starts it.

use anyhow::Context;

use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_protocol::crypto::{Issued, NewKey};
use okapifs_protocol::wire::trust::{Enroll, Enrolled, Enrolling};
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::{Admin, block_on};

/// Enrolls a member with the monitors, and calls `write` to create its directory. Returns the
/// member's name, which may be the requested name with a number appended, and whether a running
/// agent starts it.
pub(crate) fn enroll(
    dir: &NodeDir,
    what: Enrolling,
    name: String,
    write: impl FnOnce(&Enrolled, &Issued) -> anyhow::Result<()>,
) -> anyhow::Result<(String, bool)> {
    let key = NewKey::generate().context("no key can be made")?;
    let enroll = Enroll { what, name, request: key.request()? };
    block_on(async {
        let cluster = find::configured(&dir.client())?;
        let enrolled = Admin::connect(&cluster).await?.enroll(enroll).await?;
        let issued = Issued { cert_pem: enrolled.certificate.clone(), key_pem: key.key_pem() };
        write(&enrolled, &issued)?;
        let agent = AgentLink::connect(dir).await?;
        if let Some(agent) = &agent {
            agent.refresh().await?;
        }
        Ok((enrolled.name, agent.is_some()))
    })
}
