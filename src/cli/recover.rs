//! `okapifs recover`: brings a cluster back in place after most of its monitors are lost.

use std::path::PathBuf;

use anyhow::ensure;

use super::options::consent;
use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::reachability::refuse_loopback;
use okapifs_node::listen_checks::{self, IfUnavailable};
use okapifs_node::recover::{Decision, Recovery};
use okapifs_protocol::wire::admin::listed;
use okapifs_runtime::system::raise_descriptor_limit;
use okapifs_text::{print, when};
use okapifs_tools::admin::{block_on, tables};
use okapifs_tools::recover::{Census, Place, Plan, SilentMachine};

/// Bring the cluster back after most or all of its monitors are lost.
///
/// The command finds the newest state in the surviving monitors and in the servers' metadata
/// backups, retires the old monitors, and starts one new monitor on this machine. Files, snapshots,
/// volumes and settings stay where they are. About the last ten seconds of changes may be lost.
///
/// Start all machines that still work, and run the command as root on one of them: on one whose
/// monitor has survived, if there is one. It shows what it found, and asks before it changes
/// anything. You can interrupt and repeat it.
///
/// If this machine was reinstalled and only its data disks are left, give them with --disk. If the
/// other monitors still work, use `okapifs join HOST TOKEN --disk DIR` instead.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory [default: the directory given by --cluster, otherwise
    /// /var/lib/okapifs].
    dir: Option<PathBuf>,

    /// A data disk with a server's directory, if the node's directory is lost. Repeat the option
    /// for each disk.
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,

    /// The saved `ca` directory of the cluster's first machine. Without it, and without a monitor
    /// on this machine, the command makes a new certificate authority, and every other machine
    /// has to join again.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,

    /// The address at which other machines reach this one, if its node's directory is lost
    /// [default: the address that the servers on the disks had, port 7001].
    #[arg(long, value_name = "HOST[:PORT]")]
    listen: Option<String>,

    /// Confirm that the monitor of this machine, which does not answer, is not running. Repeat the
    /// option for each silent machine.
    #[arg(long, value_name = "MACHINE")]
    silent: Vec<String>,

    /// Like --silent, and do not wait for the servers of this machine, or for this server. The
    /// recovered cluster is read-only until most servers have returned, or all but the lost ones.
    #[arg(long, value_name = "MACHINE|SERVER")]
    lost: Vec<String>,

    /// Recover this state instead of the newest. --dry-run lists all states.
    #[arg(long, value_name = "NAME")]
    from: Option<String>,

    /// Go ahead although servers have seen much later changes than the recovered state has.
    #[arg(long)]
    accept_older: bool,

    /// Only show what was found.
    #[arg(short = 'n', long)]
    dry_run: bool,

    /// Do not ask for confirmation. Each silent machine still has to be named.
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    if let Err(error) = raise_descriptor_limit() {
        log::warn!("cannot raise the limit on open files: {error}");
    }
    let dir = match (&arguments.dir, cluster) {
        (None, None) if !arguments.disks.is_empty() => PathBuf::from(find::NODE_DIR),
        (dir, _) => find::node_dir(dir.as_deref(), cluster)?,
    };
    let listen = arguments.listen.as_deref();
    let listen = listen.map(|text| listen_checks::node(text, IfUnavailable::Refuse)).transpose()?;
    if let Some(Err(error)) = listen.as_ref().map(|it| refuse_loopback(&it.monitor())) {
        print::note(format_args!("warning: {error:#}"));
    }
    block_on(async {
        print::note("looking for monitors and metadata backups …");
        let dir = NodeDir::new(&dir)?;
        let recovery =
            Recovery::open(dir.clone(), &arguments.disks, arguments.ca.as_deref(), listen).await?;
        let census = recovery.census().await?;
        show_sources(&census);
        let plan = recovery.plan(&census, arguments.from.as_deref())?;
        let has_new_authority = recovery.has_new_authority(&census)?;
        explain(&plan, recovery.makes_authority(), has_new_authority);
        if arguments.dry_run {
            print::line("nothing was changed");
            return Ok(());
        }
        let decision = decide(arguments, &plan)?;
        let (is_encrypted, has_absent) =
            (plan.is_key_saved.is_some(), plan.absent.values().any(|one| one.server.is_some()));

        // Monitors may have returned while the command waited for an answer.
        let census = if arguments.yes { census } else { recovery.census().await? };
        print::note("retiring the old monitors, and reading the state …");
        let status = print::Status::default();
        let progress = |done: u64, total: Option<u64>| match total {
            Some(total) => {
                status.show(format_args!("read {} of {}", print::bytes(done), print::bytes(total)));
            }
            None => status.show(format_args!("read {} MiB", done >> 20)),
        };
        let (name, address) = recovery.carry_out(census, &decision, &progress).await?;
        drop(status);
        print::line(format_args!("\nthe cluster goes on with {name} at {address}"));
        recovery.start().await;
        let ca = has_new_authority.then(|| dir.ca());
        for (number, step) in (1..).zip(next_steps(&address, has_absent, is_encrypted, ca)) {
            print::line(format_args!("  {number}. {step}"));
        }
        Ok(())
    })
}

fn show_sources(census: &Census) {
    census.problems.iter().for_each(print::note);
    let mut rows = vec![tables::row(["STATE", "KIND", "WHERE", "LAST CHANGE"])];
    rows.extend(census.sources.iter().map(|source| {
        let (kind, place) = match &source.place {
            Place::LocalMonitor(_) => ("monitor", "here"),
            Place::LocalBackup { .. } => ("backup", "here"),
            Place::RemoteBackup { address, .. } => ("backup", address.as_str()),
            Place::RemoteMonitor { address } => ("monitor", address.as_str()),
        };
        let time = source.time.map_or_else(|| "-".to_owned(), |time| when::printed(time.seconds));
        tables::row([&source.name, kind, place, &time])
    }));
    if rows.len() > 1 {
        print::table(&rows);
    }
}

/// Says what the recovery would do, and what it puts at risk.
fn explain(plan: &Plan<'_>, makes_authority: bool, has_new_authority: bool) {
    let name = &plan.source.name;
    print::line(match plan.source.time {
        Some(time) => format!(
            "\nThe backup on {name} will be recovered. Changes after {} are lost. Synced ones are among them, unless one monitor voted and the metadata had a second copy.",
            when::printed(time.seconds)
        ),
        None => format!(
            "\nThe state of {name} will be recovered. Changes that this monitor had not received are lost, even if they were synced. If it ran until the end, that is less than a second of them."
        ),
    });
    if !plan.ahead.is_empty() {
        print::line(format_args!(
            "This state is out of date: {} saw changes for at least half a minute after it.",
            listed(&plan.ahead)
        ));
    }
    if !plan.have_deleted.is_empty() {
        print::line(format_args!(
            "Some of its files may be unreadable: {} deleted shards after it.",
            listed(&plan.have_deleted)
        ));
    }
    if !plan.absent.is_empty() {
        let absent = plan.absent.iter().map(|(name, absent)| format!("{name} at {}", absent.host));
        print::line(format_args!("Not reached: {}.", listed(&Vec::from_iter(absent))));
    }
    if plan.lacks_fast_server {
        print::line(
            "The fast servers among them hold data that is not on the hard disks. Save their directories before you reinstall a machine, and bring them back with --disk.",
        );
    }
    if !plan.silent.is_empty() {
        print::line(format_args!(
            "Nothing was reached on {}. Make sure that no monitor runs there. If most of the old monitors still run but are cut off from here, the two halves diverge, and the old half may delete data that the new one needs.",
            listed(&Vec::from_iter(plan.silent.iter().map(labelled)))
        ));
    }
    if makes_authority {
        print::line(
            "The key of the certificate authority was not found, so only this machine's disks were read, and a new authority will be made. Every other machine then has to join again. If you saved the `ca` directory, give it with --ca instead.",
        );
    } else if has_new_authority {
        print::line(
            "An earlier run has made a new authority. Every other machine has to join again, unless it has done so since.",
        );
    }
    match plan.is_key_saved {
        Some(true) => {
            print::line("Encrypted volumes stay locked until you load the saved master key.");
        }
        Some(false) => print::line(
            "The master key was never saved, so encrypted volumes cannot be unlocked after the recovery.",
        ),
        None => {}
    }
}

fn labelled(SilentMachine { name, host }: &SilentMachine) -> String {
    if name == host { name.clone() } else { format!("{name} ({host})") }
}

/// Collects the operator's confirmations, from the options or from the terminal.
fn decide<'a>(arguments: &'a Arguments, plan: &Plan<'_>) -> anyhow::Result<Decision<'a>> {
    let Arguments { lost, accept_older, from, yes, .. } = arguments;
    ensure!(
        *accept_older || !plan.is_older(),
        "more than the last few seconds would be lost: start the machines that have a newer state, or add --accept-older"
    );
    for name in lost {
        ensure!(
            !plan.servers_called(name).is_empty()
                || plan.silent.iter().any(|machine| machine.is_called(name)),
            "--lost {name} names no silent machine and no absent server: use a name from above"
        );
    }
    let mut silent = [&arguments.silent[..], lost].concat();
    let unnamed = Vec::from_iter(
        plan.silent.iter().filter(|machine| !silent.iter().any(|name| machine.is_called(name))),
    );
    ensure!(
        unnamed.is_empty() || (!yes && consent::is_interactive()),
        "each silent machine has to be named: start it, or add {}. Use --lost instead for a machine whose disks will not return",
        Vec::from_iter(unnamed.iter().map(|machine| format!("--silent {}", machine.name)))
            .join(" ")
    );
    for machine in unnamed {
        let typed = consent::ask(&format!(
            "Type {} to confirm that no monitor runs on that machine:",
            machine.name
        ))?;
        ensure!(machine.is_called(&typed), "nothing was changed");
        silent.push(typed);
    }
    if !yes {
        consent::confirm("this would retire the old monitors for good")?;
    }
    Ok(Decision { from: from.as_deref(), accepts_older: *accept_older, silent, lost })
}

fn next_steps(
    monitor: &str,
    has_absent: bool,
    is_encrypted: bool,
    new_ca: Option<PathBuf>,
) -> Vec<String> {
    let join = format!(
        "make a new token here (okapifs token new --role node), and run `okapifs join {monitor} TOKEN` there"
    );
    let mut steps = Vec::new();
    if let Some(ca) = new_ca {
        if ca.exists() {
            steps.push(format!(
                "Move {} to a safe place: it is the new certificate authority.",
                ca.display()
            ));
        }
        steps.push(format!("For each other machine, {join}. If it was reinstalled, add --disk DIR for each data disk."));
    } else if has_absent {
        steps.push(format!("Start the other machines. For one that was reinstalled, {join}, with --disk DIR for each data disk."));
    }
    steps.push(
        "Look at `okapifs status`. If it asks for more monitors, run `okapifs monitor add` on the machines that it names."
            .to_owned(),
    );
    if is_encrypted {
        steps.push("Unlock any encrypted volumes with `okapifs key load FILE`. If that file is lost, give them up with `okapifs volume delete DIR`.".to_owned());
    }
    steps.push(
        "Restart the programs that had files open, mount again where necessary, and check your files: okapifs check --data"
            .to_owned(),
    );
    steps.push("If nothing is missing, free the space of what was lost: okapifs server allow-deleting --all".to_owned());
    steps
}
