//! The person who runs `okapifs recover`, again and again until the cluster is back.
//!
//! The operator works on a spare machine, has saved `ca/`, and confirms every silent machine. Where
//! the command asks to be run on a surviving monitor's machine, that monitor's disk is attached to
//! the spare machine.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::draw;
use crate::cluster::{Cluster, Host};
use okapifs_config::node_dir::{NodeDir, make_dir};
use okapifs_config::{ClientFile, ConfigFile, MonitorFile, find};
use okapifs_monitor::namespace::query;
use okapifs_monitor::store::Store;
use okapifs_node::create;
use okapifs_protocol::crypto::Role;
use okapifs_runtime::net::recovery::adopt;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::world;
use okapifs_tools::recover::{self, Census, Founder, Local, Plan, RecoverError, Site};

/// How many attempts may be interrupted by a power cut.
const INTERRUPTIONS_MAX: u64 = 3;

/// Returns false if a majority of the old monitors came back before anything was changed.
pub(super) async fn recover(cluster: &Cluster, spares: &[Arc<Host>]) -> bool {
    for spare in spares {
        if !found_on(cluster, spare).await {
            return false;
        }
        // Only what the attempt has made durable counts.
        spare.begin_outage();
        spare.lose_power();
        spare.end_outage();
        spare.end_outage();
        loop {
            sleep(Duration::from_secs(1)).await;
            let recovery = query::recovery(&*spare.state.lock().store).unwrap().unwrap();
            if recovery.is_open {
                return true;
            }
            // `status` now asks for another recovery.
            if !recovery.ahead.is_empty() {
                break;
            }
        }
    }
    panic!("one recovery after the other has stayed read-only");
}

async fn found_on(cluster: &Cluster, spare: &Arc<Host>) -> bool {
    let (mut interruptions, mut attached) = (draw(INTERRUPTIONS_MAX + 1), None::<Arc<Host>>);
    let is_founded = loop {
        {
            // Each attempt builds its monitor from nothing.
            let mut hardware = spare.machine.hardware.lock();
            hardware.disks =
                attached.iter().flat_map(|old| old.machine.hardware.lock().disks.clone()).collect();
            hardware.disks.values().for_each(|disk| disk.outlive());
            spare.state.lock().store = Arc::default();
        }
        let process = Process::new(&spare.machine);
        let running = process.spawn(attempt(
            site(cluster, spare, attached.as_ref()),
            cluster.dir.clone(),
            Arc::clone(spare),
            cluster.shape.held_level,
        ));
        // An attempt takes milliseconds if all members answer, and seconds otherwise.
        let patience = if interruptions > 0 { draw(1 << (4 + draw(11))) } else { 600_000 };
        interruptions = interruptions.saturating_sub(1);
        let ended = timeout(Duration::from_millis(patience), running).await.map(Result::unwrap);
        process.kill();
        log::warn!("RECOVERY on {}: {ended:?}", spare.machine.name);
        match ended {
            Ok(Ok(true)) => break true,
            Ok(Err(RecoverError::HasMajority(_))) => break false,
            Ok(Err(RecoverError::NewerElsewhere { name, .. })) => {
                let survivor = Arc::clone(cluster.host(&name));
                survivor.begin_outage();
                attached.replace(survivor).iter().for_each(Host::end_outage);
            }
            Err(_)
            | Ok(
                Ok(false)
                | Err(RecoverError::NoState | RecoverError::Changed | RecoverError::Backup { .. }),
            ) => {}
            Ok(Err(error)) => panic!("the recovery has failed: {error}"),
        }
        sleep(Duration::from_millis(1 + draw(3000))).await;
    };
    let home = cluster.dir.of(&spare.machine.name);
    spare.machine.hardware.lock().disks.retain(|dir, _| dir.starts_with(&home));
    attached.iter().for_each(Host::end_outage);
    is_founded
}

fn site(cluster: &Cluster, spare: &Arc<Host>, attached: Option<&Arc<Host>>) -> Site {
    let (dir, authority) = (&cluster.dir, create::read_authority(&cluster.dir.ca()).unwrap());
    let client = find::configured(&dir.client()).unwrap();
    let local = |host: &Arc<Host>| {
        let name = host.machine.name.clone();
        Local { home: dir.of(&name), name, address: host.address() }
    };
    let hosts = Vec::from_iter(attached.into_iter().chain([spare]).cloned());
    let monitors = client.monitors.iter().map(|address| (Role::Monitor, address.clone()));
    Site {
        credentials: recover::operator(&authority, client.credentials.now()).unwrap(),
        authority,
        monitors: attached.map(local).into_iter().collect(),
        servers: Vec::new(),
        addresses: cluster
            .of_role("server")
            .map(|host| (Role::Server, host.address()))
            .chain(monitors)
            .collect(),
        notices: client.credentials.recovery().into_iter().collect(),
        open_store: Arc::new(move |home| {
            let host = hosts.iter().find(|host| home.ends_with(&host.machine.name)).unwrap();
            Ok(Arc::clone(&host.state.lock().store) as Arc<dyn Store>)
        }),
    }
}

/// Takes the steps of `okapifs recover --yes`. Returns false where that needs `--accept-older`.
async fn attempt(
    site: Site,
    dir: NodeDir,
    spare: Arc<Host>,
    hold_level: Option<u32>,
) -> Result<bool, RecoverError> {
    let (name, listen) = (&spare.machine.name, spare.address());
    let first = Census::take(&site).await?;
    if Plan::new(&first, None, &[])?.is_older() {
        return Ok(false);
    }
    let cluster = site.credentials.identity().cluster;
    let notice =
        first.notice((cluster, &listen), site.credentials.now(), &world::get().scheduler)?;
    let signed = site.authority.sign_notice(notice)?;
    ClientFile { monitors: vec![listen.clone()] }.save(&dir.client()).unwrap();
    adopt(&find::credentials(&dir.client()).unwrap(), &signed)?;
    recover::retire(&site, &first, &signed).await;

    let census = Census::take(&site).await?;
    let plan = Plan::new(&census, None, &[])?;
    if plan.is_older() {
        return Ok(false);
    }
    let home = dir.of(name);
    if home.exists() {
        fs::remove_dir_all(&home)?;
    }
    make_dir(&home, 0o700).unwrap();
    let founder =
        Founder { name, home: &home, neighbours: &[], lost: BTreeSet::new(), progress: &|_, _| {} };
    let id = recover::found(&site, (&census, &plan), &signed, founder).await?;
    MonitorFile { id: Some(id.0), listen, hold_level, ..MonitorFile::default() }
        .save(&home)
        .unwrap();
    Ok(true)
}
