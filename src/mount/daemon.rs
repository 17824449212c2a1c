//! The process that serves a mount: it connects, serves, and saves the last writes.

use std::cell::OnceCell;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, bail};

use super::background;
use super::connect::{connect, is_out_of_reach, restart};
use super::flush_status::FlushReporter;
use super::keeper::abort_if_stuck;
use super::lender::Lender;
use super::lifeline::{Descriptors, Partner};
use super::request::{Launch, Request};
use super::serving::{Ending, Serving};
use super::successor::Predecessor;
use okapifs_agent as agent;
use okapifs_agent::daemon::serving_runtime;
use okapifs_client::Trouble;
use okapifs_config::node_dir::mount_unit;
use okapifs_fuse as fuse;
use okapifs_runtime::task;
use okapifs_text::print;

/// The reply to `umount` from a daemon that has just handed the mount over.
const UPGRADED: &str =
    "the mount was being upgraded: its new process may still be saving the latest writes";

/// Starts the daemon, or is the daemon, as `request.launch` says.
pub fn run(request: &Request<'_>) -> anyhow::Result<()> {
    if matches!(request.launch, Launch::Detach | Launch::Foreground) {
        abort_if_stuck(&fuse::resolve(request.mountpoint)?)?;
    }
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
    let config_dir = match request.find_cluster() {
        // The daemon gets the same error, and reports it.
        Err(_) if request.waits_for_config(&at) => None,
        found => Some(found?.0.config_dir),
    };
    if let Some(seconds) = fuse::request_limit() {
        print::note(format_args!(
            "this kernel aborts the whole mount if any program waits for {seconds} s, for example for a lock: run `sysctl fs.fuse.max_request_timeout=0` before mounting to prevent that"
        ));
    }
    let log_path = match &request.options.log {
        Some(path) => path.clone(),
        None => default_log(&request.run_dir()?, &at),
    };
    let log = File::options()
        .create(true)
        .append(true)
        .open(&log_path)
        .with_context(|| format!("log {} cannot be written", log_path.display()))?;
    let mut command = Command::new(std::env::current_exe().context("/proc is not mounted")?);
    command.args(request.arguments(&at, config_dir.as_deref())?).stderr(log);
    background::begin(&mut command).map_err(|error| match error.downcast_ref() {
        Some(background::NoStatus) => error.context(format!("see {}", log_path.display())),
        None => error,
    })
}

pub fn default_log(run_dir: &Path, at: &Path) -> PathBuf {
    run_dir.join(format!("{}.log", mount_unit(at).name))
}

/// Mounts, and serves until the filesystem is unmounted.
fn serve(request: &Request<'_>) -> anyhow::Result<()> {
    let keeper = (request.launch == Launch::Restart).then(Partner::parent).transpose()?;
    let keeper = keeper.map(|(keeper, kit, _)| (keeper, kit));
    let at = match keeper {
        // A request to the mountpoint would wait for this process.
        Some(_) => request.mountpoint.to_owned(),
        None => fuse::usable(request.mountpoint, request.wanted())?,
    };
    let (cluster, others) = match request.find_cluster() {
        Err(error) if request.waits_for_config(&at) => {
            let command = [vec![request.program()?.into()], request.arguments(&at, None)?].concat();
            let error =
                error.context("the configuration is unavailable (unlock and mount its disk)");
            return retry_in_background(&error, request, &at, command);
        }
        found => found?,
    };
    let (config_dir, run_dir) = (cluster.config_dir.clone(), request.run_dir()?);
    let runtime = serving_runtime()?;
    let inside = runtime.enter();
    let _answering = request.is_supervised().then(|| agent::answer(&run_dir)).transpose()?;
    task::spawn_on(runtime.handle(), agent::logs::rotate_one(default_log(&run_dir, &at)));
    let program = request.program()?;
    let arguments = request.arguments(&at, Some(&config_dir))?;
    let this = Predecessor::this_process(program.clone(), arguments, request.daemon.clone());
    // A keeper, a predecessor and autofs each retry by themselves.
    let may_retry = || request.launch == Launch::Background && !fuse::is_automounted(&at);
    let connected = match &keeper {
        Some((_, kit)) => restart(request, cluster, others, kit.state()?),
        None => task::block_on(&runtime, connect(request, cluster, others, &at)),
    };
    let fs = match connected {
        Err(error) if is_out_of_reach(&error) && may_retry() => {
            if !request.options.bg {
                bail!("{error:#} (in /etc/fstab, the options _netdev,nofail,bg wait for it)");
            }
            return retry_in_background(&error, request, &at, this.command());
        }
        connected => connected?,
    };
    if !matches!(request.launch, Launch::Restart | Launch::Successor)
        && !request.options.flags.is_read_only()
    {
        task::block_on(&runtime, fs.replay_parked());
    }
    if let Some(only) = fs.kept_to() {
        let monitors = request.source.monitors.join(",");
        let note = format!("this client may see only {only}: mount {monitors}:{only}");
        // A predecessor or a keeper expects a single line.
        match request.launch {
            Launch::Background => print::line(format_args!("{}{note}", background::NOTE)),
            _ => log::warn!("{note}"),
        }
    }
    let (unit, measured) = (at.to_string_lossy().into_owned(), Arc::clone(&fs));
    let _metrics = agent::metrics::serve(&run_dir, unit, move |page| {
        fuse::metrics::page(page, &measured);
    });
    let lender = Lender::start(&config_dir, program)?;
    let serving = Serving {
        request,
        at: &at,
        run_dir: &run_dir,
        fs: &fs,
        this: &this,
        runtime: runtime.handle(),
        kept: OnceCell::new(),
    };
    let mut reporter = None;
    let served = serving.run(keeper, &mut reporter, &lender);
    let kept = serving.kept.into_inner();
    let is_handed_over = matches!(served, Ok(Ending::HandedOver(_)));
    task::block_on(&runtime, async {
        reporter.iter().for_each(FlushReporter::begins);
        let trouble = if is_handed_over { None } else { fs.shutdown().await };
        // The lent server says goodbye before `umount` returns, because the network may go down
        // then. After a failed flush the cluster would not hear it.
        if trouble.is_none() {
            lender.release().await;
        }
        if let Some(reporter) = reporter {
            let upgraded = is_handed_over.then(|| Trouble::Kept(UPGRADED.to_owned()));
            reporter.ends(trouble.or(upgraded)).await;
        }
    });
    let served = served.and_then(|ending| match ending {
        Ending::Unmounted => Ok(()),
        Ending::HandedOver(served) => served,
    });
    if let Some(kept) = kept.filter(|_| served.is_ok()) {
        if !is_handed_over {
            // Programs may still have files open, and a thread may be stuck on one of their pages.
            kept.connection().cut().context("the connection cannot be aborted")?;
        }
        kept.dismiss().context("the mount's keeper cannot be stopped")?;
    }
    if is_handed_over {
        // A thread may be waiting for this process to read a request, which it never will.
        drop(inside);
        runtime.shutdown_background();
    }
    if served.is_err()
        && !is_handed_over
        && request.launch == Launch::Foreground
        && !request.is_supervised()
    {
        // No process will mount it again.
        fuse::clear_dead(&at)?;
    }
    served?;
    this.leave()
}

/// Leaves the same state as an aborted mount: a mountpoint that fails every access, and a keeper
/// that mounts again with `command`.
fn retry_in_background(
    why: &anyhow::Error,
    request: &Request<'_>,
    at: &Path,
    command: Vec<OsString>,
) -> anyhow::Result<()> {
    let kit = Descriptors { connection: fuse::reserve(&request.mount_options(at))?, state: None };
    // The keeper needs the device number only for a restart.
    Partner::start(&mut request.orders(at, "", command)?.keeper(), &kit)?;
    print::line(format_args!(
        "{}{why:#}. Retrying in the background; `umount {}` cancels",
        background::NOTE,
        at.display()
    ));
    print::line(background::READY);
    Ok(())
}
