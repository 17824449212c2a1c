//! Reconciles Raft's membership with the desired set of monitors, one step at a time.
//!
//! The desired state is replicated as `M` records, which commands create. The actual state is
//! Raft's membership. The leader compares the two twice a second and takes one step ([`plan`]). So
//! nothing is lost if a leader dies midway: the next leader compares them again and continues.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use self::plan::Step;
use super::parts::Dealer;
use super::peers::Peers;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::raft::{Proof, Raft};
use crate::store::StoreError;
use okapifs_protocol::types::{Levels, MonitorId};

/// How often the desired and actual memberships are compared.
const TICK: Duration = Duration::from_millis(500);
/// A member that has been silent for this long counts as unhealthy.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Before the voters change, a member must answer again within this time to count as healthy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs for the life of the process, and reconciles the membership while this monitor leads.
pub(crate) async fn run(peers: Arc<Peers>, id: MonitorId, raft: Raft) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut dealer: Option<Dealer<'_>> = None;
    let mut said = None;
    loop {
        ticks.tick().await;
        peers.refresh();
        if !raft.status().borrow().is_leader() {
            dealer.iter_mut().for_each(Dealer::forget_key);
            continue;
        }
        let Ok(term) = raft.confirm_leadership(Proof::Current).await else { continue };
        dealer.take_if(|dealer| dealer.term() != term);
        let dealer = dealer.get_or_insert_with(|| Dealer::new(&peers, term));
        let tended = dealer.tend(&raft.group()).await;
        let obstacle = reconcile(&peers, id, &raft, dealer).await.and(tended).err();
        if let Some(why) = obstacle.as_ref().filter(|_| obstacle != said) {
            log::info!("the group of monitors is not yet as it should be: {why}");
        }
        said = obstacle;
    }
}

/// Takes one step, if there is one to take.
async fn reconcile(
    peers: &Peers,
    id: MonitorId,
    raft: &Raft,
    dealer: &mut Dealer<'_>,
) -> Result<(), String> {
    let records = query::monitors(&*peers.store).map_err(|error| error.to_string())?;
    let me = records.iter().find(|(other, _)| *other == id);
    if me.is_none_or(|(_, record)| record.profile != peers.profile) {
        match peers.introduce_self().await {
            Ok(Outcome::Refused(why)) => return Err(why),
            Ok(_) => return Ok(()),
            Err(error) => return Err(error.to_string()),
        }
    }
    raise_level(peers).await?;
    let Some(step) = next_step(peers, id, raft, PEER_TIMEOUT)? else { return Ok(()) };
    if matches!(step, Step::SetVoters(_)) {
        // A member that has just died still counts as healthy. If it became a voter, its own vote
        // might be needed to undo that.
        tokio::time::sleep(ANSWER_TIMEOUT).await;
        if next_step(peers, id, raft, ANSWER_TIMEOUT)?.as_ref() != Some(&step) {
            return Ok(());
        }
    }
    log::info!("monitors: {step:?}");
    let address = |id: MonitorId| {
        let record = records.iter().find(|(other, _)| *other == id);
        record.map_or("", |(_, record)| record.profile.address.as_str())
    };
    let taken = match step {
        Step::AddLearner(id) => raft.add_learner(id, address(id)).await,
        Step::SetVoters(voters) => {
            dealer.prepare(&raft.group(), &voters).await?;
            // If another monitor has led in the meantime, it may have deleted the key parts that
            // were just dealt.
            if raft.confirm_leadership(Proof::Current).await.ok() != Some(dealer.term()) {
                return Ok(());
            }
            raft.set_voters(&voters).await
        }
        Step::RemoveLearner(id) => raft.remove_learner(id).await,
        Step::Forget(id) => {
            let left = peers.propose(Action::MonitorLeft { id }).await;
            return left.map(drop).map_err(|error| error.to_string());
        }
    };
    taken.map_err(|error| error.to_string())
}

fn next_step(
    peers: &Peers,
    id: MonitorId,
    raft: &Raft,
    silent: Duration,
) -> Result<Option<Step>, String> {
    let records = query::monitors(&*peers.store).map_err(|error| error.to_string())?;
    let wish: BTreeMap<_, _> = records.into_iter().map(|(id, record)| (id, record.state)).collect();
    Ok(plan::next(id, &wish, &raft.group(), silent))
}

/// Raises the cluster's level to the highest one that all members support.
async fn raise_level(peers: &Peers) -> Result<(), String> {
    let unreadable = |error: StoreError| error.to_string();
    let now = query::level(&*peers.store).map_err(unreadable)?;
    // This monitor's own level is an upper bound, which usually saves reading the others.
    // An unsupported level is left to the migration.
    if !(Levels::OURS.oldest..peers.profile.program.level).contains(&now) {
        return Ok(());
    }
    let programs = query::programs(&*peers.store).map_err(unreadable)?;
    let Some(level) = programs.iter().map(|(_, program)| program.level).min() else {
        return Ok(());
    };
    if level <= now {
        return Ok(());
    }
    match peers.propose(Action::RaiseFeatureLevel(level)).await {
        Ok(Outcome::Refused(why)) => return Err(why),
        Ok(_) => log::info!("the cluster is at level {level} now"),
        Err(error) => return Err(error.to_string()),
    }
    Ok(())
}
