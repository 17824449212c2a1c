//! Tests that the leader's work does not grow with the number of stripes where it need not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::*;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::store::Read;
use okapifs_protocol::types::{
    Health, ServerChanges, ServerDuty, ShardIndex, VolumeChanges, VolumeId,
};
use okapifs_protocol::wire::servers::{Inventory, Listing};
use okapifs_protocol::wire::shards::ShardId;

/// The key prefixes of stripes, their shards and their references.
const PER_STRIPE: &[u8] = b"SRF";

/// One monitor and four servers, of which `a` and `b` hold all stripes.
struct Filled {
    monitors: Monitors,
    admin: Peer,
    servers: Vec<(Peer, ServerId, Epoch)>,
    client: Client,
    file: Ino,
    stripes: Vec<StripeId>,
}

impl Filled {
    async fn with(stripes: usize) -> Self {
        let monitors = Monitors::start(1).await;
        let mut servers = Vec::new();
        for name in ["a", "b", "c", "d"] {
            servers.push(server(&monitors.cluster, &monitors.running[0], name).await);
        }
        let admin = monitors.peer(0, Role::Client, "admin").await;
        let mut client = monitors.client(0).await;
        let file = client.create(b"file").await;
        let mut filled = Self { monitors, admin, servers, client, file, stripes: Vec::new() };
        for server in 0..4 {
            filled.list(server, &[]).await;
        }
        filled.add(stripes).await;
        filled
    }

    /// Appends stripes of one block to the file.
    async fn add(&mut self, count: usize) {
        let mut ops = Vec::new();
        for _ in 0..count {
            if self.client.stripes.is_empty() {
                let lease = Op::LeaseStripes { done_below: StripeId(0) };
                self.client.stripes = self.client.lease(lease).await;
            }
            let id = StripeId(self.client.stripes.next().unwrap());
            let Op::Commit(mut one) = commit(&self.servers[..2], id, self.file) else {
                panic!("a commit")
            };
            one.pieces[0].piece.file_offset = 4096 * self.stripes.len() as u64;
            self.stripes.push(id);
            ops.push(Op::Commit(one));
        }
        for some in ops.chunks(100) {
            assert!(self.client.mutate_all(some.to_vec()).await.iter().all(Result::is_ok));
        }
    }

    /// Sends these shards as a server's complete inventory.
    async fn list(&self, server: usize, shards: &[ShardId]) {
        let (peer, server, epoch) = &self.servers[server];
        let (server, epoch) = (*server, *epoch);
        let as_of = query::op_seq(&*self.leader().store).unwrap();
        let (from, to) = (Listing::ALL.first(), Listing::ALL.end());
        let shards = shards.iter().map(|shard| (*shard, ShardHash::default())).collect();
        let portion = Inventory { server, epoch, as_of, from, to, shards };
        let answer = peer.call(&Request::Inventory(portion)).await;
        assert!(matches!(answer, Response::Compared(_)), "{answer:?}");
    }

    fn shards_of_a(&self) -> Vec<ShardId> {
        self.stripes.iter().map(|&stripe| ShardId { stripe, index: ShardIndex(0) }).collect()
    }

    /// Registers a server again, so that it is absent until it lists its shards.
    async fn restart(&mut self, at: usize) {
        let Monitors { cluster, running } = &self.monitors;
        self.servers[at] = server(cluster, &running[0], ["a", "b"][at]).await;
    }

    async fn heartbeats(&self) {
        for (peer, server, epoch) in &self.servers {
            let usage = Usage { used_bytes: 0, capacity_bytes: 1 << 40 };
            peer.heartbeat(Heartbeat { usage, ..quiet_heartbeat(*server, *epoch) }).await;
        }
    }

    /// Sends a request while the servers keep sending heartbeats.
    async fn ask(&self, request: admin::Request) -> Result<admin::Response, Refusal> {
        let request = Request::Admin(request);
        let mut call = pin!(self.admin.call(&request));
        loop {
            self.heartbeats().await;
            match timeout(Duration::from_secs(1), &mut call).await {
                Ok(Response::Admin(answer)) => return Ok(answer),
                Ok(Response::Refused(refusal)) => return Err(refusal),
                Ok(other) => panic!("{other:?}"),
                Err(_) => {}
            }
        }
    }

    async fn status(&self) -> admin::Status {
        match self.ask(admin::Request::Status { node: String::new() }).await {
            Ok(admin::Response::Status(status)) => *status,
            other => panic!("{other:?}"),
        }
    }

    async fn losses(&self, names: &[&str]) -> Result<admin::Losses, Refusal> {
        let servers = names.iter().map(ToString::to_string).collect();
        match self.ask(admin::Request::Losses { servers }).await? {
            admin::Response::Losses(losses) => Ok(losses),
            other => panic!("{other:?}"),
        }
    }

    async fn assign(&self, name: &str, duty: ServerDuty) -> Result<(), Refusal> {
        let changes = ServerChanges { duty: Some(duty), ..ServerChanges::default() };
        self.ask(admin::Request::SetServer { name: name.to_owned(), changes }).await.map(drop)
    }

    fn leader(&self) -> Arc<Leadership> {
        self.monitors.running[0].monitor.leadership.borrow().clone().unwrap()
    }

    /// Returns the reads of these records since the last call.
    fn reads(&self, letters: &[u8]) -> usize {
        self.monitors.cluster.hosts[0].reads.take(letters)
    }

    /// Begins a walk that treats these servers as absent and never advances. Returns a function
    /// that ends it.
    fn stall_walk(&self, absent: &[usize]) -> impl FnOnce() + use<> {
        let leader = self.leader();
        let absent = BTreeSet::from_iter(absent.iter().map(|at| self.servers[*at].1));
        let number = {
            let state = &mut *leader.state.lock();
            let (outage, number) = (state.servers.outage(absent), state.walks.next_number());
            state.walks.ask(&outage, number, leader.clock.monotonic());
            state.walks.take_new();
            number
        };
        move || {
            let now = leader.clock.monotonic();
            leader.state.lock().walks.finished(number, Err(Refusal::NoLeader), now);
        }
    }
}

fn is_estimate(status: &admin::Status) -> bool {
    status.reasons.iter().any(|reason| reason.contains("upper bounds"))
}

fn is_still_counting<T>(answer: &Result<T, Refusal>) -> bool {
    matches!(answer, Err(Refusal::Malformed(why)) if why.starts_with(admin::STILL_COUNTING))
}

#[test]
fn with_one_domain_absent_the_records_read_do_not_grow_with_the_stripes() {
    simulate(async || {
        let mut filled = Filled::with(1000).await;
        let mut reads = Vec::new();
        for _ in 0..2 {
            filled.add(100).await;
            let total = filled.stripes.len() as u64;
            filled.reads(PER_STRIPE);
            filled.assign("a", ServerDuty::Maintenance).await.unwrap();
            let losses = filled.losses(&["a"]).await.unwrap();
            assert_eq!((losses.at_risk, losses.files_at_risk), (total, vec![filled.file]));
            reads.push(filled.reads(PER_STRIPE));

            filled.restart(0).await;
            let status = filled.status().await;
            filled.ask(admin::Request::Outlook { without: Vec::new() }).await.unwrap();
            assert_eq!((status.stripes.at_risk, status.stripes.missing_shards), (total, total));
            assert!(!is_estimate(&status));
            assert_eq!(filled.reads(PER_STRIPE), 0);
            filled.list(0, &filled.shards_of_a()).await;
            filled.assign("a", ServerDuty::Serve).await.unwrap();
        }
        assert_eq!(reads[0], reads[1]);
    });
}

#[test]
fn status_follows_a_change_of_parity_at_once_and_reads_no_stripe() {
    simulate(async || {
        let filled = Filled::with(10).await;
        for (parity, at_risk) in [(2, 10), (1, 0)] {
            let changes = VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
            filled.ask(admin::Request::SetVolume { directory: Ino::ROOT, changes }).await.unwrap();
            filled.reads(PER_STRIPE);
            let status = filled.status().await;
            assert_eq!(filled.leader().outlook(&[]).await.unwrap().domains_to_spare, 1);
            assert_eq!((status.stripes.at_risk, filled.reads(PER_STRIPE)), (at_risk, 0));
            assert!(!is_estimate(&status));
        }
    });
}

#[test]
fn status_does_not_read_the_shards_of_a_draining_or_wiped_server() {
    simulate(async || {
        let filled = Filled::with(1100).await;
        // This stops the planner, whose reads would be counted too.
        filled.leader().is_read_only.store(true, Ordering::Relaxed);
        filled.assign("b", ServerDuty::Drain).await.unwrap();
        filled.list(0, &[]).await;
        let _stalled = filled.stall_walk(&[]);
        filled.reads(PER_STRIPE);
        let status = filled.status().await;
        assert_eq!(filled.reads(PER_STRIPE), 0);
        assert_eq!(status.servers[1].shards_left, Some(1100));
        assert_eq!((status.stripes.at_risk, status.rebuild.unwrap().shards_left), (1100, 2200));
        assert!(is_estimate(&status));
    });
}

#[test]
fn status_reports_bounds_while_a_walk_is_slow_and_no_error_until_it_knows() {
    simulate(async || {
        let mut filled = Filled::with(10).await;
        filled.restart(0).await;
        filled.restart(1).await;
        let end_walk = filled.stall_walk(&[0, 1]);
        let status = filled.status().await;
        assert_eq!((status.stripes.at_risk, status.stripes.unreadable), (10, 0));
        assert!(is_estimate(&status) && status.health == Health::Warn, "{status:?}");

        end_walk();
        assert_eq!(filled.losses(&[]).await.unwrap().unreadable, 10);
        let status = filled.status().await;
        assert!(!is_estimate(&status) && status.health == Health::Error, "{status:?}");

        // The error stays while the next walk runs.
        let _stalled = filled.stall_walk(&[0, 1]);
        filled.client.create(b"another").await;
        let status = filled.status().await;
        assert!(is_estimate(&status) && status.stripes.unreadable == 10, "{status:?}");
    });
}

#[test]
fn commands_that_stop_servers_wait_for_a_walk_that_began_after_they_asked() {
    simulate(async || {
        let mut filled = Filled::with(1).await;
        assert_eq!(filled.losses(&["a", "b"]).await.unwrap().unreadable, 1);
        filled.add(1).await;
        filled.assign("a", ServerDuty::Maintenance).await.unwrap();

        let end_walk = filled.stall_walk(&[0, 1]);
        assert!(is_still_counting(&filled.assign("b", ServerDuty::Maintenance).await));
        assert!(is_still_counting(&filled.losses(&["b"]).await));
        end_walk();
        // The repeated request accepts a walk that another caller began in between.
        let other = filled.monitors.peer(0, Role::Client, "admin").await;
        other.call(&Request::Admin(admin::Request::Losses { servers: vec!["b".to_owned()] })).await;
        let walks = filled.leader().state.lock().walks.next_number();
        assert_eq!(filled.losses(&["b"]).await.unwrap().unreadable, 2);
        assert_eq!(filled.leader().state.lock().walks.next_number(), walks);

        let refusal = filled.assign("b", ServerDuty::Maintenance).await.unwrap_err();
        assert!(refusal.to_string().contains("2 stripes could not be read"), "{refusal}");
    });
}

#[test]
fn a_lost_shard_is_forgotten_when_its_stripe_is_deleted() {
    simulate(async || {
        let mut filled = Filled::with(2).await;
        filled.list(0, &[]).await;
        let truncate = Op::Truncate { ino: filled.file, size: 4096, mtime: None };
        filled.client.mutate(truncate).await.unwrap();
        let ((peer, server, epoch), shards) = (&filled.servers[0], filled.shards_of_a());
        let reaped = shards.clone();
        peer.heartbeat(Heartbeat { reaped, ..quiet_heartbeat(*server, *epoch) }).await;
        assert_eq!(
            filled.leader().state.lock().servers.lost().to_set(),
            [(shards[0], *server)].into()
        );
    });
}

#[test]
fn a_new_server_causes_no_scan_for_crowded_stripes() {
    simulate(async || {
        let filled = Filled::with(10).await;
        filled.reads(PER_STRIPE);
        let _new = server(&filled.monitors.cluster, &filled.monitors.running[0], "e").await;
        // A pass of the planner takes a few of its ticks.
        sleep(Duration::from_secs(3)).await;
        assert_eq!(filled.reads(PER_STRIPE), 0);
    });
}

#[test]
fn a_listing_reads_one_stripe_for_each_shard_and_compares_its_hash() {
    simulate(async || {
        let filled = Filled::with(50).await;
        let shards = filled.shards_of_a();
        filled.reads(b"S");
        filled.list(0, &shards).await;
        assert_eq!(filled.reads(b"SZG"), 50);

        let (store, server) = (&*filled.monitors.cluster.hosts[0].store, filled.servers[0].1);
        let (all, as_of) =
            ((Listing::ALL.first(), Listing::ALL.end()), query::op_seq(store).unwrap());
        let mut present = Vec::from_iter(shards.iter().map(|shard| (*shard, ShardHash::default())));
        present[7].1 = ShardHash([1; 16]);
        assert_eq!(
            query::compare(store, server, all, as_of, &present).unwrap().missing,
            [shards[7]]
        );
    });
}

impl Filled {
    /// Writes every other block of a file, so that each is an extent of its own.
    async fn scatter(&mut self, ino: Ino, blocks: u32) {
        for first in (0..blocks).step_by(250) {
            let id = StripeId(self.client.stripes.next().unwrap());
            let Op::Commit(mut many) = commit(&self.servers[..2], id, ino) else {
                panic!("a commit")
            };
            let one = many.pieces[0];
            let piece = |at: u32| {
                let (file_offset, stripe_offset) = (u64::from(first + at) * 8192, at * 4096);
                CommitPiece {
                    piece: StripePiece { file_offset, stripe_offset, ..one.piece },
                    ..one
                }
            };
            (many.pieces, many.stripe.length) = ((0..250).map(piece).collect(), 250 * 4096);
            self.client.mutate(Op::Commit(many)).await.unwrap();
        }
    }

    /// Applies an action without waking the leader's background tasks.
    async fn apply(&self, action: Action) {
        assert_eq!(self.monitors.running[0].submit(action).await.unwrap(), Outcome::Done);
    }

    /// Leaves this many blocks in a volume that only the snapshot "old" refers to.
    async fn leave_history(&mut self, directory: Ino, blocks: u32) {
        let ino = Ino(self.client.inodes.next().unwrap());
        self.client.mutate(create(ino, directory, b"image")).await.unwrap();
        self.scatter(ino, blocks).await;
        self.apply(Action::CreateSnapshot { directory, name: "old".to_owned() }).await;
        self.scatter(ino, blocks).await;
    }

    /// Wakes the freeing task, and returns the number of log entries until the condition holds.
    async fn entries_until(&self, condition: impl Fn(&dyn Read) -> bool) -> u64 {
        let leader = self.leader();
        let before = leader.group().applied;
        leader.orphaned.notify_one();
        until("it is freed", || condition(&*leader.store)).await;
        leader.group().applied - before
    }
}

fn delete_old(directory: Ino) -> Action {
    Action::DeleteSnapshot { directory, name: "old".to_owned() }
}

#[test]
fn one_log_entry_frees_hundreds_of_blocks_of_history() {
    simulate(async || {
        let mut filled = Filled::with(0).await;
        filled.monitors.wait_until_idle().await;
        filled.leave_history(Ino::ROOT, 1500).await;
        filled.apply(delete_old(Ino::ROOT)).await;
        let entries = filled.entries_until(|read| query::to_sweep(read).unwrap().is_empty()).await;
        assert!((1..=1500 / 300).contains(&entries), "{entries}");
    });
}

#[test]
fn a_large_history_does_not_hold_up_that_of_another_volume() {
    simulate(async || {
        let mut filled = Filled::with(0).await;
        let directory = Ino(filled.client.inodes.next().unwrap());
        let Op::Create(file) = create(directory, Ino::ROOT, b"volume") else { panic!("a create") };
        let new = Create { kind: FileKind::Directory, open: false, ..file };
        filled.client.mutate(Op::Create(new)).await.unwrap();
        filled.client.mutate(Op::Release { ino: directory }).await.unwrap();
        filled.apply(Action::CreateVolume { directory, changes: VolumeChanges::default() }).await;
        filled.monitors.wait_until_idle().await;
        filled.leave_history(Ino::ROOT, 1500).await;
        filled.leave_history(directory, 250).await;
        filled.apply(delete_old(Ino::ROOT)).await;
        filled.apply(delete_old(directory)).await;

        let leader = filled.leader();
        let last = leader.sweep_snapshots(None).await.unwrap();
        leader.sweep_snapshots(last).await.unwrap();
        assert_eq!(query::to_sweep(&*leader.store).unwrap(), [VolumeId::ROOT]);
    });
}

#[test]
fn small_files_that_only_a_snapshot_has_kept_share_log_entries() {
    simulate(async || {
        let mut filled = Filled::with(0).await;
        let names = Vec::from_iter((0..100).map(|number: u8| number.to_string()));
        for name in &names {
            filled.file = filled.client.create(name.as_bytes()).await;
            filled.add(1).await;
        }
        filled.apply(Action::SetHistory { directory: Ino::ROOT, days: 0 }).await;
        filled.monitors.wait_until_idle().await;
        filled.apply(Action::CreateSnapshot { directory: Ino::ROOT, name: "old".to_owned() }).await;
        let replies = filled
            .client
            .mutate_all(names.iter().map(|name| unlink(name.as_bytes())).collect())
            .await;
        let pin = |reply| match reply {
            Ok(Reply::Removed(Removed { attr, .. })) => (attr.ino, 1),
            other => panic!("{other:?}"),
        };
        let (session, pins) = (filled.client.session, replies.into_iter().map(pin).collect());
        filled.client.peer.call(&Request::Unpin { session, pins }).await;
        let kept = |read: &dyn Read| query::usage(read, VolumeId::ROOT.past()).unwrap().inodes;
        filled
            .entries_until(|read| kept(read) == 100 && query::doomed(read, 1).unwrap().is_empty())
            .await;

        filled.apply(delete_old(Ino::ROOT)).await;
        let entries = filled.entries_until(|read| kept(read) == 0).await;
        assert!(entries < 20, "{entries}");
    });
}

#[test]
fn a_listing_does_not_hide_damage_that_was_reported_before_the_commit() {
    simulate(async || {
        let mut filled = Filled::with(0).await;
        let (peer, server, epoch) = &filled.servers[0];
        let lost =
            vec![ShardId { stripe: StripeId(filled.client.stripes.start), index: ShardIndex(0) }];
        peer.heartbeat(Heartbeat { lost, ..quiet_heartbeat(*server, *epoch) }).await;
        filled.list(0, &[]).await;
        filled.add(1).await;
        assert_eq!(filled.losses(&[]).await.unwrap().at_risk, 1);
    });
}
