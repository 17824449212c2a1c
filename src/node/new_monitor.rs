//! Creates the directory of a monitor on an existing node, for the node's agent to run.

use anyhow::bail;

use super::enroll::enroll;
use super::ports;
use okapifs_agent::stages::Role;
use okapifs_config::node_dir::{NodeDir, make_private_dir};
use okapifs_config::{AgentFile, ConfigFile, MonitorFile, find};
use okapifs_protocol::crypto::Issued;
use okapifs_protocol::wire::trust::{Enrolled, Enrolling, monitor_name};
use okapifs_runtime::net::credentials;

/// Enrolls a new monitor and creates its directory. Returns its name, and whether a running agent
/// starts it.
pub fn add(dir: &NodeDir, listen: Option<&str>) -> anyhow::Result<(String, bool)> {
    // The port stays reserved until the agent has been notified.
    let port;
    let listen = match listen {
        Some(listen) => listen.to_owned(),
        None => {
            port = ports::next_in_row(dir, Role::Monitor)?;
            port.address().to_owned()
        }
    };
    enroll(dir, Enrolling::Monitor { replaces: None }, wanted_name(dir)?, |enrolled, issued| {
        write(dir, enrolled, issued, listen)
    })
}

/// Creates a monitor's directory. The configuration is written last, so an incomplete monitor is
/// never started.
pub(crate) fn write(
    dir: &NodeDir,
    enrolled: &Enrolled,
    issued: &Issued,
    listen: String,
) -> anyhow::Result<()> {
    let home = dir.of(&enrolled.name);
    if home.exists() {
        bail!("{} already exists: remove it if that monitor is gone", home.display());
    }
    make_private_dir(&home.join("tls"))?;
    credentials::save(&home.join("tls"), &enrolled.authority, issued)?;
    let agent = Some(AgentFile::load(&dir.agent())?.listen);
    MonitorFile { agent, ..MonitorFile::new(listen, enrolled.monitors.clone()) }.save(&home)
}

/// Monitors are numbered in a directory of `okapifs init` or `okapifs up`, and named after the node
/// elsewhere.
fn wanted_name(dir: &NodeDir) -> anyhow::Result<String> {
    if !dir.exists() {
        let first = monitor_name(&find::credentials(&dir.agent())?.identity().name);
        // The cluster avoids only the names that it knows, and a rival recovery leaves others here.
        let number =
            |name: &String| name.strip_prefix(&first)?.strip_prefix('-')?.parse::<u32>().ok();
        let highest = dir.monitors()?.iter().filter_map(number).max();
        return Ok(match highest.or(dir.of(&first).exists().then_some(1)) {
            Some(highest) => format!("{first}-{}", highest.saturating_add(1)),
            None => first,
        });
    }
    let mut names = (2..).map(|number: u32| monitor_name(&number.to_string()));
    Ok(names.find(|name| !dir.of(name).exists()).expect("numbers do not end"))
}
