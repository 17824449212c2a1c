//! Keeps a node's monitor and servers running while other machines save their last writes.
//!
//! A UPS shuts all machines down at once, and their services take different times to stop. The
//! quickest nodes would take the quorum away from the slowest one. So each node first unmounts, and
//! then waits for the others that are shutting down to do the same. A node that waits has already
//! told its agent that it has unmounted, so two nodes never wait for each other.
//!
//! NUT, the usual UPS software, stops its primary machine 5 to 20 s after the others. So a node that
//! finds another one stopping or down also waits a while for the running ones to begin.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::stop;
use okapifs_agent::daemon::serving_runtime;
use okapifs_agent::stages::Role;
use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_protocol::crypto::Credentials;
use okapifs_runtime::task;
use okapifs_text::print;
use okapifs_tools::admin::agent_link::AgentLink;

const WAIT_MAX: Duration = Duration::from_secs(90);
/// Another machine may begin its shutdown this much later, and is still waited for.
const START_SKEW: Duration = Duration::from_secs(1);
/// The same, if a third machine is stopping or down.
const UPS_SKEW: Duration = Duration::from_secs(30);
/// Another agent that does not answer within this time counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The wait continues for this long after the last "yes", so that one late answer does not end it.
const LINGER: Duration = Duration::from_secs(2);
const OWN_AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Stops the agent's mounts, and waits for the other machines. systemd has already stopped the
/// mounts of fstab and of the volume plugin.
pub fn unmount_and_wait(dir: &NodeDir) -> anyhow::Result<()> {
    let mut mounts = dir.started();
    mounts.retain(|(unit, _)| unit.role == Role::Mount);
    let unmounted = stop::units(dir, mounts).map(drop);
    let runtime = serving_runtime()?;
    let waited = task::block_on(&runtime, wait_for_peers(dir));
    // Dropping the runtime would wait for name lookups, and the DNS server may be off already.
    runtime.shutdown_background();
    waited.and(unmounted)
}

async fn wait_for_peers(dir: &NodeDir) -> anyhow::Result<()> {
    let began = Instant::now();
    let reporting = async {
        AgentLink::connect(dir).await?.context("the agent does not run")?.report_unmounted().await
    };
    let peers =
        timeout(OWN_AGENT_TIMEOUT, reporting).await.context("the agent does not answer")??;
    if peers.is_empty() {
        return Ok(());
    }
    let credentials = find::credentials(&dir.client())?;
    wait_until_none(began, async || {
        let states = join_all(peers.iter().map(|peer| state_of(peer, &credentials))).await;
        peers.iter().cloned().zip(states).collect()
    })
    .await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Peer {
    Running,
    Unmounting,
    /// It has unmounted, or does not answer.
    Finished,
}

async fn state_of(address: &str, credentials: &Credentials) -> Peer {
    let asking = async {
        let agent = AgentLink::open(address, credentials).await?;
        anyhow::Ok(match agent.is_unmounting().await? {
            true => Peer::Unmounting,
            false if agent.has_unmounted().await.is_ok_and(|has| has) => Peer::Finished,
            false => Peer::Running,
        })
    };
    let answer = timeout(ANSWER_TIMEOUT, asking).await.map_err(anyhow::Error::from).flatten();
    answer.unwrap_or_else(|error| {
        log::debug!("the agent at {address} has not answered: {error:#}");
        Peer::Finished
    })
}

/// Polls `peers`, which returns the address and the state of each other agent.
async fn wait_until_none(
    began: Instant,
    peers: impl AsyncFn() -> Vec<(String, Peer)>,
) -> anyhow::Result<()> {
    let (mut end, mut announced) = (began + START_SKEW, String::new());
    loop {
        let peers = peers().await;
        let those = |state: Peer| {
            Vec::from_iter(peers.iter().filter(|it| it.1 == state).map(|it| it.0.as_str()))
        };
        let (unmounting, running) = (those(Peer::Unmounting).join(", "), those(Peer::Running));
        let awaited = if !unmounting.is_empty() {
            ensure!(
                began.elapsed() < WAIT_MAX,
                "{unmounting} did not unmount within {} s; next time, stop the services there first",
                WAIT_MAX.as_secs()
            );
            end = (Instant::now() + LINGER).min(began + WAIT_MAX);
            Some(format!("{unmounting} to unmount"))
        } else if (1..peers.len()).contains(&running.len()) && began.elapsed() < UPS_SKEW {
            Some(format!("{} to shut down too", running.join(", ")))
        } else if Instant::now() >= end {
            return Ok(());
        } else {
            None
        };
        if let Some(awaited) = awaited.filter(|awaited| *awaited != announced) {
            print::note(format_args!("waiting for {awaited} …"));
            announced = awaited;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the length of the wait in milliseconds. `answer` gets the time in milliseconds, and
    /// returns `None` if the peer is silent.
    async fn wait(answer: fn(u128) -> Option<bool>) -> Result<u128, u128> {
        let began = Instant::now();
        let now = || began.elapsed().as_millis();
        let unmounting = async || {
            let answer = answer(now());
            if answer.is_none() {
                sleep(ANSWER_TIMEOUT).await;
            }
            let state = match answer {
                Some(true) => Peer::Unmounting,
                Some(false) => Peer::Running,
                None => Peer::Finished,
            };
            vec![("peer".to_owned(), state)]
        };
        wait_until_none(began, unmounting).await.map(|()| now()).map_err(|_| now())
    }

    #[tokio::test(start_paused = true)]
    async fn running_and_silent_peers_delay_a_reboot_by_one_second() {
        assert_eq!(wait(|_| Some(false)).await, Ok(1_000));
        assert_eq!(wait(|_| None).await, Ok(1_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_waited_for_even_if_it_begins_late_or_misses_an_answer() {
        assert_eq!(wait(|now| Some((900..=15_000).contains(&now))).await, Ok(17_000));
        assert_eq!(wait(|now| (now != 5_000).then_some(now <= 15_000)).await, Ok(17_000));
    }

    #[tokio::test(start_paused = true)]
    async fn running_peers_get_time_to_begin_once_another_one_has_stopped() {
        for (begins, expected) in [(20, 25), (100, 30)] {
            let began = Instant::now();
            let peers = async || {
                let primary = match began.elapsed().as_secs() {
                    now if now < begins => Peer::Running,
                    now if now < begins + 3 => Peer::Unmounting,
                    _ => Peer::Finished,
                };
                vec![("primary".to_owned(), primary), ("other".to_owned(), Peer::Finished)]
            };
            wait_until_none(began, peers).await.unwrap();
            assert_eq!(began.elapsed().as_millis().div_ceil(1000), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_never_unmounts_does_not_hang_the_shutdown() {
        assert_eq!(wait(|_| Some(true)).await, Err(90_000));
    }
}
