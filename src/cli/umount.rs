//! `okapifs umount`: implements `umount` for this filesystem. mount-helpers/umount.okapifs calls
//! it.
//!
//! The command unmounts first and then waits until the written data is durable. With that order, a
//! busy mount is reported immediately, and the mountpoint is free for the next mount straight away.
//! The command avoids sending requests to the filesystem, which would not reply while the cluster
//! is unreachable.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use okapifs_fuse as fuse;
use okapifs_mount::flush_status::{FlushWaiter, Occasion, is_loss};
use okapifs_runtime::system::mount_sync::sync_mount;
use okapifs_text::print;

/// How long to wait for a sync before the unmount.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);

/// Unmount and wait until all written data is stored in the cluster.
///
/// If the cluster stays unreachable for a while, the unsaved data is kept on this machine and the
/// command reports that. It fails if the data cannot be kept either.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A mountpoint.
    mountpoint: PathBuf,

    /// Unmount even if the mount is in use. Programs that use it get errors.
    #[arg(short, long)]
    force: bool,

    /// Detach the mount now. Programs that use it keep their open files.
    #[arg(short, long)]
    lazy: bool,

    /// Unmount in this mount namespace.
    #[arg(short = 'N', long, value_name = "FILE")]
    namespace: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let Arguments { mountpoint, force, lazy, namespace } = arguments;
    if let Some(namespace) = namespace {
        enter(namespace).with_context(|| format!("{} cannot be entered", namespace.display()))?;
    }
    let mountpoint = &fuse::resolve(mountpoint)?;
    let at = mountpoint.display();
    let device =
        fuse::device_at(mountpoint).with_context(|| format!("{at} cannot be unmounted"))?;
    // Connect before unmounting, because the daemon may exit right afterwards.
    let process = FlushWaiter::find(&device)
        .inspect_err(|error| log::info!("the process of {at} does not answer: {error}"))
        .ok();
    // A daemon that was killed reports nothing.
    if process.is_none() && fuse::is_seen(mountpoint)? {
        sync(mountpoint)?;
    }
    let to_abort = force.then(|| FlushWaiter::find(&device).ok()).flatten();
    let prepared = to_abort.map(|process| process.until_safe(Occasion::Abort));
    // Alone, MNT_FORCE aborts the connection of a mount that is in use, and then gives EBUSY.
    match fuse::unmount(mountpoint, *force, *lazy || *force) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => bail!("{at} is not mounted"),
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => bail!(
            "{at} is in use: stop the programs that `fuser -vm {at}` names, or unmount it with `umount -l`, which takes \
             effect when they have exited"
        ),
        unmounted => unmounted.with_context(|| format!("{at} cannot be unmounted"))?,
    }
    let flushed = process.map(|process| process.until_safe(Occasion::Unmount));
    let (losses, others): (Vec<_>, _) =
        [flushed, prepared].into_iter().filter_map(|it| it?.err()).partition(is_loss);
    for error in others {
        print::note(format_args!("umount: {at} is unmounted, but {error:#}"));
    }
    match losses.first() {
        Some(loss) => bail!("{at} is unmounted, but {loss:#}"),
        None => Ok(()),
    }
}

/// Flushes the mount's buffered writes to the cluster, and warns if that fails or times out.
fn sync(mountpoint: &Path) -> anyhow::Result<()> {
    let (sender, done) = mpsc::channel();
    let path = mountpoint.to_owned();
    // Use a separate thread, because the kernel may block the call for as long as this process
    // lives.
    let syncing = move || sender.send(File::open(path).and_then(|dir| sync_mount(&dir)));
    thread::Builder::new().spawn(syncing).context("cannot start a thread to sync it")?;
    if !matches!(done.recv_timeout(SYNC_TIMEOUT), Ok(Ok(()))) {
        print::note(format_args!(
            "umount: the latest writes to {} may not be safe",
            mountpoint.display()
        ));
    }
    Ok(())
}

/// Moves this process, which must be single-threaded, into another mount namespace.
fn enter(namespace: &Path) -> std::io::Result<()> {
    let namespace = File::open(namespace)?;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
}
