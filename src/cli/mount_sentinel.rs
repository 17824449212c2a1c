//! `okapifs mount-sentinel`: runs the helper that answers a mount's sentinel.

/// Make sync(2) wait until a mount has saved its changes.
///
/// Mounts start this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The mount's device number.
    #[arg(long, value_name = "MAJOR:MINOR")]
    device: String,
}

pub(super) fn run(arguments: Arguments) -> anyhow::Result<()> {
    okapifs_mount::sentinel::run_helper(arguments.device)
}
