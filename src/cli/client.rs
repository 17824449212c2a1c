//! `okapifs client`: lists and revokes clients, and changes their permissions.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::bail;
use serde_json::{Value, json};

use super::options::consent::Consent;
use super::options::policy;
use okapifs_config::find;
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::machines::{ID_PREFIX, Machine};
use okapifs_protocol::wire::trust::Request;
use okapifs_text::print;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::machines;
use okapifs_tools::admin::volumes::Volume;
use okapifs_tools::admin::{self, Admin};

/// Manage clients and their permissions.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// List all clients that have joined, with their permissions.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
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
    admin::run(&cluster, async |admin| match command {
        Command::List { json } => list(admin, *json).await,
        Command::Set(arguments) => set(arguments, admin).await,
        Command::Revoke { name, consent } => revoke(admin, name, *consent).await,
    })
}

async fn revoke(admin: &Admin, typed: &str, consent: Consent) -> anyhow::Result<()> {
    let (known, fleet) = (admin.clients().await?, Fleet::settled(admin).await?);
    let chosen = machines::client_to_revoke(&fleet, typed)?;
    let (name, mounts) = (chosen.get().id, chosen.get().mounts.iter());
    let mounts: Vec<String> =
        mounts.map(|one| format!("{}:{}", one.host, one.mountpoint)).collect();
    let what = match mounts.as_slice() {
        [] => format!("client {name}"),
        _ => format!("client {name}, which mounts {}", listed(&mounts)),
    };
    consent.obtain(&format!("revoke {what}"), &chosen)?;
    let policy = known
        .into_iter()
        .find(|client| client.name == name)
        .map(|client| client.policy)
        .unwrap_or_default();
    // Query this first, because the client may be revoking itself.
    let volumes = Volume::all(admin).await?;
    admin.ask_trust(Request::RevokeClient { name: name.to_owned() }).await?;
    print::line(format_args!("revoked {what}"));
    left_behind(chosen.get()).iter().for_each(print::line);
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
fn left_behind(machine: &Machine<'_>) -> Option<String> {
    let monitors = machine.monitors.iter().map(|one| &*one.name);
    let members = Vec::from_iter(monitors.chain(machine.disks().map(|one| &*one.name)));
    (!members.is_empty()).then(|| {
        format!(
            "Its machine still has {}. If it is gone, run `okapifs machine remove {ID_PREFIX}{}`, and add --stolen if it was stolen",
            listed(&members),
            machine.id
        )
    })
}

async fn list(admin: &Admin, json: bool) -> anyhow::Result<()> {
    let (clients, terms) = (admin.clients().await?, admin.terms().await?);
    if json {
        return print::json(Value::from_iter(clients.iter().map(|client| {
            let permissions = policy::json(&client.policy, terms.volumes.get(&client.name));
            let permissions = (!client.revoked).then_some(permissions);
            json!({ "name": client.name, "revoked": client.revoked, "permissions": permissions })
        })));
    }
    let mut rows = vec![["CLIENT", "MAY"].map(str::to_owned).to_vec()];
    rows.extend(clients.into_iter().map(|client| {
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
    let name = machines::client(&Fleet::of(admin).await?, &arguments.name)?.to_owned();
    if name != arguments.name.trim_start_matches(ID_PREFIX) {
        print::note(format_args!("{} mounts as client {name}", arguments.name));
    }
    let Some(known) = known.into_iter().find(|client| client.name == name) else {
        bail!("there is no client {name}; `okapifs client list` shows all");
    };
    let policy = arguments.policy.change(known.policy.clone())?;
    if let Some(path) = arguments.policy.volumes()? {
        admin.ask_trust(Request::SetVolumes { name: name.clone(), path }).await?;
    }
    if arguments.policy.sets_subtree() {
        policy::warn_of_missing_subtree(admin, &policy).await?;
        if policy.subtree == known.policy.subtree {
            admin.ask_trust(Request::ResolveSubtree { name: name.clone() }).await?;
        }
    }
    // This comes last, because it may take away the caller's own permission to administer.
    admin.ask_trust(Request::SetClient { name, policy }).await?;
    Ok(())
}
