//! `okapifs mount`: mounts the cluster's filesystem.

use std::path::PathBuf;

use okapifs_agent::daemon::Daemon;
use okapifs_mount::daemon;
use okapifs_mount::options::{Options, Source};
use okapifs_mount::request::{Launch, Request};
use okapifs_text::print;

/// The exit status that mount(8) expects from a failed mount.
pub(super) const EXIT_FAILURE: u8 = 32;

/// Mount the filesystem on a directory.
///
/// The process moves to the background once the mount is ready. Unmount it with `umount DIRECTORY`.
///
/// Options (-o): config=DIR (the client configuration; otherwise --cluster, OKAPIFS_CLUSTER or
/// /etc/okapifs), ro, bg (keep trying in the background if the cluster is unreachable), noexec,
/// noatime, nonempty, allow_suid and allow_dev (honour setuid programs and devices, which root on
/// any client can create), sync_on_close (closing a file waits until it is durable),
/// dirsync (changes of names and attributes wait until they are durable), sync (writes do too),
/// fsync_dir=names (an fsync of a directory does not wait for the data of files),
/// inode32 (for 32-bit programs), idmap (allow idmapped mounts, for containers),
/// nowalguard (unsafe: open SQLite databases in WAL mode that another mount is using),
/// snapshot=NAME (mount that snapshot read-only), snapdir=NAME or
/// snapdir=off (rename or hide .snapshot), memory=SIZE (for buffers and caches), log=FILE,
/// run_dir=DIR. Options in fstab that are meant for other programs (_netdev, nofail, x-…) are
/// accepted.
///
/// SIGUSR2 upgrades the mount to the currently installed okapifs. Programs keep their open files
/// and locks, and also keep them if the mount's process crashes.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// HOST[:PORT][,HOST…]:/[SUBDIR]: the monitors, and the directory of the filesystem to mount.
    source: String,

    /// An empty directory to mount on.
    mountpoint: PathBuf,

    /// Stay in the foreground.
    #[arg(short, long)]
    foreground: bool,

    /// Mount options, separated by commas.
    #[arg(short, value_name = "OPTIONS")]
    options: Vec<String>,

    /// Ignore unknown mount options.
    #[arg(short, long)]
    sloppy: bool,

    #[command(flatten)]
    daemon: Daemon,

    /// Report success or the reason for failure in one line on standard output.
    #[arg(long, hide = true)]
    announce: bool,

    /// Take over from the okapifs process that serves this mountpoint.
    #[arg(long, hide = true)]
    replace: bool,

    /// Mount only if the previous mount's process has died and its mountpoint has not been
    /// unmounted.
    #[arg(long, hide = true)]
    revive: bool,

    /// Continue on the connection of a process that has died. Its keeper passes this flag.
    #[arg(long, hide = true)]
    restart: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let launch = match arguments {
        Arguments { foreground: false, .. } => Launch::Detach,
        Arguments { replace: true, .. } => Launch::Successor,
        Arguments { revive: true, .. } => Launch::Revival,
        Arguments { restart: true, .. } => Launch::Restart,
        Arguments { announce: true, .. } => Launch::Background,
        _ => Launch::Foreground,
    };
    let options = Options::parse(&arguments.options, arguments.sloppy)?;
    for warning in options.warnings() {
        print::note(format_args!("warning: {warning}"));
    }
    daemon::run(&Request {
        options,
        source: Source::parse(&arguments.source)?,
        option_lists: &arguments.options,
        sloppy: arguments.sloppy,
        mountpoint: &arguments.mountpoint,
        cluster,
        launch,
        daemon: &arguments.daemon,
    })
}
