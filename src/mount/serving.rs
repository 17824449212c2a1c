//! The middle of a daemon's life: it mounts, reports that it is ready, and serves until the
//! filesystem is unmounted or handed over.

use std::cell::OnceCell;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::flush_status::FlushReporter;
use super::lender::Lender;
use super::lifeline::{Descriptors, Lifeline, Partner};
use super::request::{Launch, Request};
use super::successor::{self, Predecessor};
use super::{background, handover, names};
use okapifs_agent::daemon::asked_to_end;
use okapifs_agent::processes::{Running, leave_session};
use okapifs_client::Fs;
use okapifs_client::journal::Duty;
use okapifs_fuse as fuse;
use okapifs_runtime::task;
use okapifs_text::print;

/// How long programs with open files may delay the daemon's exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts to write the run file.
const RUN_FILE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Serving<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) at: &'a Path,
    pub(super) run_dir: &'a Path,
    pub(super) fs: &'a Arc<Fs>,
    pub(super) this: &'a Predecessor,
    pub(super) runtime: &'a Handle,
    pub(super) kept: OnceCell<Lifeline>,
}

/// Why the daemon no longer serves the mount.
pub(super) enum Ending {
    Unmounted,
    /// Another process has its connection and its session. The result says whether the handover
    /// has worked.
    HandedOver(anyhow::Result<()>),
}

/// Where a mount's kernel connection comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    New,
    Predecessor,
}

impl Serving<'_> {
    /// Mounts and serves. Sets `reporter` as soon as the filesystem is mounted. `keeper` is the
    /// process that has started this one after a crash.
    pub(super) fn run(
        &self,
        keeper: Option<(Partner, Descriptors)>,
        reporter: &mut Option<FlushReporter>,
        lender: &Lender,
    ) -> anyhow::Result<Ending> {
        // From here on, a signal must not kill the process, because it may have unsaved writes.
        let (asked_to_give_way, mut asked_to_end) = (successor::asks()?, Box::pin(asked_to_end()));
        let continues = matches!(self.request.launch, Launch::Restart | Launch::Successor);
        let (mounted, origin) = match self.mount(keeper) {
            Err(error) if continues && self.fs.has_inherited() => {
                return Ok(Ending::HandedOver(Err(error)));
            }
            mounted => mounted?,
        };
        *reporter = FlushReporter::listen(mounted.device(), self.fs, lender.clone());
        let _names = names::serve(self.run_dir, mounted.device(), self.fs);
        let ((ended, mut end), serving) = (oneshot::channel(), Arc::clone(&mounted));
        std::thread::Builder::new()
            .name("fuse".to_owned())
            .spawn(move || ended.send(serving.run()))
            .context("no thread for FUSE")?;
        self.runtime.block_on(async {
            let has_run_file = match self.announce(&mounted, origin) {
                Ok(has_run_file) => has_run_file,
                Err(error) => return unmount(mounted, end).await.and(Err(error)),
            };
            let announcing = self.retry_run_file(has_run_file);
            let mut giving_way =
                Box::pin(self.this.give_way(asked_to_give_way, announcing, &mounted, self.fs));
            tokio::select! {
                ended = &mut end => {
                    // A successor may have unmounted it without having reported success yet.
                    // Returning now would kill that successor.
                    tokio::select! {
                        () = self.this.has_tried() => {}
                        _ = &mut giving_way => {}
                    }
                    ended?.context("the connection to the kernel broke")?;
                }
                asked = &mut asked_to_end => {
                    asked?;
                    drop(giving_way);
                    self.fs.journal().set_duty(Duty::Closing);
                    reporter.iter().for_each(FlushReporter::begins);
                    unmount(mounted, end).await?;
                }
                ready = &mut giving_way => {
                    reporter.iter().for_each(FlushReporter::begins);
                    let successor = self.this.hand_over(ready).await;
                    let is_asked = asked_to_end.now_or_never().is_some();
                    let served = successor.and_then(|pid| pass_on(pid, is_asked));
                    return Ok(Ending::HandedOver(served));
                }
            }
            Ok(Ending::Unmounted)
        })
    }

    fn mount(
        &self,
        keeper: Option<(Partner, Descriptors)>,
    ) -> anyhow::Result<(Arc<fuse::Mount>, Origin)> {
        let mut options = self.request.mount_options(self.at);
        if let Some((keeper, kit)) = keeper {
            let kernel = (kit.state()?.device.try_clone()?, kit.connection.try_clone()?);
            let mounted = fuse::Mount::restart(self.fs, &options, kernel)?;
            self.keep(Some(keeper), mounted.device(), kit)?;
            return Ok((Arc::new(mounted), Origin::Predecessor));
        }
        if self.request.launch == Launch::Successor {
            let keep = |device: &str, kit: Descriptors| self.keep(None, device, kit);
            let adopted = self.runtime.block_on(handover::adopt(self.fs, &options, keep));
            if let Some(mounted) = adopted.context("the handover has failed")? {
                return Ok((Arc::new(mounted), Origin::Predecessor));
            }
        }
        // A mount that replaces another automatically keeps what `remount` has changed.
        if options.wanted.replace || options.wanted.revive || self.request.is_supervised() {
            let current = fuse::flags_at(self.at).context("cannot read /proc/self/mountinfo")?;
            options.flags = current.map_or(options.flags, |shown| options.flags.updated(shown));
        }
        let mounted = fuse::Mount::new(Arc::clone(self.fs), self.runtime.clone(), &options)?;
        Ok((Arc::new(mounted), Origin::New))
    }

    fn keep(&self, keeper: Option<Partner>, device: &str, kit: Descriptors) -> anyhow::Result<()> {
        let orders = self.request.orders(self.at, device, self.this.command())?;
        let kept = Lifeline::new(keeper, move || orders.keeper(), kit)
            .context("the mount's keeper cannot be started")?;
        self.kept.get_or_init(|| kept);
        Ok(())
    }

    /// Checks that a new mount works, starts its keeper, and reports that it is ready. Returns true
    /// if the run file was written.
    fn announce(&self, mounted: &fuse::Mount, origin: Origin) -> anyhow::Result<bool> {
        let Self { request, at, fs, .. } = *self;
        if origin == Origin::New {
            probe_mount(at)?;
            fs.journal().set_duty(Duty::Serving);
            self.keep(
                None,
                mounted.device(),
                Descriptors::new(fs, mounted.descriptors()?, Weak::new())?,
            )?;
            self.kept.get().map_or(Ok(()), Lifeline::wait_for_sentinel)?;
        }
        log::info!("{} is mounted", at.display());
        let has_run_file = match request.daemon.write_run_file(at.display()) {
            // Programs use an adopted mount, which works without a run file too.
            Err(error) if origin == Origin::Predecessor => {
                log::error!("{error:#}; retrying until that directory is writable and has space");
                false
            }
            written => written.map(|()| true)?,
        };
        if request.launch.announces() {
            leave_session();
            print::line(background::READY);
        }
        Ok(has_run_file)
    }

    async fn retry_run_file(&self, mut is_written: bool) -> ! {
        while !is_written {
            tokio::time::sleep(RUN_FILE_INTERVAL).await;
            is_written = self.request.daemon.write_run_file(self.at.display()).is_ok();
        }
        std::future::pending().await
    }
}

/// Passes on a request to end that came during the handover.
fn pass_on(successor: u32, is_asked_to_end: bool) -> anyhow::Result<()> {
    if is_asked_to_end {
        Running::unready(successor).signal(rustix::process::Signal::TERM)?;
    }
    Ok(())
}

/// Unmounts on request. Programs with open files delay the exit only briefly.
async fn unmount(
    mounted: Arc<fuse::Mount>,
    end: oneshot::Receiver<std::io::Result<()>>,
) -> anyhow::Result<()> {
    log::info!("asked to end: unmounting");
    // The kernel may send requests before the unmount completes, so no runtime thread may block on
    // it.
    let unmounted = task::blocking(move || mounted.unmount()).await?;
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
