//! `okapifs mount`: mounts the cluster's filesystem and runs its FUSE daemon.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::sync::oneshot;

use crate::agent;
use crate::agent::daemon::{asked_to_end, serving_runtime};
use crate::agent::metrics::tell;
use crate::agent::processes::{Running, leave_session};
use crate::client::{self, ConnectError, Fs};
use crate::config::find::{self, Cluster, default_run_dir};
use crate::config::node_dir::{make_dir, mount_unit};
use crate::config::{ClientFile, ConfigFile, edit};
use crate::env::system::monitors::MonitorLinks;
use crate::env::system::run_socket::Responder;
use crate::fuse;
use crate::mount::background;
use crate::mount::flush_status::FlushReporter;
use crate::mount::guard;
use crate::mount::lender::Lender;
use crate::mount::options::{Options, Source};
use crate::mount::successor::{self, Predecessor};
use crate::text::print;
use crate::types::Incarnation;
use crate::wire::metadata::Refusal;

/// What mount(8) expects of a mount that failed.
pub(super) const EXIT_FAILURE: u8 = 32;
/// How long a cluster may take to answer while a mount begins.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long only the monitors named in the source are tried.
const HEAD_START: Duration = Duration::from_secs(1);
/// How often it is tried again when it may take for ever.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long programs that still use a mount may go on with it when it is to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
#[error(
    "no monitor at {0} could serve the mount within {seconds} s: check that one runs there, and that a majority of the monitors is up",
    seconds = CONNECT_TIMEOUT.as_secs()
)]
struct NoService(String);

/// Mount the filesystem on a directory.
///
/// The process moves to the background once the mount is ready. Unmount it with `umount DIRECTORY`.
///
/// Options (-o): config=DIR (the client configuration; otherwise --cluster, OKAPIFS_CLUSTER or
/// /etc/okapifs), ro, bg (keep trying in the background if the cluster is unreachable), nosuid,
/// nodev, noexec, noatime, nonempty, sync_on_close (closing a file waits until it is durable),
/// inode32 (for 32-bit programs), snapshot=NAME (mount that snapshot read-only), snapdir=NAME or
/// snapdir=off (rename or hide .snapshot), log=FILE, run_dir=DIR. Options in fstab that are meant
/// for other programs (_netdev, nofail, x-…) are accepted.
///
/// SIGUSR2 upgrades the mount to the currently installed okapifs. The old process keeps serving
/// open files until they are closed.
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

    /// Write {pid, started, address, start} to this file once the mount is ready.
    #[arg(long, hide = true, value_name = "FILE")]
    pub(super) ready: Option<PathBuf>,

    /// Run under an agent, with this start number. The mount waits for the monitors indefinitely,
    /// and answers the agent's liveness checks in the run directory.
    #[arg(long, hide = true, value_name = "N")]
    pub(super) start: Option<u64>,

    /// Report success or the reason for failure in one line on standard output.
    #[arg(long, hide = true)]
    announce: bool,

    /// Take over from the okapifs process that serves this mountpoint.
    #[arg(long, hide = true)]
    pub(super) replace: bool,

    /// Mount only if the previous mount's process has died and its mountpoint has not been
    /// unmounted.
    #[arg(long, hide = true)]
    revive: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let options = Options::parse(&arguments.options, arguments.sloppy)?;
    let source = Source::parse(&arguments.source)?;
    if arguments.foreground {
        let result = serve(arguments, &options, source, cluster);
        if let (true, Err(error)) = (arguments.announce, &result) {
            print::line(format_args!("{error:#}"));
        }
        return result;
    }
    // What can be said at once is said at once.
    let at = fuse::usable(&arguments.mountpoint, wanted(arguments, &options))?;
    credentials(&options, &source, cluster)?;
    if let Some(seconds) = fuse::request_limit() {
        print::note(format_args!(
            "this kernel aborts the whole mount if any program waits for {seconds} s, for example for a lock: run `sysctl fs.fuse.max_request_timeout=0` before mounting to prevent that"
        ));
    }
    go_to_background(arguments, &options, &at, cluster)
}

fn wanted(arguments: &Arguments, options: &Options) -> fuse::Wanted {
    let Arguments { replace, revive, .. } = *arguments;
    fuse::Wanted { nonempty: options.nonempty, replace, revive }
}

/// The client configuration, with the monitors of the source. Apart, the others that it has.
fn credentials(
    options: &Options,
    source: &Source,
    chosen: Option<&str>,
) -> anyhow::Result<(Cluster, Vec<String>)> {
    let mut configured = match &options.config {
        Some(dir) if dir.is_dir() => find::configured(&find::config_dir(dir)?)?,
        Some(dir) => bail!("there is no configuration directory {}", dir.display()),
        None => find::cluster(chosen)?,
    };
    let mut others = std::mem::replace(&mut configured.monitors, source.monitors.clone());
    others.retain(|monitor| !source.monitors.contains(monitor));
    Ok((configured, others))
}

fn go_to_background(
    arguments: &Arguments,
    options: &Options,
    at: &Path,
    cluster: Option<&str>,
) -> anyhow::Result<()> {
    let log_path = log_path(options, at)?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(&log_path)
        .with_context(|| format!("log {} cannot be written", log_path.display()))?;
    let mut command = Command::new(std::env::current_exe().context("/proc is not mounted")?);
    command.args(arguments_in_background(arguments, at, cluster)?).stderr(log);
    background::begin(&mut command).map_err(|error| match error.downcast_ref() {
        Some(background::NoStatus) => error.context(format!("see {}", log_path.display())),
        None => error,
    })
}

pub(super) fn arguments_in_background(
    arguments: &Arguments,
    at: &Path,
    cluster: Option<&str>,
) -> anyhow::Result<Vec<OsString>> {
    let mut all: Vec<OsString> = vec!["mount".into(), "--foreground".into(), "--announce".into()];
    if let Some(cluster) = cluster {
        all.extend(["--cluster".into(), cluster.into()]);
    }
    if let Some(ready) = &arguments.ready {
        all.extend(["--ready".into(), std::path::absolute(ready)?.into()]);
    }
    if let Some(start) = arguments.start {
        all.extend(["--start".into(), start.to_string().into()]);
    }
    if arguments.sloppy {
        all.push("--sloppy".into());
    }
    for list in &arguments.options {
        all.extend(["-o".into(), list.into()]);
    }
    all.extend(["--".into(), arguments.source.clone().into(), at.into()]);
    Ok(all)
}

fn run_dir(options: &Options) -> anyhow::Result<PathBuf> {
    let dir = options.run_dir.clone().unwrap_or_else(default_run_dir);
    make_dir(&dir, 0o755)?;
    Ok(dir)
}

fn log_path(options: &Options, at: &Path) -> anyhow::Result<PathBuf> {
    match &options.log {
        Some(path) => Ok(path.clone()),
        None => Ok(run_dir(options)?.join(format!("{}.log", mount_unit(at).name))),
    }
}

/// Mounts, and serves until it is unmounted.
fn serve(
    arguments: &Arguments,
    options: &Options,
    source: Source,
    chosen: Option<&str>,
) -> anyhow::Result<()> {
    let at = fuse::usable(&arguments.mountpoint, wanted(arguments, options))?;
    let cluster = credentials(options, &source, chosen)?;
    let config_dir = cluster.0.config_dir.clone();
    let runtime = serving_runtime()?;
    let _answering = match arguments.start {
        Some(_) => Some(answer_agent(options, runtime.handle())?),
        None => None,
    };
    let this = Predecessor::this_process(
        arguments_in_background(arguments, &at, chosen)?,
        arguments.ready.clone(),
        arguments.start.is_some(),
    )?;
    let fs = match runtime.block_on(connect(arguments, options, &source, cluster, &at)) {
        Err(error) if is_out_of_reach(&error) && may_retry_in_background(arguments, &at) => {
            if !options.bg {
                bail!("{error:#} (in /etc/fstab, the options _netdev,nofail,bg wait for it)");
            }
            return retry_in_background(
                &error,
                &mount_options(arguments, options, source, &at),
                &this,
            );
        }
        connected => connected?,
    };
    if let Some(only) = fs.kept_to() {
        let monitors = source.monitors.join(",");
        let note = format!("this client may see only {only}: mount {monitors}:{only}");
        // Older programs, whose place this one takes, expect one line.
        match arguments.announce && !arguments.replace && !arguments.revive {
            true => print::line(format_args!("{}{note}", background::NOTE)),
            false => log::warn!("{note}"),
        }
    }
    let _telling = {
        let (_inside, fs) = (runtime.enter(), Arc::clone(&fs));
        let unit = at.to_string_lossy().into_owned();
        tell(Some(&run_dir(options)?), unit, move |page| fuse::metrics::page(page, fs.unsaved()))
    };
    let lender = Lender::start(&config_dir)?;
    let mut reporter = None;
    let served = mount(
        runtime.handle(),
        arguments,
        options,
        source,
        &at,
        &fs,
        (&this, &lender, &mut reporter),
    );
    runtime.block_on(async {
        reporter.iter().for_each(FlushReporter::begins);
        let trouble = fs.shutdown().await;
        // Before `umount` returns, for the network may go down then. (Who has trouble would not be heard.)
        if trouble.is_none() {
            lender.release().await;
        }
        if let Some(reporter) = reporter {
            reporter.ends(trouble).await;
        }
    });
    if served.is_err() && arguments.foreground && !arguments.announce && arguments.start.is_none() {
        // Nobody mounts it again.
        fuse::clear_dead(&at)?;
    }
    served?;
    this.leave()
}

fn is_out_of_reach(error: &anyhow::Error) -> bool {
    error.is::<NoService>() || error.downcast_ref().is_some_and(may_pass)
}

fn may_pass(error: &ConnectError) -> bool {
    match error {
        ConnectError::Unreachable(error) => error.may_pass(),
        ConnectError::Expired(error) => error.may_pass(),
        other => matches!(other, ConnectError::Refused(Refusal::NoLeader)),
    }
}

/// Not in the foreground, and not where somebody else tries again: a guard, a predecessor or autofs.
fn may_retry_in_background(arguments: &Arguments, at: &Path) -> bool {
    arguments.announce && !arguments.revive && !arguments.replace && !fuse::is_automounted(at)
}

/// Leaves things as a mount that was killed does: a place that refuses everybody, and a guard that mounts anew.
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

fn mount_options(
    arguments: &Arguments,
    options: &Options,
    source: Source,
    at: &Path,
) -> fuse::MountOptions {
    fuse::MountOptions {
        source: source.text,
        mountpoint: at.to_owned(),
        wanted: wanted(arguments, options),
        flags: options.flags,
        numbers: if options.inode32 { fuse::Numbers::Narrow } else { fuse::Numbers::Whole },
        contexts: options.contexts.clone(),
    }
}

fn answer_agent(options: &Options, runtime: &tokio::runtime::Handle) -> anyhow::Result<Responder> {
    let dir = run_dir(options)?;
    let _inside = runtime.enter();
    Ok(agent::answer(&dir)?)
}

async fn connect(
    arguments: &Arguments,
    options: &Options,
    source: &Source,
    (cluster, others): (Cluster, Vec<String>),
    at: &Path,
) -> anyhow::Result<Arc<Fs>> {
    let monitors = cluster.monitors.join(", ");
    let mut config = client::Config {
        monitors: cluster.monitors,
        subdir: source.subdir.clone(),
        credentials: cluster.credentials,
        mountpoint: at.to_string_lossy().into_owned(),
        run_dir: run_dir(options)?,
        remember: Some(remember_monitors(cluster.config_dir.join(ClientFile::NAME))),
        config_dir: cluster.config_dir,
        read_only: options.flags.is_read_only(),
        no_atime: options.flags.is_no_atime(),
        sync_on_close: options.sync_on_close,
    };
    let cannot = || format!("{} cannot be mounted", source.text);
    if arguments.start.is_some() {
        return connect_when_possible(&config, &options.view).await.with_context(cannot);
    }
    let connecting = async {
        if !others.is_empty() && are_unreachable(&config).await {
            config.monitors.extend(others);
        }
        Fs::connect_with(config, &options.view).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.with_context(cannot),
        Err(_) => Err(NoService(monitors).into()),
    }
}

/// Whether none of the monitors named in the source answers promptly. One that refuses this client
/// has answered: its refusal must reach the user, who may have named the wrong cluster.
async fn are_unreachable(config: &client::Config) -> bool {
    let credentials = config.credentials.clone();
    let (links, _notices) = MonitorLinks::start(&config.monitors, credentials, Incarnation(0));
    match links.connected_at_once(HEAD_START).await {
        Err(error) if error.may_pass() => {
            log::warn!("{error}; also trying the other monitors in the configuration");
            true
        }
        _ => false,
    }
}

/// Keeps a client's file up to date. (On a node the agent does it as well.)
fn remember_monitors(file: PathBuf) -> client::Remember {
    Arc::new(move |monitors| match edit::learn_addresses(&file, "monitors", monitors) {
        Ok(true) => log::info!("{}: the monitors are at {}", file.display(), monitors.join(", ")),
        Ok(false) => {}
        // Whose file it is may not want it to be written.
        Err(error) => log::debug!("the addresses of the monitors are not kept: {error:#}"),
    })
}

/// Connects, if it has to wait for the monitors then for as long as it takes: when a whole cluster is switched on,
/// nobody can say which machine is last.
async fn connect_when_possible(
    config: &client::Config,
    view: &client::View,
) -> Result<Arc<Fs>, ConnectError> {
    let mut is_complaining = false;
    loop {
        let error = match Fs::connect_with(config.clone(), view).await {
            Err(error) if may_pass(&error) => error,
            connected => return connected,
        };
        if !std::mem::replace(&mut is_complaining, true) {
            log::warn!("waiting for the monitors: {error}");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn mount(
    runtime: &tokio::runtime::Handle,
    arguments: &Arguments,
    options: &Options,
    source: Source,
    at: &Path,
    fs: &Arc<Fs>,
    (this, lender, reporter): (&successor::Predecessor, &Lender, &mut Option<FlushReporter>),
) -> anyhow::Result<()> {
    let mut wanted = mount_options(arguments, options, source, at);
    // A mount that replaces another automatically keeps what `remount` has changed.
    if arguments.replace || arguments.revive || arguments.start.is_some() {
        let current = fuse::flags_at(at).context("cannot read /proc/self/mountinfo")?;
        wanted.flags = current.unwrap_or(wanted.flags);
    }
    let mounted = Arc::new(fuse::Mount::new(fs.clone(), runtime.clone(), &wanted)?);
    let _inside = runtime.enter();
    match FlushReporter::listen(mounted.device(), fs, lender.clone()) {
        Ok(listening) => *reporter = Some(listening),
        Err(error) => {
            log::warn!("umount will not be able to wait until all data is saved: {error}");
        }
    }
    let connection = mounted.connection().context("its connection cannot be controlled")?;
    // An agent mounts again itself, and who runs one in the foreground sees it end.
    let is_alone = arguments.announce && arguments.start.is_none();
    let guard = || guard::start(connection, is_alone.then_some((at, this)));
    let (ended, mut end) = oneshot::channel();
    let serving = mounted.clone();
    std::thread::Builder::new()
        .name("fuse".to_owned())
        .spawn(move || ended.send(serving.run()))
        .context("no thread for FUSE")?;
    runtime.block_on(async {
        // From now on it may be asked: whoever reads that it works may do so.
        let asked_to_give_way = successor::asks()?;
        let works =
            probe_mount(at).and_then(|()| guard()).and_then(|()| announce_ready(arguments, at));
        if works.is_ok() {
            let giving_way = this.give_way(asked_to_give_way, &mounted);
            tokio::pin!(giving_way);
            tokio::select! {
                ended = &mut end => {
                    // Perhaps by a successor that has yet to say that it works: it would be ended with us.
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

/// Unmounts, because we were asked to end. Who still has files open keeps us for a moment, not longer.
async fn unmount(
    mounted: Arc<fuse::Mount>,
    end: oneshot::Receiver<std::io::Result<()>>,
) -> anyhow::Result<()> {
    log::info!("asked to end: unmounting");
    // The kernel may ask us something before it has unmounted, so no thread of the runtime waits for it.
    let unmounted = tokio::task::spawn_blocking(move || mounted.unmount()).await?;
    if unmounted.context("it cannot be unmounted")? == fuse::Unmounted::WhenClosed {
        log::warn!("programs still have files open on it; they get an error from now on");
    }
    match tokio::time::timeout(CLOSE_TIMEOUT, end).await {
        Ok(ended) => ended?.context("the connection to the kernel broke"),
        Err(_) => Ok(()),
    }
}

/// Asks the mount itself for its root and how full it is, as any program would. (Who unmounts it does, and is told this where the
/// cluster is out of reach by then.)
fn probe_mount(at: &Path) -> anyhow::Result<()> {
    let room = || rustix::fs::statfs(at).map(drop).map_err(std::io::Error::from);
    let answered = match fs::metadata(at).and_then(|_| room()) {
        // That is an answer, too: the client is kept to a directory below.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
        answered => answered,
    };
    answered.with_context(|| format!("{} was mounted and does not answer", at.display()))
}

/// Tells whoever waits for it that it works.
fn announce_ready(arguments: &Arguments, at: &Path) -> anyhow::Result<()> {
    log::info!("{} is mounted", at.display());
    if let Some(path) = &arguments.ready {
        Running::this_process(at.to_string_lossy().into_owned(), arguments.start.unwrap_or(0))
            .and_then(|this| this.write(path))
            .with_context(|| format!("{} cannot be written", path.display()))?;
    }
    if arguments.announce {
        leave_session();
        print::line(background::READY);
    }
    Ok(())
}
