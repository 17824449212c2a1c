//! Scenarios of streams, which must fill their link without making other calls wait.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use tokio::{join, select};

use super::harness::{Client, SERVERS, calm_down, content, soon, until, waits};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::run::scenario;
use okapifs_client::fs::Handle;
use okapifs_protocol::types::{Ino, VolumeChanges};
use okapifs_runtime::sim::run::HOME;
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { mounts: 1, ..Shape::SMALL };
pub(super) const MIB: u64 = 1 << 20;
/// The size of the kernel's reads.
const READ_BYTES: u32 = 512 << 10;
pub(super) const OUTGOING: usize = 0;
const INCOMING: usize = 1;

#[test]
fn no_call_waits_behind_a_stream_at_10_megabits() {
    scenario(SHAPE, async |cluster| check_links(cluster, 10).await);
}

#[test]
fn no_call_waits_behind_a_stream_at_100_megabits() {
    scenario(SHAPE, async |cluster| check_links(cluster, 100).await);
}

#[test]
fn no_call_waits_behind_a_stream_at_1000_megabits() {
    scenario(SHAPE, async |cluster| check_links(cluster, 1000).await);
}

stories! { the_backlog_adapts_to_the_link_and_the_disks:
    waits_are_short_again_after_the_link_has_slowed_down,
    slow_flushes_still_get_four_whole_stripes_at_once,
}

stories! { all_kinds_of_writers_share_a_slow_link:
    unaligned_and_scattered_writes_are_limited_too,
    a_copy_of_small_files_and_a_stream_both_advance,
    steady_fsyncs_starve_no_other_file,
}

stories! { a_full_link_is_not_taken_for_a_hung_server:
    a_long_queue_does_not_fail_a_handshake,
    a_large_read_overtakes_a_copy,
    slow_concurrent_reads_are_not_hedged,
    queued_reads_do_not_time_out_while_data_arrives,
}

stories! { some_writes_never_wait_for_the_backlog:
    mapped_pages_and_recalled_files_do_not_wait,
    a_backlog_of_mapped_pages_blocks_no_other_writer,
    a_volume_with_too_few_servers_buffers_writes,
    a_waiting_write_does_not_delay_an_upgrade,
}

/// The link of the client's machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    megabits: u64,
    round_trip_ms: u64,
}

impl Link {
    pub(super) fn plug(megabits: u64, round_trip_ms: u64) -> Self {
        let link = Self { megabits, round_trip_ms };
        let round_trip = Duration::from_millis(link.round_trip_ms);
        world::get().network.lock().set_link(HOME, megabits, round_trip);
        link
    }

    pub(super) fn carried(self, direction: usize) -> u64 {
        world::get().network.lock().wires[&HOME][direction].carried
    }

    fn time_of(self, bytes: u64) -> Duration {
        Duration::from_micros(bytes * 8 / self.megabits)
    }

    /// The time in which the link carries one stripe of 2+1 shards.
    fn stripe_time(self) -> Duration {
        Duration::from_millis(500).clamp(self.time_of(3 * MIB), self.time_of(12 * MIB))
    }

    async fn assert_busy(self, direction: usize) {
        let (before, time) = (self.carried(direction), self.stripe_time() * 4);
        sleep(time).await;
        let share = self.time_of(self.carried(direction) - before).div_duration_f64(time);
        assert!(share >= 0.9, "{self:?}: direction {direction} is used to {share}");
    }

    fn assert_sent_once(self, direction: usize, needed: u64) {
        let carried = self.carried(direction);
        assert!(carried <= needed * 105 / 100, "{self:?}: {carried} bytes instead of {needed}");
    }

    async fn assert_prompt(self, what: &str, alone: Duration, call: impl Future) {
        let (took, limit) = (time(call).await, alone + self.stripe_time() * 4);
        assert!(took <= limit, "{self:?}: {what} takes {took:?}, but the limit is {limit:?}");
    }
}

impl Client<'_> {
    /// Writes a stream until `meanwhile` is done, and returns its length.
    async fn copy_during(&self, handle: Handle, meanwhile: impl Future) -> u64 {
        let (is_over, data) = (Cell::new(false), content(MIB as usize));
        let copy = async {
            let mut length = 0;
            while !is_over.get() {
                self.write(handle, length, &data).await;
                length += MIB;
            }
            self.fs.fsync(handle).await.unwrap();
            length
        };
        let meanwhile = async {
            meanwhile.await;
            is_over.set(true);
        };
        join!(copy, meanwhile).0
    }

    async fn save(&self) {
        let (_, handle) = self.synced(b"a document").await;
        self.fs.release(handle).await;
        self.fs.sync_directory(Ino::ROOT).await.unwrap();
    }

    async fn look_from_elsewhere(&self, ino: Ino) {
        self.other().fs.getattr(ino).await.unwrap();
    }

    /// Returns the times of a save and of another mount's `stat`, if a file has only a few unsaved
    /// bytes instead of a stream.
    async fn times_alone(&self) -> [Duration; 2] {
        let (ino, handle) = self.synced(b"old").await;
        self.write(handle, 0, b"new").await;
        let look = time(self.look_from_elsewhere(ino)).await;
        self.write(handle, 0, b"end").await;
        [time(self.save()).await, look]
    }

    async fn check_beside_copy(&self, link: Link, copy: Ino, [save, look]: [Duration; 2]) {
        link.assert_busy(OUTGOING).await;
        link.assert_prompt("a save", save, self.save()).await;
        link.assert_prompt("a stat", look, self.look_from_elsewhere(copy)).await;
    }

    async fn check_reading(&self, link: Link, ino: Ino, length: u64) {
        let read = async |handle, range: std::ops::Range<u64>| {
            for offset in range.step_by(READ_BYTES as usize) {
                self.read(handle, offset, READ_BYTES).await;
            }
        };
        let (handle, end) = (self.open(ino).await, length - MIB);
        let alone = time(self.read(handle, end, READ_BYTES)).await;
        let measure = async {
            sleep(link.stripe_time() + Duration::from_millis(12 * link.round_trip_ms)).await;
            link.assert_busy(INCOMING).await;
        };
        let position = Cell::new(0);
        let play = async {
            while position.get() < end {
                let offset = position.replace(position.get() + MIB);
                read(handle, offset..offset + MIB).await;
            }
        };
        select! {
            () = play => panic!("{link:?}: the file is too short"),
            () = measure => {}
        }
        link.assert_prompt("a seek", alone, read(handle, end + MIB / 2..length)).await;
        read(handle, position.get()..end).await;
        link.assert_sent_once(INCOMING, length);
    }
}

async fn time(call: impl Future) -> Duration {
    let began = Instant::now();
    call.await;
    began.elapsed()
}

async fn check_links(cluster: &Cluster, megabits: u64) {
    calm_down(cluster).await;
    for (name, round_trip_ms) in [("near", 1), ("far", 50)] {
        let story = async |client: &Client<'_>| {
            let link = Link::plug(megabits, round_trip_ms);
            let (alone, (ino, handle)) = (client.times_alone().await, client.create().await);
            let beside = async {
                sleep(link.stripe_time() * 2 + Duration::from_millis(12 * round_trip_ms)).await;
                client.check_beside_copy(link, ino, alone).await;
            };
            let length = client.copy_during(handle, beside).await;
            link.assert_sent_once(OUTGOING, length * 3 / 2);
            client.check_reading(link, ino, length).await;
        };
        Box::pin(Client::with(cluster, name, story)).await;
    }
}

async fn waits_are_short_again_after_the_link_has_slowed_down(client: &Client<'_>) {
    Link::plug(1000, 1);
    let (alone, (ino, handle)) = (client.times_alone().await, client.create().await);
    let beside = async {
        sleep(Duration::from_millis(300)).await;
        let link = Link::plug(50, 1);
        client.fs.fsync(handle).await.unwrap();
        client.check_beside_copy(link, ino, alone).await;
    };
    client.copy_during(handle, beside).await;
    assert!(client.widths(ino).iter().all(|width| *width == (2, 1)), "a stripe was sent again");
}

/// Compares a stream with one that comes from a mapping, which has no limit.
async fn slow_flushes_still_get_four_whole_stripes_at_once(client: &Client<'_>) {
    Link::plug(1000, 1);
    let data = Bytes::from(content(MIB as usize));
    let copy = async |is_mapped, mib| {
        let (ino, handle) = client.create().await;
        for offset in (0..mib).map(|at| at * MIB) {
            match is_mapped {
                true => client.fs.write_back(handle, offset, data.clone()).await,
                false => client.write(handle, offset, &data).await,
            }
        }
        // An fsync would place more stripes at once than a running stream does.
        until(|| client.saved(ino).size == mib * MIB).await;
    };
    let story = async {
        copy(false, 96).await;
        let limited = time(copy(false, 64)).await;
        let unlimited = time(copy(true, 64)).await;
        assert!(limited * 9 <= unlimited * 10, "{limited:?} against {unlimited:?}");
    };
    Fault::new(Kind::SlowFlush(500), &SERVERS).during(client.cluster, story).await;
}

async fn unaligned_and_scattered_writes_are_limited_too(client: &Client<'_>) {
    let (link, data) = (Link::plug(50, 1), content(MIB as usize));
    for step in [MIB, 3 * MIB] {
        let (_, handle) = client.create().await;
        client.write(handle, 0, &data[..600_000]).await;
        for number in 0..14 {
            client.write(handle, 600_000 + number * step, &data).await;
        }
        link.assert_prompt("an fsync", Duration::ZERO, client.fs.fsync(handle)).await;
    }
}

async fn a_copy_of_small_files_and_a_stream_both_advance(client: &Client<'_>) {
    let (link, data) = (Link::plug(50, 1), content(200_000));
    let files = join_all((0..60).map(|_| client.create())).await;
    let small_files = async {
        for (_, handle) in files {
            client.write(handle, 0, &data).await;
            client.fs.release(handle).await;
        }
        link.assert_prompt("a save", Duration::ZERO, client.save()).await;
    };
    let streamed = client.copy_during(client.create().await.1, small_files).await;
    assert!((10 * MIB..40 * MIB).contains(&streamed), "{streamed} bytes");
}

async fn steady_fsyncs_starve_no_other_file(client: &Client<'_>) {
    let (link, data, is_over) = (Link::plug(50, 1), content(64 << 10), Cell::new(false));
    let databases = join_all((0..32).map(|_| client.create())).await;
    let (ino, note) = client.create().await;
    let commit = async |(number, (_, handle))| {
        // Calls that begin together would share one stripe.
        sleep(Duration::from_millis(7) * number).await;
        while !is_over.get() {
            client.write(handle, 0, &data).await;
            client.fs.fsync(handle).await.unwrap();
        }
    };
    let others = async {
        sleep(link.stripe_time()).await;
        client.write(note, 0, b"note").await;
        link.assert_prompt("saving", Duration::ZERO, until(|| client.saved(ino).size == 4)).await;
        client.write(note, 4, b"more").await;
        link.assert_prompt("a sync", Duration::ZERO, soon(client.fs.sync_all())).await;
        let film = content(8 << 20);
        soon(client.synced(&film)).await;
        is_over.set(true);
    };
    join!(join_all((0..).zip(databases).map(commit)), others);
}

async fn a_long_queue_does_not_fail_a_handshake(client: &Client<'_>) {
    Link::plug(10, 600);
    let (ino, _) = soon(client.synced(&content(100_000))).await;
    assert_eq!(client.widths(ino), [(2, 1)]);
    Link::plug(1000, 1);
}

async fn a_large_read_overtakes_a_copy(client: &Client<'_>) {
    let handle = client.open(client.other().closed(&content(2 << 20)).await).await;
    let link = Link::plug(50, 1);
    let read = async {
        sleep(link.stripe_time() * 3 / 2).await;
        let took = time(client.read(handle, MIB, 1 << 20)).await;
        assert!(took < link.time_of(2 * MIB), "{took:?}");
    };
    client.copy_during(client.create().await.1, read).await;
    link.assert_sent_once(INCOMING, MIB);
}

/// The kernel keeps two reads of 1 MiB in flight.
async fn slow_concurrent_reads_are_not_hedged(client: &Client<'_>) {
    let handle = client.open(client.other().closed(&content(12 << 20)).await).await;
    let link = Link::plug(10, 1);
    let reads = stream::iter(0..12).map(|at| client.read(handle, at * MIB, 1 << 20));
    client.read(handle, 0, READ_BYTES).await;
    reads.buffered(2).count().await;
    link.assert_sent_once(INCOMING, 12 * MIB);
}

async fn queued_reads_do_not_time_out_while_data_arrives(client: &Client<'_>) {
    Link::plug(1000, 1);
    let data = content(6 << 20);
    let handle = client.open(client.other().closed(&data).await).await;
    Link::plug(1, 1);
    let parts = join_all((0..6).map(|at| client.read(handle, at * MIB, 1 << 20))).await;
    assert!(parts.concat() == data);
}

async fn mapped_pages_and_recalled_files_do_not_wait(client: &Client<'_>) {
    let link = Link::plug(10, 1);
    let [(_, copy), (_, mapped), (ino, handle)] =
        [client.create().await, client.create().await, client.create().await];
    let data = Bytes::from(content(300_000));
    client.write(copy, 0, &content(4 << 20)).await;
    let writes = async {
        client.fs.write_back(mapped, 0, data.clone()).await;
        let mut write = Box::pin(client.write(handle, 0, &data));
        waits(&mut write).await;
        select! {
            () = write => {}
            () = client.look_from_elsewhere(ino) => panic!("the recall has overtaken the write"),
        }
    };
    assert!(time(writes).await < link.stripe_time() / 2);
    client.fs.sync_all().await.unwrap();
}

async fn a_backlog_of_mapped_pages_blocks_no_other_writer(client: &Client<'_>) {
    let (link, data) = (Link::plug(50, 1), Bytes::from(content(MIB as usize)));
    let ((_, mapped), (_, handle)) = join!(client.create(), client.create());
    for offset in (0..32).map(|at| at * MIB) {
        client.fs.write_back(mapped, offset, data.clone()).await;
    }
    link.assert_prompt("a write", Duration::ZERO, client.write(handle, 0, &data)).await;
}

async fn a_volume_with_too_few_servers_buffers_writes(client: &Client<'_>) {
    Link::plug(1000, 1);
    let volume = client.volume(VolumeChanges::default()).await;
    let ((ino, handle), data) = (client.create_in(volume, "film").await, content(12 << 20));
    let writes = soon(client.write(handle, 0, &data));
    Fault::new(Kind::Pause, &SERVERS[1..]).during(client.cluster, writes).await;
    client.close(ino, handle).await;
    client.other().check(ino, &data).await;
}

async fn a_waiting_write_does_not_delay_an_upgrade(client: &Client<'_>) {
    Link::plug(10, 1);
    let [(_, copy), (_, first), (_, second)] =
        [client.create().await, client.create().await, client.create().await];
    let (data, patience) = (content(300_000), Duration::from_millis(20));
    client.write(copy, 0, &content(4 << 20)).await;
    let mut write = Box::pin(client.write(first, 0, &data));
    waits(&mut write).await;
    let pause = std::future::pending::<std::io::Result<()>>();
    select! {
        () = write => {}
        _ = client.fs.pause_and_freeze(pause, patience, patience) => panic!("the write still waits"),
    }
    // The limit applies again after an attempt that was given up.
    waits(client.write(second, 0, &data)).await;
}
