//! The command line. Start reading at `md5sum`, a short command.
//!
//! Each command has a file with its name, and the doc comment of its arguments is its help and its
//! manual page. Options that several commands share are in `options`. A command parses its
//! arguments, calls the layers below, and prints the result. Every error ends here as one
//! sentence that says what to do. The exit status is then 32 where mount(8) expects that, 2 for
//! invalid arguments, and 1 otherwise.

mod agent;
mod bench;
mod check;
mod client;
mod config;
mod csi;
mod defaults;
mod diff;
mod down;
mod du;
mod events;
mod gui;
mod help;
mod history;
mod init;
mod janitor;
mod join;
mod key;
mod lend;
mod lent_server;
mod machine;
mod man;
#[cfg(test)]
mod manual_tests;
mod md5sum;
mod metrics;
mod mirror;
mod monitor;
mod mount;
mod mount_guard;
mod notify;
mod options;
mod parked;
mod plugin;
mod quota;
mod recover;
mod rescue;
mod restore;
mod safe_to_stop;
mod server;
mod setup;
mod shard;
mod simulate_loss;
mod snapshot;
mod status;
mod suspend;
mod sync;
mod token;
mod top;
mod umount;
mod up;
mod upgrade;
mod volume;
mod volume_delete;
mod watch;
mod r#where;
mod who;
mod why;

use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use okapifs_runtime::system::log_writer::{LogWriter, Stderr};
use okapifs_text::print;

/// A distributed filesystem with erasure coding and automatic snapshots, for 3 to 100 machines.
#[derive(Parser, Debug)]
#[command(name = "okapifs", version, propagate_version = true)]
struct Arguments {
    /// The cluster to use: the directory given to `okapifs up`, a client configuration directory,
    /// or the monitors as HOST[:PORT],… (with the credentials in /etc/okapifs).
    #[arg(long, global = true, env = "OKAPIFS_CLUSTER", value_name = "WHERE")]
    cluster: Option<String>,

    /// Log more details; give it twice to log everything. OKAPIFS_LOG allows finer control.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,

    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Up(up::Arguments),
    Down(down::Arguments),
    Status(status::Arguments),
    Gui(gui::Arguments),
    Restore(restore::Arguments),
    History(history::Arguments),
    Diff(diff::Arguments),
    Du(du::Arguments),
    Mirror(mirror::Arguments),
    Events(events::Arguments),
    Top(top::Arguments),
    Who(who::Arguments),
    Watch(watch::Arguments),
    Metrics(metrics::Arguments),
    Notify(notify::Arguments),
    Where(r#where::Arguments),
    Why(why::Arguments),
    SafeToStop(safe_to_stop::Arguments),
    SimulateLoss(simulate_loss::Arguments),
    Check(check::Arguments),
    Sync(sync::Arguments),
    Parked(parked::Arguments),
    Md5sum(md5sum::Arguments),
    Bench(bench::Arguments),
    Setup(setup::Arguments),
    Upgrade(upgrade::Arguments),
    Init(init::Arguments),
    Join(join::Arguments),
    Lend(lend::Arguments),
    #[command(subcommand)]
    Token(token::Command),
    #[command(subcommand)]
    Client(client::Command),
    #[command(subcommand)]
    Volume(volume::Command),
    Quota(quota::Arguments),
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    #[command(subcommand)]
    Key(key::Command),
    Config(config::Arguments),
    Agent(agent::Arguments),
    #[command(subcommand)]
    Machine(machine::Command),
    #[command(subcommand)]
    Monitor(monitor::Command),
    #[command(subcommand)]
    Server(server::Command),
    Mount(mount::Arguments),
    Umount(umount::Arguments),
    Suspend(suspend::Arguments),
    Plugin(plugin::Arguments),
    #[command(subcommand)]
    Csi(csi::Command),
    #[command(hide = true)]
    LentServer(lent_server::Arguments),
    #[command(hide = true)]
    MountGuard(mount_guard::Arguments),
    /// Make sync(2) wait until a mount has saved its changes. Mounts start this command.
    #[command(hide = true)]
    MountSentinel,
    #[command(hide = true)]
    Janitor(janitor::Arguments),
    Shard(shard::Arguments),
    Recover(recover::Arguments),
    Rescue(rescue::Arguments),
    Man(man::Arguments),
}

impl Command {
    /// Returns true for a long-running process, whose log is needed to diagnose problems.
    fn is_daemon(&self) -> bool {
        match self {
            Self::Monitor(command) => command.is_daemon(),
            Self::Server(command) => command.is_daemon(),
            Self::Mount(_)
            | Self::MountGuard(_)
            | Self::MountSentinel
            | Self::Agent(_)
            | Self::Plugin(_)
            | Self::Csi(_)
            | Self::Janitor(_)
            | Self::LentServer(_) => true,
            _ => false,
        }
    }
}

/// Parses the arguments, runs the command, and reports any error.
pub fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    okapifs_runtime::system::name_service::avoid_modules_if_static();
    let matches = help::grouped(Arguments::command()).get_matches();
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if arguments.command.is_daemon()
        || matches!(arguments.command, Command::Up(_) | Command::Gui(_))
    {
        okapifs_runtime::system::panics::make_fatal();
    }
    let failure = match arguments.command {
        Command::Mount(_) | Command::Umount(_) => mount::EXIT_FAILURE,
        Command::SafeToStop(_) => safe_to_stop::EXIT_UNKNOWN,
        _ => 1,
    };
    match start_log(&arguments).and_then(|()| run(arguments)) {
        Ok(code) => code,
        Err(error) => {
            print::error(&error);
            ExitCode::from(failure)
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let cluster = arguments.cluster.as_deref();
    let done = match arguments.command {
        Command::Up(arguments) => up::run(&arguments),
        Command::Down(arguments) => down::run(&arguments, cluster),
        Command::Status(arguments) => return status::run(&arguments, cluster),
        Command::Gui(arguments) => gui::run(&arguments, cluster),
        Command::Events(arguments) => events::run(&arguments, cluster),
        Command::Top(arguments) => top::run(&arguments, cluster),
        Command::Who(arguments) => who::run(&arguments, cluster),
        Command::Watch(arguments) => watch::run(&arguments),
        Command::Metrics(arguments) => metrics::run(&arguments, cluster),
        Command::Notify(arguments) => notify::run(&arguments, cluster),
        Command::Where(arguments) => r#where::run(&arguments, cluster),
        Command::Why(arguments) => why::run(&arguments, cluster),
        Command::SafeToStop(arguments) => return safe_to_stop::run(&arguments, cluster),
        Command::SimulateLoss(arguments) => return simulate_loss::run(&arguments, cluster),
        Command::Check(arguments) => return check::run(&arguments, cluster),
        Command::Parked(arguments) => parked::run(arguments, cluster),
        Command::Sync(arguments) => sync::run(&arguments),
        Command::Md5sum(arguments) => return md5sum::run(&arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Setup(arguments) => setup::run(&arguments),
        Command::Upgrade(arguments) => upgrade::run(&arguments),
        Command::Init(arguments) => init::run(&arguments),
        Command::Join(arguments) => join::run(&arguments),
        Command::Lend(arguments) => lend::run(&arguments, cluster),
        Command::LentServer(arguments) => lent_server::run(&arguments),
        Command::Suspend(arguments) => suspend::run(&arguments),
        Command::Plugin(arguments) => plugin::run(&arguments, cluster),
        Command::Csi(command) => csi::run(&command),
        Command::Token(command) => token::run(&command, cluster),
        Command::Client(command) => client::run(&command, cluster),
        Command::Volume(command) => volume::run(&command, cluster),
        Command::Quota(arguments) => quota::run(&arguments, cluster),
        Command::History(arguments) => history::run(&arguments),
        Command::Diff(arguments) => diff::run(&arguments, cluster),
        Command::Du(arguments) => du::run(&arguments),
        Command::Mirror(arguments) => mirror::run(&arguments, cluster),
        Command::Restore(arguments) => restore::run(&arguments, cluster),
        Command::Key(command) => key::run(&command, cluster),
        Command::Snapshot(command) => snapshot::run(&command, cluster),
        Command::Config(arguments) => config::run(&arguments, cluster),
        Command::Agent(arguments) => agent::run(&arguments),
        Command::Monitor(command) => monitor::run(&command, cluster),
        Command::Server(command) => server::run(&command, cluster),
        Command::Mount(arguments) => mount::run(&arguments, cluster),
        Command::Umount(arguments) => umount::run(&arguments),
        Command::MountSentinel => okapifs_mount::sentinel::run_helper(),
        Command::MountGuard(arguments) => mount_guard::run(arguments),
        Command::Janitor(arguments) => janitor::run(&arguments),
        Command::Shard(arguments) => return shard::run(&arguments),
        Command::Recover(arguments) => recover::run(&arguments, cluster),
        Command::Machine(command) => machine::run(&command, cluster),
        Command::Rescue(arguments) => return rescue::run(&arguments),
        Command::Man(arguments) => man::run(&arguments),
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Starts logging to standard error, which `okapifs up` and a background mount redirect to a file.
fn start_log(arguments: &Arguments) -> anyhow::Result<()> {
    let quiet = if arguments.command.is_daemon() { "info" } else { "warn" };
    let level = match arguments.verbose {
        0 => quiet,
        1 => "debug",
        _ => "trace",
    };
    // The feature `kubernetes` makes openraft log too, with a line for each heartbeat.
    let filter = env_logger::Env::new()
        .filter_or("OKAPIFS_LOG", format!("{level},openraft=off,tracing::span=off"));
    let mut builder = env_logger::Builder::from_env(filter);
    // The CSI driver can enter its node's namespaces only while it has a single thread.
    if arguments.command.is_daemon() && !matches!(arguments.command, Command::Csi(_)) {
        let writer = LogWriter::start(Stderr).context("no thread for the log")?;
        builder.target(env_logger::Target::Pipe(Box::new(writer)));
    }
    builder.format_target(false).init();
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_arguments_make_sense() {
        super::Arguments::command().debug_assert();
    }

    #[test]
    fn every_command_explains_itself() {
        for command in super::Arguments::command().get_subcommands() {
            assert!(command.get_about().is_some(), "{}", command.get_name());
        }
    }
}
