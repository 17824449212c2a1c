//! Tests of which replies from its peers make a monitor exit, and which do not.

use super::*;
use crate::raft::Transport;
use crate::service::group::links::Expulsion;
use crate::service::group::links::Links;
use okapifs_protocol::types::{MonitorId, OpSeq};
use okapifs_protocol::wire::peers::{Ask, Response};
use okapifs_runtime::net::rpc::Listener;
use okapifs_runtime::net::rpc::{self, Caller};
use std::sync::Arc;

/// A peer that gives one answer to everything.
struct Says(Response);

impl rpc::Service for Says {
    async fn call(self: Arc<Self>, _: Arc<Caller>, _: Vec<u8>, _: bytes::Bytes) -> rpc::Answer {
        rpc::Answer { header: encode(&self.0), payload: Vec::new() }
    }
}

/// Returns why monitor 7 considers itself expelled after this answer to a Raft message.
async fn expelled_by(answer: Response) -> Option<Expulsion> {
    let cluster = Cluster::new();
    let listener = Listener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_address().to_string();
    let (_shutdown, stop) = watch::channel(false);
    let peer = cluster.credentials(Role::Monitor, "m1");
    task::spawn(listener.serve(peer, Incarnation(1), Arc::new(Says(answer)), stop));
    let links = Links::new(cluster.credentials(Role::Monitor, "m7"));
    links.is_member(MonitorId(7));
    let asked = links.ask(MonitorId(1), &address, Ask::Poll { last: None }, LONG);
    asked.await.expect_err("that is no answer to a poll");
    let expelled = links.expelled();
    expelled.borrow().clone()
}

#[test]
fn a_monitor_exits_only_if_it_was_removed() {
    simulate(async || {
        let by = OpSeq(40);
        let removed = |id| Response::Removed { id: MonitorId(id), by };
        let why = "a frame that could not be read".to_owned();
        for harmless in [
            Response::Refused(why.clone()),
            Response::Unable(why),
            Response::Done,
            Response::NotLeader { here: None, leader: None },
            removed(8),
        ] {
            assert_eq!(expelled_by(harmless.clone()).await, None, "{harmless:?}");
        }
        assert_eq!(expelled_by(removed(7)).await, Some(Expulsion::Removed(by)));
    });
}
