//! Moves servers to this node with their data, when their disk comes from another path or machine.
//!
//! The monitors record the move before the server is linked into the node. From then on, removing
//! its old machine leaves it alone, and an interrupted move can be repeated.

use std::path::Path;

use anyhow::{bail, ensure};

use super::disks::{self, DiskServer, Readmitted};
use super::{new_server, ports};
use okapifs_agent::stages::Role;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{AgentFile, ConfigFile, ServerFile, find};
use okapifs_protocol::types::ServerDuty;
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_protocol::wire::machines::host;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_text::print;
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::forecast::{Forecast, Work};
use okapifs_tools::admin::{self, Admin, unexpected};

/// Moves the servers on `disk` into the node. Returns false if the disk has none to move.
pub fn take_in(dir: &NodeDir, disk: &Path, listen: Option<&str>) -> anyhow::Result<bool> {
    let cluster = find::configured(&dir.client())?;
    let mut found = disks::servers_on(disk)?;
    let agent = AgentFile::load(&dir.agent())?.listen;
    found.retain(|server| {
        let (theirs, ours) = (&server.credentials, &cluster.credentials);
        // A disk may return to its old link with another machine's address, or after a recovery
        // with a certificate of the old authority.
        let has_address =
            ServerFile::load(&server.home).is_ok_and(|it| host(&it.listen) == host(&agent));
        let is_at_home = server.is_in(dir) && has_address && theirs.authority() == ours.authority();
        theirs.identity().cluster == ours.identity().cluster && !is_at_home
    });
    if found.is_empty() {
        return Ok(false);
    }
    ensure!(
        listen.is_none() || found.len() == 1,
        "{} has several servers: omit --listen, or name one server's directory",
        disk.display()
    );
    disks::refuse_copies(&found)?;
    admin::run(&cluster, async |admin| {
        let moving = Vec::from_iter(found.iter().map(DiskServer::name));
        for server in &found {
            move_here(admin, dir, server, &moving, listen, cluster.monitors.clone()).await?;
        }
        match AgentLink::connect(dir).await? {
            Some(agent) => agent.refresh().await?,
            None => print::line(format_args!("next: okapifs agent {}", dir.root().display())),
        }
        Ok(true)
    })
}

async fn move_here(
    admin: &Admin,
    dir: &NodeDir,
    server: &DiskServer,
    moving: &[&str],
    listen: Option<&str>,
    monitors: Vec<String>,
) -> anyhow::Result<()> {
    let (fleet, name) = (Fleet::of(admin).await?, server.name());
    // The monitors check whether it runs on another machine.
    ensure!(
        !server.is_running(),
        "{name} is running, and a server must not run twice: stop it, then run this command again"
    );
    server.refuse_second_directory(dir)?;
    let (file, port) = (ServerFile::load(&server.home)?, ports::next_in_row(dir, Role::Server)?);
    let was_here = dir.of(name).is_symlink() && host(&file.listen) == host(port.address());
    let listen = listen.unwrap_or(if was_here { &file.listen } else { port.address() }).to_owned();
    record_machine(admin, server).await?;
    let domain = domain_after_move(&fleet, server, moving)?;
    ServerFile::update(&server.home, |file| file.domain.clone_from(&domain))?;
    if domain != file.domain {
        Forecast::of(admin, Work::Arrival { server: name, domain: &domain }).await.print();
    }
    server.attach(dir, listen, monitors)?;
    print::line(format_args!("{name} has moved to {}, with its data", server.home.display()));
    if fleet.status.servers.iter().any(|one| one.name == name && one.duty == ServerDuty::Drain) {
        print::note(format_args!(
            "it is being drained: `okapifs server drain {name} --undo` ends that"
        ));
    }
    Ok(())
}

/// Returns the failure domain of one of the servers that are `moving` to this machine. `fleet` must
/// be from before the call of [`record_machine`].
///
/// A machine without servers takes over the domain, which may be a rack, unless the old machine
/// keeps a server in it. That machine may be off now only because its disk had to be removed.
pub(super) fn domain_after_move(
    fleet: &Fleet,
    server: &DiskServer,
    moving: &[&str],
) -> anyhow::Result<String> {
    let stays = |other: &&ServerStatus| !moving.contains(&other.name.as_str());
    // After an interrupted move, the monitors list a moving server here with its old domain.
    let has_servers = fleet.machine(&fleet.own_id).is_some_and(|own| own.servers.iter().any(stays));
    if has_servers && let Some(domain) = new_server::known_domain(fleet, server.name()) {
        return Ok(domain);
    }
    let (name, domain) = (server.name(), ServerFile::load(&server.home)?.domain);
    let mut users = fleet.machines();
    users.retain(|machine| machine.servers.iter().any(|it| it.domain == domain && stays(it)));
    if users.iter().any(|machine| machine.has_member(name)) {
        let own = new_server::new_domain(fleet)?;
        print::note(format_args!(
            "{name} gets the failure domain {own}, because its old machine still uses {domain}"
        ));
        return Ok(own);
    }
    if let Some(other) = users.first() {
        print::note(format_args!(
            "{name} shares the failure domain {domain} with {}: unless they fail together, change `domain` in {}",
            other.name,
            server.home.join(ServerFile::NAME).display()
        ));
    }
    Ok(domain)
}

/// Has the monitors record that the server is on this machine.
pub(super) async fn record_machine(admin: &Admin, server: &DiskServer) -> anyhow::Result<()> {
    let (name, request) = (server.name().to_owned(), server.credentials.request()?);
    match admin.call(&Request::MoveServer { name, request }).await {
        Ok(Response::Readmitted(enrolled, notice)) => {
            Readmitted { enrolled, notice }.save(&server.home)
        }
        Ok(_) => Err(unexpected()),
        Err(error) if error.downcast_ref() == Some(&Refusal::Revoked) => bail!(removed(server)),
        Err(error) => Err(error),
    }
}

fn removed(server: &DiskServer) -> String {
    format!(
        "{} was removed from the cluster, and cannot return: remove {} or name another directory, to get a new server on that disk",
        server.name(),
        server.home.display()
    )
}
