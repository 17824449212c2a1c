//! `okapifs client`: lists and revokes clients, and changes their permissions.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::bail;

use super::options::consent::Consent;
use super::options::policy;
use crate::admin::machines::{self, Doubt};
use crate::admin::volumes::Volume;
use crate::admin::{self, Admin};
use crate::agent::ADMINISTRATOR;
use crate::config::find;
use crate::text::print;
use crate::types::level::CONTAINERS_LEVEL;
use crate::wire::admin::{Status, listed};
use crate::wire::trust::{ClientEntry, Request};

/// Manage clients and their permissions.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// List all clients that have joined, with their permissions.
    List,
    Set(Set),
    /// Revoke a client's access permanently.
    ///
    /// The client's mounts end, and its certificate is never accepted again.
    Revoke {
        /// The name of the client or of its machine.
        name: String,

        #[command(flatten)]
        consent: Consent,
    },
}

/// Change a client's permissions.
///
/// The monitors enforce `--ro` and `--subtree` on the client's mounts immediately. After `--rw`,
/// existing mounts can write again within a moment. The client maps user and group IDs itself, so a
/// new mapping takes effect at its next mount.
#[derive(clap::Args, Debug)]
pub(super) struct Set {
    /// The name of the client or of its machine.
    name: String,

    #[command(flatten)]
    policy: policy::Arguments,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    let level = match command {
        Command::Set(set) if set.policy.volumes()?.is_some() => CONTAINERS_LEVEL,
        _ => 0,
    };
    admin::run_at(&cluster, level, async |admin| match command {
        Command::List => list(admin).await,
        Command::Set(arguments) => set(arguments, admin).await,
        Command::Revoke { name, consent } => revoke(admin, name, *consent).await,
    })
}

async fn revoke(admin: &Admin, typed: &str, consent: Consent) -> anyhow::Result<()> {
    let (known, status) = (admin.clients().await?, admin.status().await?);
    let names: Vec<String> = known.iter().map(|client| client.name.clone()).collect();
    let name = machines::client(&status, &names, typed)?;
    let mounts = status.clients.iter().filter(|mount| mount.name == name);
    let mounts: Vec<String> =
        mounts.map(|one| format!("{}:{}", one.host, one.mountpoint)).collect();
    let what = match mounts.as_slice() {
        [] => format!("client {name}"),
        _ => format!("client {name}, which mounts {}", listed(&mounts)),
    };
    let has_first = known.iter().any(|client| client.name == ADMINISTRATOR && !client.revoked);
    match machines::doubt_of_client(&status, &name) {
        doubt if has_first && doubt != Doubt::None => consent.obtain(
            &format!("revoke {what} (the first machine's client is called {ADMINISTRATOR})"),
            doubt,
        )?,
        _ if name != typed => consent.obtain(&format!("revoke {what}"), Doubt::Healthy)?,
        _ => {}
    }
    let policy = known
        .into_iter()
        .find(|client| client.name == name)
        .map(|client| client.policy)
        .unwrap_or_default();
    // Query this first, because the client may be revoking itself.
    let volumes = Volume::all(admin).await?;
    admin.ask_trust(Request::RevokeClient { name: name.clone() }).await?;
    print::line(format_args!("revoked {what}"));
    left_behind(&status, &names, &name).iter().for_each(print::line);
    if policy.admin && volumes.iter().any(|volume| volume.sealing().is_some()) {
        print::line(format_args!(
            "{name} was allowed to fetch the master key: `okapifs events` shows whether it did; if so, a new key will not help"
        ));
    }
    let seen = Path::new("/").join(OsStr::from_bytes(&policy.subtree));
    for volume in volumes.iter().filter(|volume| volume.sealing().is_some()) {
        let path = &volume.status.path;
        if Path::new(path).starts_with(&seen) || seen.starts_with(path) {
            print::line(format_args!(
                "{name} may have kept the key of {path}: `okapifs volume set MOUNT{path} --new-key`"
            ));
        }
    }
    Ok(())
}

/// Names the servers and monitors of a client's machine, which revoking the client does not affect.
fn left_behind(status: &Status, known: &[String], client: &str) -> Vec<String> {
    let is_own = |name: &&String| machines::owner(known, name) == Some(client);
    let servers = status.servers.iter().map(|one| &one.name).filter(is_own).map(|name| {
        format!("  {name}: `okapifs server drain {name}`, then `okapifs server remove {name}`")
    });
    let monitors = status.monitors.iter().map(|one| &one.name).filter(is_own).map(|name| {
        format!(
            "  {name}: `okapifs monitor replace {name}` on a machine without a monitor. Its disk can issue certificates, so keep a thief off your network"
        )
    });
    let mut lines: Vec<String> = monitors.chain(servers).collect();
    if !lines.is_empty() {
        let heading =
            "Its machine still has these members. If it is stolen or gone, retire them too:";
        lines.insert(0, heading.to_owned());
    }
    lines
}

async fn list(admin: &Admin) -> anyhow::Result<()> {
    let terms = admin.terms().await?;
    let mut rows = vec![["CLIENT", "MAY"].map(str::to_owned).to_vec()];
    rows.extend(admin.clients().await?.into_iter().map(|client| {
        let may = match client.revoked {
            true => "nothing: revoked".to_owned(),
            false => policy::describe(&client.policy, terms.volumes.get(&client.name)),
        };
        vec![client.name, may]
    }));
    print::table(&rows);
    Ok(())
}

async fn set(arguments: &Set, admin: &Admin) -> anyhow::Result<()> {
    let known = admin.clients().await?;
    let name = meant(admin, &known, &arguments.name).await?;
    let Some(known) = known.into_iter().find(|client| client.name == name) else {
        bail!("there is no client {name}; `okapifs client list` shows all");
    };
    let policy = arguments.policy.change(known.policy)?;
    if let Some(path) = arguments.policy.volumes()? {
        admin.ask_trust(Request::SetVolumes { name: name.clone(), path }).await?;
    }
    admin.ask_trust(Request::SetClient { name, policy }).await?;
    Ok(())
}

/// Resolves the name of a client or of its machine to the client's name.
async fn meant(admin: &Admin, known: &[ClientEntry], name: &str) -> anyhow::Result<String> {
    let names: Vec<String> = known.iter().map(|client| client.name.clone()).collect();
    let meant = machines::client(&admin.status().await?, &names, name)?;
    if meant != name {
        print::note(format_args!("{name} mounts as client {meant}"));
    }
    Ok(meant)
}
