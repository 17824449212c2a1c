//! The protocol by which a mount's daemon passes its kernel connection and its session on to its
//! successor.
//!
//! ```text
//!   daemon                                      successor
//!                      ◀── FORMAT ───────────   has connected to the cluster
//!                      ─── offer or none ──▶
//!                      ◀── accepts or not ───   has repeated the FUSE handshake
//!   saves, pauses,
//!   saves, freezes     ─── journal ────────▶
//!                      ◀── ready ────────────   has loaded it, has a keeper, and is muted
//!   gives up           ─── lock waits ─────▶    serves
//! ```
//!
//! Without an accepted offer, the successor creates a new mount. After any other failure
//! before it gives up, the daemon continues as if nothing had happened. Afterwards it never reads a
//! request or uses the session again, and a failure is handled like a crash with nothing unsaved.
//!
//! The daemon gives up with one store into its journal. Both keepers read that word ([`Pending`]),
//! so exactly one of them is responsible, whichever daemon dies at whichever step.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{sleep, timeout};

use super::channel::Channel;
use super::lifeline::{Descriptors, Pending};
use okapifs_client::fs::{Frozen, Fs};
use okapifs_client::journal::{Dump, Duty, Journal};
use okapifs_fuse::{Adoption, Connection, LockWait, Mount, MountOptions, Paused, Terms};
use okapifs_protocol::types::Ino;
use okapifs_runtime::{sometimes, task};

/// The version of the messages and of the journal's rows. A released daemon hands over only to this
/// version, so it must stay: `docs/internals/formats.md` says how the journal can still grow.
const FORMAT: u32 = 2;

/// How long the daemon tries to come to rest with everything saved.
const REST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the first pause waits for running calls. Each further pause waits a little longer.
const CALLS_TIMEOUT: Duration = Duration::from_millis(100);
/// How long programs wait for the final save, and then for the successor. The session's grant term
/// must outlast the second wait.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

type Offer = Option<((String, Ino), Terms)>;

/// A handover that lacks only its last message. Dropping it lets the daemon continue.
pub(super) struct Prepared<'a> {
    channel: Channel,
    frozen: Frozen<'a>,
    paused: Paused,
    journal: &'a Journal,
}

/// The daemon's side. Returns `None` if the successor creates a new mount, or has failed early.
pub(super) async fn prepare<'a>(
    mut channel: Channel,
    mount: &Mount,
    fs: &'a Arc<Fs>,
) -> anyhow::Result<Option<Prepared<'a>>> {
    if !offer(&mut channel, mount, fs).await? {
        return Ok(None);
    }
    sometimes!("a daemon has offered its mount");
    let resting = async {
        let (_uncached, ()) = tokio::join!(fs.stop_kernel_caching(), fs.save_all());
        come_to_rest(mount, fs).await
    };
    let (paused, frozen, dump) = timeout(REST_TIMEOUT, resting).await.context(
        "the mount's changes could not all be saved: upgrade it again when `okapifs status` reports no problem and no large copy is running",
    )??;
    let exchange = async {
        channel.send_with(dump, fs.journal().descriptor()).await?;
        sometimes!("a daemon has sent its journal");
        channel.receive::<()>().await
    };
    let ready = timeout(STEP_TIMEOUT, exchange).await.context("the new process does not answer")?;
    ready.context("the new process has failed")?;
    Ok(Some(Prepared { channel, frozen, paused, journal: fs.journal() }))
}

impl Prepared<'_> {
    /// Gives up the mount, even if this fails.
    pub(super) async fn complete(self, successor: u32) -> anyhow::Result<()> {
        let Self { mut channel, frozen, paused, journal } = self;
        journal.name_successor(successor);
        sometimes!("a daemon is about to give up");
        frozen.give_up();
        sometimes!("a daemon has given up");
        channel.send(paused.give_up()).await.context("the new process has failed")
    }
}

/// Returns true if the successor accepts the connection.
async fn offer(channel: &mut Channel, mount: &Mount, fs: &Fs) -> anyhow::Result<bool> {
    let Ok(format) = channel.receive::<u32>().await else { return Ok(false) };
    let Some((terms, device)) = mount.offer()?.filter(|_| format == FORMAT && fs.can_hand_over())
    else {
        channel.send(Offer::None).await?;
        return Ok(false);
    };
    channel.send(Offer::Some((fs.identity(), terms))).await?;
    channel.send_descriptors(&[device, fs.share_run_lock()?.as_fd()]).await?;
    channel.receive().await.context("the new process has failed")
}

/// Pauses until one pause finds no call running and nothing unsaved.
async fn come_to_rest<'a>(
    mount: &Mount,
    fs: &'a Arc<Fs>,
) -> anyhow::Result<(Paused, Frozen<'a>, Dump)> {
    let mut patience = CALLS_TIMEOUT;
    loop {
        if let Some(rested) = fs.pause_and_freeze(mount.pause(), patience, STEP_TIMEOUT).await? {
            return Ok(rested);
        }
        patience += patience / 2;
        // Programs make progress meanwhile. The next pause should find the cluster working.
        tokio::join!(sleep(CALLS_TIMEOUT), fs.save_all());
    }
}

/// The successor's side. Returns `None` if it has to create a new mount.
/// `keep` starts a keeper for the filesystem with the given device number.
pub(super) async fn adopt(
    fs: &Arc<Fs>,
    options: &MountOptions,
    keep: impl FnOnce(&str, Descriptors) -> anyhow::Result<()>,
) -> anyhow::Result<Option<Mount>> {
    let Some(mut channel) = Channel::on_standard_input()? else { return Ok(None) };
    channel.send(FORMAT).await?;
    let Some((identity, terms)) = channel.receive::<Offer>().await? else { return Ok(None) };
    let ([device, run_lock], number) = (channel.receive_descriptors().await?, terms.device.clone());
    let kernel = || Ok::<_, std::io::Error>((device.try_clone()?, Connection::of(&number)?));
    let adoption = match identity == fs.identity() {
        _ if !fs.can_hand_over() => Err(std::io::Error::other("this process has no journal")),
        true => Adoption::new(Arc::clone(fs), options, terms, kernel()?),
        false => Err(std::io::Error::other("the certificate or the mounted directory has changed")),
    };
    channel.send(adoption.is_ok()).await?;
    let warn = |error| {
        log::warn!("creating a new mount, so open files stay with the old process: {error}");
    };
    let Ok(adoption) = adoption.map_err(warn) else { return Ok(None) };

    let (dump, journal) = channel.receive_with::<Dump>().await?;
    fs.inherit(&dump, run_lock).await;
    adoption.inherit();
    sometimes!("a successor has loaded the journal");
    let journal = journal.context("the old process has sent no journal")?;
    let pending = Arc::new(Pending::new(channel.share()?, journal)?);
    keep(&number, Descriptors::new(fs, kernel()?, Arc::downgrade(&pending))?)?;
    sometimes!("a successor has a keeper");
    channel.send(()).await?;

    let asked = Arc::clone(&pending);
    let is_given = task::blocking(move || asked.is_given_to(std::process::id())).await??;
    ensure!(is_given, "the old process has kept the mount: send it SIGUSR2 again");
    sometimes!("a successor is given the mount");
    fs.journal().set_duty(Duty::Serving);
    // If this fails, the keeper's next daemon has the kernel send the waits again.
    let waits: Vec<LockWait> = tokio::select! {
        biased;
        waits = channel.receive() => waits?,
        () = pending.until_predecessor_dies() => bail!("the old process has died"),
    };
    sometimes!("a successor begins to serve");
    Ok(Some(adoption.complete(waits)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::formats::{Format, check_handover, formats};

    #[test]
    fn formats_of_the_handover_are_those_of_the_release() {
        let mut found = Vec::from(formats![Offer, Dump, LockWait]);
        found.push(("the version", Format::Bytes(FORMAT.to_le_bytes().into())));
        check_handover(&found);
    }
}
