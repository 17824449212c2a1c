//! The process that serves a mount: it connects, mounts, reports that it is ready, and unmounts.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::connect::{connect, is_out_of_reach};
use super::flush_status::FlushReporter;
use super::lender::Lender;
use super::request::{Launch, Request};
use super::successor::{self, Predecessor};
use super::{background, guard};
use crate::agent;
use crate::agent::daemon::{asked_to_end, serving_runtime};
use crate::agent::processes::leave_session;
use crate::client::Fs;
use crate::config::node_dir::mount_unit;
use crate::fuse;
use crate::text::print;

/// How long programs with open files may delay the daemon's exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the daemon, or is the daemon, as `request.launch` says.
pub(crate) fn run(request: &Request<'_>) -> anyhow::Result<()> {
    if request.launch == Launch::Detach {
        return detach(request);
    }
    let served = serve(request);
    if let (true, Err(error)) = (request.launch.announces(), &served) {
        print::line(format_args!("{error:#}"));
    }
    served
}

/// Starts the daemon in the background, after the checks that need no cluster.
fn detach(request: &Request<'_>) -> anyhow::Result<()> {
    let at = fuse::usable(request.mountpoint, request.wanted())?;
    request.find_cluster()?;
    if let Some(seconds) = fuse::request_limit() {
        print::note(format_args!(
            "this kernel aborts the whole mount if any program waits for {seconds} s, for example for a lock: run `sysctl fs.fuse.max_request_timeout=0` before mounting to prevent that"
        ));
    }
    let log_path = match &request.options.log {
        Some(path) => path.clone(),
        None => request.run_dir()?.join(format!("{}.log", mount_unit(&at).name)),
    };
    let log = File::options()
        .create(true)
        .append(true)
        .open(&log_path)
        .with_context(|| format!("log {} cannot be written", log_path.display()))?;
    let mut command = Command::new(std::env::current_exe().context("/proc is not mounted")?);
    command.args(request.arguments(&at)?).stderr(log);
    background::begin(&mut command).map_err(|error| match error.downcast_ref() {
        Some(background::NoStatus) => error.context(format!("see {}", log_path.display())),
        None => error,
    })
}

/// Mounts, and serves until the filesystem is unmounted.
fn serve(request: &Request<'_>) -> anyhow::Result<()> {
    let at = fuse::usable(request.mountpoint, request.wanted())?;
    let (cluster, others) = request.find_cluster()?;
    let (config_dir, run_dir) = (cluster.config_dir.clone(), request.run_dir()?);
    let runtime = serving_runtime()?;
    let _inside = runtime.enter();
    let _answering = request.is_supervised().then(|| agent::answer(&run_dir)).transpose()?;
    let this = Predecessor::this_process(request.arguments(&at)?, request.daemon.clone())?;
    // A guard, a predecessor and autofs each retry by themselves.
    let may_retry = || request.launch == Launch::Background && !fuse::is_automounted(&at);
    let fs = match runtime.block_on(connect(request, cluster, others, &at)) {
        Err(error) if is_out_of_reach(&error) && may_retry() => {
            if !request.options.bg {
                bail!("{error:#} (in /etc/fstab, the options _netdev,nofail,bg wait for it)");
            }
            return retry_in_background(&error, &request.mount_options(&at), &this);
        }
        connected => connected?,
    };
    if let Some(only) = fs.kept_to() {
        let monitors = request.source.monitors.join(",");
        let note = format!("this client may see only {only}: mount {monitors}:{only}");
        // A predecessor or guard of an older release expects a single line.
        match request.launch {
            Launch::Background => print::line(format_args!("{}{note}", background::NOTE)),
            _ => log::warn!("{note}"),
        }
    }
    let (unit, measured) = (at.to_string_lossy().into_owned(), Arc::clone(&fs));
    let _metrics = agent::metrics::serve(&run_dir, unit, move |page| {
        fuse::metrics::page(page, measured.unsaved());
    });
    let lender = Lender::start(&config_dir)?;
    let mut reporter = None;
    let served = mount(request, &at, &fs, runtime.handle()).and_then(|mounted| {
        reporter = FlushReporter::listen(mounted.device(), &fs, lender.clone());
        until_unmounted(request, &at, mounted, &this, runtime.handle())
    });
    runtime.block_on(async {
        reporter.iter().for_each(FlushReporter::begins);
        let trouble = fs.shutdown().await;
        // The lent server says goodbye before `umount` returns, because the network may go down
        // then. After a failed flush the cluster would not hear it.
        if trouble.is_none() {
            lender.release().await;
        }
        if let Some(reporter) = reporter {
            reporter.ends(trouble).await;
        }
    });
    if served.is_err() && request.launch == Launch::Foreground && !request.is_supervised() {
        // No process will mount it again.
        fuse::clear_dead(&at)?;
    }
    served?;
    this.leave()
}

/// Leaves the same state as a killed daemon: a mountpoint that fails every access, and a guard that
/// mounts again.
fn retry_in_background(
    why: &anyhow::Error,
    wanted: &fuse::MountOptions,
    this: &Predecessor,
) -> anyhow::Result<()> {
    let at = &wanted.mountpoint;
    guard::start(fuse::reserve(wanted)?, Some((at, this)))?;
    print::line(format_args!(
        "{}{why:#}. Retrying in the background; `umount {}` cancels",
        background::NOTE,
        at.display()
    ));
    print::line(background::READY);
    Ok(())
}

fn mount(
    request: &Request<'_>,
    at: &Path,
    fs: &Arc<Fs>,
    runtime: &Handle,
) -> anyhow::Result<Arc<fuse::Mount>> {
    let mut options = request.mount_options(at);
    // A mount that replaces another automatically keeps what `remount` has changed.
    if options.wanted.replace || options.wanted.revive || request.is_supervised() {
        let current = fuse::flags_at(at).context("cannot read /proc/self/mountinfo")?;
        options.flags = current.map_or(options.flags, |shown| options.flags.updated(shown));
    }
    Ok(Arc::new(fuse::Mount::new(fs.clone(), runtime.clone(), &options)?))
}

/// Serves the kernel's requests until the filesystem is unmounted or the daemon is asked to end.
fn until_unmounted(
    request: &Request<'_>,
    at: &Path,
    mounted: Arc<fuse::Mount>,
    this: &Predecessor,
    runtime: &Handle,
) -> anyhow::Result<()> {
    let connection = mounted.connection().context("its connection cannot be controlled")?;
    // An agent mounts again by itself, and a user sees a mount in the foreground exit.
    let is_alone = request.launch.announces() && !request.is_supervised();
    let guard = || guard::start(connection, is_alone.then_some((at, this)));
    let (ended, mut end) = oneshot::channel();
    let serving = mounted.clone();
    std::thread::Builder::new()
        .name("fuse".to_owned())
        .spawn(move || ended.send(serving.run()))
        .context("no thread for FUSE")?;
    runtime.block_on(async {
        // Before the announcement, because its reader may send the signal at once.
        let asked_to_give_way = successor::asks()?;
        let works =
            probe_mount(at).and_then(|()| guard()).and_then(|()| announce_ready(request, at));
        if works.is_ok() {
            let giving_way = this.give_way(asked_to_give_way, &mounted);
            tokio::pin!(giving_way);
            tokio::select! {
                ended = &mut end => {
                    // A successor may have unmounted it without having reported success yet.
                    // Returning now would kill that successor.
                    tokio::select! {
                        () = this.has_tried() => {}
                        () = &mut giving_way => {}
                    }
                    return ended?.context("the connection to the kernel broke");
                }
                asked = asked_to_end() => asked?,
                () = &mut giving_way => {}
            }
        }
        unmount(mounted, end).await?;
        works
    })
}

/// Unmounts on request. Programs with open files delay the exit only briefly.
async fn unmount(
    mounted: Arc<fuse::Mount>,
    end: oneshot::Receiver<std::io::Result<()>>,
) -> anyhow::Result<()> {
    log::info!("asked to end: unmounting");
    // The kernel may send requests before the unmount completes, so no runtime thread may block on
    // it.
    let unmounted = tokio::task::spawn_blocking(move || mounted.unmount()).await?;
    if unmounted.context("it cannot be unmounted")? == fuse::Unmounted::WhenClosed {
        log::warn!("programs still have files open on it; they get an error from now on");
    }
    match tokio::time::timeout(CLOSE_TIMEOUT, end).await {
        Ok(ended) => ended?.context("the connection to the kernel broke"),
        Err(_) => Ok(()),
    }
}

/// Asks the mount for its root and its free space, as any program would. `umount` asks the same,
/// and gets these cached answers if the cluster is unreachable by then.
fn probe_mount(at: &Path) -> anyhow::Result<()> {
    let room = || rustix::fs::statfs(at).map(drop).map_err(std::io::Error::from);
    let answered = match fs::metadata(at).and_then(|_| room()) {
        // This also counts as an answer: the client is restricted to a subtree.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
        answered => answered,
    };
    answered.with_context(|| format!("{} was mounted and does not answer", at.display()))
}

fn announce_ready(request: &Request<'_>, at: &Path) -> anyhow::Result<()> {
    log::info!("{} is mounted", at.display());
    request.daemon.write_run_file(at.display())?;
    if request.launch.announces() {
        leave_session();
        print::line(background::READY);
    }
    Ok(())
}
