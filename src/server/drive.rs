//! Tells the monitors which drive this server is on.
//!
//! The request is repeated for as long as the server runs, and never touches the disk. A server
//! whose disk is dead sends no heartbeats, so this is also how it learns of its removal. It must
//! exit then, because its open files keep the disk from being unmounted.

use std::time::Duration;

use super::shared::Shared;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::servers::Drive;
use okapifs_runtime::net::monitors::MonitorLinks;

const INTERVAL: Duration = Duration::from_secs(3);
/// How long the monitors may take to answer; they may have to elect a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn report_until_removed(drive: Drive, shared: &Shared, monitors: &MonitorLinks) {
    let mut latest = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        latest = shared.standing.read().map(|standing| standing.member).or(latest);
        let Some(member) = latest else { continue };
        let (server, epoch, drive) = (member.server, member.epoch, drive.clone());
        let request = Request::DescribeDrive { server, epoch, drive };
        match monitors.ask(&request, ANSWER_TIMEOUT, ANSWER_TIMEOUT).await {
            Ok(Response::Done) => {}
            Ok(Response::Refused(Refusal::Revoked)) => return,
            other => log::debug!("the monitors have not recorded this server's drive: {other:?}"),
        }
    }
}
