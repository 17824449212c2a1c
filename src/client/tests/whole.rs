//! End-to-end tests of the client, in which the test plays the kernel and [`super::fakes`] plays
//! the cluster.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::fakes::{FakeMonitors, FakeShards, Mood, credit};
use crate::client::fs::{Allocate, Caller, Changed, Fs, Handle, OpenMode, Place, SetAttr};
use crate::client::net::avoided::Avoided;
use crate::client::net::link::{Monitors, Shards};
use crate::client::session::Session;
use crate::client::write::core::replay::{DIRTY, Replay};
use crate::client::write::freeze::{StripeBuilder, Which};
use crate::client::{Config, Kernel, Stale};
use crate::crypto::{Authority, Credentials, Role};
use crate::env::clock::{Clock, SystemClock};
use crate::env::sim::ManualClock;
use crate::types::{Attr, ClusterId, Epoch, Errno, Ino, LeaseStamp, Program, Timestamp, VolumeId};
use crate::wire::metadata::{ClientInfo, Notice};
use crate::wire::mutations::RenameMode;

pub(super) struct Mounted {
    pub(super) fs: Arc<Fs>,
    pub(super) monitors: Arc<FakeMonitors>,
    pub(super) shards: Arc<FakeShards>,
    notices: mpsc::UnboundedSender<Notice>,
}

pub(super) const BOTH: OpenMode =
    OpenMode { read: true, write: true, append: false, sync: false, no_atime: false };

pub(super) async fn mounted() -> Mounted {
    mounted_with(config()).await
}

pub(super) async fn mounted_with(config: Config) -> Mounted {
    mounted_at(config, Arc::new(SystemClock::new())).await
}

pub(super) async fn mounted_at(config: Config, clock: Arc<dyn Clock>) -> Mounted {
    let monitors = Arc::new(FakeMonitors::default());
    let shards = Arc::new(FakeShards::default());
    let asked = Arc::clone(&monitors) as Arc<dyn Monitors>;
    let (session, lost) = Session::open(asked, clock, client_info()).await.expect("a session");
    let (notices, told) = mpsc::unbounded_channel();
    let servers = Arc::clone(&shards) as Arc<dyn Shards>;
    let fs = Fs::assemble(config, session, (servers, Arc::default()), told, lost);
    Mounted { fs, monitors, shards, notices }
}

pub(super) fn client_info() -> ClientInfo {
    ClientInfo {
        node: String::new(),
        boot: String::new(),
        run_lock: String::new(),
        host: String::new(),
        mountpoint: String::new(),
        pid: 1,
        program: Program::this(),
    }
}

pub(super) fn config() -> Config {
    let now = SystemClock::new().now();
    let authority = Authority::create(ClusterId(7), now).expect("an authority");
    let issued = authority.issue(Role::Client, "test", now).expect("a certificate");
    let credentials =
        Credentials::from_pem(authority.cert_pem(), &issued.cert_pem, &issued.key_pem);
    Config {
        monitors: vec![],
        subdir: vec![],
        credentials: credentials.expect("credentials"),
        mountpoint: String::new(),
        run_dir: "/nowhere".into(),
        config_dir: "/nowhere".into(),
        remember: None,
        read_only: false,
        no_atime: true,
        sync_on_close: false,
    }
}

impl Mounted {
    pub(super) async fn create(&self, name: &str) -> (Ino, Handle) {
        let caller = Caller { uid: 0, gid: 0, umask: 0o022 };
        let created = self.fs.create(caller, Ino::ROOT, name.as_bytes(), 0o644, BOTH).await;
        let (attr, handle) = created.expect("created");
        (attr.ino, handle)
    }

    pub(super) async fn write(&self, handle: Handle, offset: u64, data: &[u8]) {
        if self.fs.try_write(handle, Place::At(offset), data).is_none() {
            let data = Bytes::copy_from_slice(data);
            self.fs.write(handle, Place::At(offset), data, false).await.expect("written");
        }
    }

    pub(super) async fn read(&self, handle: Handle, offset: u64, size: u32) -> Vec<u8> {
        let parts = match self.fs.try_read(handle, offset, size) {
            Some(parts) => parts,
            None => self.fs.read(handle, offset, size).await,
        };
        parts.expect("read").concat()
    }

    /// Closes the file and waits until the grant is given back.
    pub(super) async fn close(&self, ino: Ino, handle: Handle) {
        self.fs.release(handle).await;
        self.fs.sync_all().await.expect("committed");
        let released = async {
            while self.monitors.is_held(ino) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), released).await.expect("released");
    }

    pub(super) async fn write_and_close(&self, name: &str, content: &[u8]) -> Ino {
        let (ino, handle) = self.create(name).await;
        for (at, part) in content.chunks(1 << 20).enumerate() {
            self.write(handle, (at as u64) << 20, part).await;
        }
        self.close(ino, handle).await;
        ino
    }

    pub(super) async fn check(&self, ino: Ino, content: &[u8]) {
        let handle = self.fs.open(ino, BOTH).await.expect("opened");
        for at in (0..content.len()).step_by(300_000) {
            let end = content.len().min(at + 300_000);
            let read = self.read(handle, at as u64, 300_000).await;
            assert!(read == content[at..end], "bytes {at}..{end}");
        }
        self.fs.release(handle).await;
    }
}

pub(super) fn content(length: usize) -> Vec<u8> {
    let mut state = 88_172_645_463_325_252_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    (0..length.div_ceil(8)).flat_map(|_| next().to_le_bytes()).take(length).collect()
}

#[tokio::test]
async fn a_stream_comes_back_as_it_was_written() {
    let mounted = mounted().await;
    let data = content((20 << 20) + 4321);
    let ino = mounted.write_and_close("a", &data).await;
    assert_eq!(mounted.monitors.attr(ino).size, data.len() as u64);
    mounted.check(ino, &data).await;
    let widths = mounted.monitors.widths();
    assert!(widths.len() <= 4 && widths.iter().all(|width| *width == (2, 1)), "{widths:?}");
}

#[tokio::test]
async fn many_small_files_share_a_stripe_and_bring_their_md5() {
    // Time stands still, or a busy machine would send some files early because of their age.
    let mounted = mounted_at(config(), Arc::new(ManualClock::new(Timestamp::default()))).await;
    let mut files = Vec::new();
    for at in 0..300 {
        let (ino, handle) = mounted.create(&format!("f{at}")).await;
        mounted.write(handle, 0, &content(at * 7)).await;
        mounted.fs.release(handle).await;
        files.push((ino, content(at * 7)));
    }
    mounted.fs.sync_all().await.expect("committed");
    assert!(mounted.monitors.widths().len() <= 3, "{:?}", mounted.monitors.widths());
    for (ino, data) in &files {
        mounted.check(*ino, data).await;
        let md5 = mounted.fs.getxattr(*ino, b"user.okapifs.md5").await.expect("an MD5");
        let digest: [u8; 16] = <md5::Md5 as md5::Digest>::digest(data).into();
        let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(md5, hex.into_bytes());
    }
}

#[tokio::test]
async fn partial_blocks_are_completed_from_what_is_committed() {
    let mounted = mounted().await;
    let mut data = content(50_000);
    let ino = mounted.write_and_close("a", &data).await;
    let handle = mounted.fs.open(ino, BOTH).await.expect("opened");
    for offset in [10usize, 4090, 20_001, 49_990] {
        mounted.write(handle, offset as u64, &[7; 100]).await;
        data.resize(data.len().max(offset + 100), 0);
        data[offset..offset + 100].fill(7);
    }
    assert_eq!(mounted.fs.getattr(ino).await.expect("attributes").size, data.len() as u64);
    mounted.check(ino, &data).await;
    mounted.close(ino, handle).await;
    mounted.check(ino, &data).await;
}

#[tokio::test]
async fn a_range_is_copied_within_its_own_file() {
    let mounted = mounted().await;
    let mut data = content(100_000);
    let ino = mounted.write_and_close("a", &data).await;
    let handle = mounted.fs.open(ino, BOTH).await.expect("opened");
    let copied = mounted.fs.copy_range(handle, 4096, handle, 40_960, 20_480).await;
    assert_eq!(copied.expect("copied"), 20_480);
    data.copy_within(4096..24_576, 40_960);
    mounted.check(ino, &data).await;
    let ragged = mounted.fs.copy_range(handle, 1, handle, 40_960, 100).await;
    assert_eq!(ragged, Err(Errno::NotSupported), "the kernel copies bytes then");
    mounted.close(ino, handle).await;
    mounted.check(ino, &data).await;
}

#[tokio::test]
async fn truncation_leaves_zeros_behind() {
    let mounted = mounted().await;
    let mut data = content(30_000);
    let ino = mounted.write_and_close("a", &data).await;
    let size = |size| SetAttr { size: Some(size), ..SetAttr::default() };
    mounted.fs.setattr(ino, size(10_001)).await.expect("cut");
    let attr = mounted.fs.setattr(ino, size(20_000)).await.expect("grown");
    assert_eq!(attr.size, 20_000);
    data.truncate(10_001);
    data.resize(20_000, 0);
    mounted.check(ino, &data).await;
}

#[tokio::test]
async fn a_time_that_a_program_sets_outlives_the_writes_before_it() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &content(5000)).await;
    let mtime = Timestamp { seconds: 1_000_000, nanos: 5 };
    let set = SetAttr { mtime: Some(mtime), ..SetAttr::default() };
    assert_eq!(mounted.fs.setattr(ino, set).await.expect("set").mtime, mtime);
    mounted.close(ino, handle).await;
    assert_eq!(mounted.monitors.attr(ino).mtime, mtime);
}

#[tokio::test]
async fn new_content_does_not_wait_when_the_old_is_gone() {
    // Time stands still: nothing is ever written because it is old.
    let clock = Arc::new(ManualClock::new(Timestamp::default()));
    let mounted = mounted_at(config(), clock).await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, b"old content").await;
    mounted.fs.fsync(handle).await.expect("durable");
    let cut = SetAttr { size: Some(0), ..SetAttr::default() };
    mounted.fs.setattr(ino, cut).await.expect("cut");
    mounted.write(handle, 0, b"new").await;
    mounted.fs.flush(handle, false).await.expect("closed");
    let committed = async {
        while mounted.monitors.attr(ino).size != 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), committed).await.expect("it is on its way");
}

#[tokio::test]
async fn room_behind_the_end_is_not_that_of_what_is_there() {
    let mounted = mounted().await;
    let (_, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &content(1 << 20)).await;
    let reserve = async |offset, length| {
        let what = Allocate::Reserve { keep_size: true };
        mounted.fs.fallocate(handle, offset, length, what).await
    };
    let room = 1 << 40;
    assert_eq!(reserve(1 << 20, room).await, Ok(()));
    assert_eq!(reserve(0, room + (1 << 20)).await, Ok(()));
    assert_eq!(reserve(1 << 20, room + 1).await, Err(Errno::NoSpace));
}

#[tokio::test]
async fn a_recall_has_everything_committed_and_released() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let data = content(100_000);
    mounted.write(handle, 0, &data).await;
    mounted.notices.send(Notice::Recall(vec![ino])).expect("heard");
    let released = async {
        while mounted.monitors.is_held(ino) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), released).await.expect("released");
    assert_eq!(mounted.monitors.attr(ino).size, 100_000);
    mounted.write(handle, 100_000, b"more").await;
    mounted.close(ino, handle).await;
    mounted.check(ino, &[&data[..], b"more"].concat()).await;
}

/// One commit has two pieces of the file: the first is refused, and the second gives the grant back.
#[tokio::test]
async fn what_the_quota_refuses_does_not_keep_the_grant() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &[1; 4096]).await;
    mounted.write(handle, 1 << 20, &[2; 4096]).await;
    mounted.monitors.over_quota.store(1, Ordering::Relaxed);
    mounted.fs.release(handle).await;
    mounted.fs.sync_all().await.expect_err("half of it is lost");
    assert!(!mounted.monitors.is_held(ino), "given back");
    let file = mounted.fs.files.find(ino);
    assert!(file.is_none_or(|file| !file.state.lock().grant.is_held()), "nobody has it");
}

#[tokio::test]
async fn a_refused_commit_is_written_again_beneath_newer_data() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let mut data = content(9 << 20);
    mounted.monitors.refuse_commits.store(2, Ordering::Relaxed);
    for (at, part) in data.chunks(1 << 20).enumerate() {
        mounted.write(handle, (at as u64) << 20, part).await;
    }
    mounted.write(handle, 4096, &[9; 8192]).await;
    data[4096..12_288].fill(9);
    mounted.fs.fsync(handle).await.expect("durable");
    mounted.check(ino, &data).await;
    mounted.close(ino, handle).await;
    mounted.check(ino, &data).await;
}

#[tokio::test]
async fn servers_that_die_or_hang_make_stripes_narrower() {
    for mood in [Mood::Dead, Mood::Hung] {
        let mounted = mounted().await;
        let data = content(9 << 20);
        mounted.shards.set(2, mood);
        let begin = std::time::Instant::now();
        let ino = mounted.write_and_close("a", &data).await;
        assert!(begin.elapsed() < Duration::from_secs(4), "{:?}", begin.elapsed());
        assert!(mounted.monitors.widths().iter().all(|width| *width == (1, 1)));
        mounted.check(ino, &data).await;
    }
}

#[tokio::test]
async fn a_server_that_was_started_again_is_avoided_no_more() {
    let avoided = Avoided::new(Arc::new(FakeShards::default()));
    let mut map = FakeMonitors::placement();
    let [server, other] = [map.servers[0].id, map.servers[1].id];
    avoided.add(server, &map);
    avoided.add(other, &map);
    map.servers[0].epoch = Epoch(2);
    assert_eq!(avoided.all(&map), [other]);
    assert!(avoided.contains(other, &map) && !avoided.contains(server, &map));
}

#[tokio::test]
async fn full_servers_are_asked_again_before_there_is_no_room() {
    let mounted = mounted().await;
    let data = content(3 << 20);
    mounted.shards.set(2, Mood::Full);
    let first = mounted.write_and_close("a", &data).await;
    mounted.shards.heal(2);
    mounted.shards.set(3, Mood::Full);
    let second = mounted.write_and_close("b", &data).await;
    assert_eq!(mounted.monitors.widths(), [(1, 1), (1, 1)], "narrower, and as safe");
    mounted.check(first, &data).await;
    mounted.check(second, &data).await;

    mounted.shards.set(2, Mood::Full);
    let (_, handle) = mounted.create("c").await;
    mounted.write(handle, 0, &data).await;
    assert_eq!(mounted.fs.fsync(handle).await, Err(Errno::NoSpace));
    mounted.shards.heal(2);
    mounted.write_and_close("d", &data).await;
}

#[tokio::test]
async fn a_server_that_has_room_again_makes_the_next_stripe_wide() {
    let mounted = mounted().await;
    let data = content(3 << 20);
    mounted.shards.set(2, Mood::Full);
    mounted.write_and_close("a", &data).await;
    mounted.shards.heal(2);
    mounted.write_and_close("b", &data).await;
    assert_eq!(mounted.monitors.widths(), [(1, 1), (2, 1)]);
}

#[tokio::test]
async fn who_waits_for_servers_of_one_class_keeps_nobody_else_waiting() {
    let mounted = mounted().await;
    let data = content(9 << 20);
    let (_, waiting) = mounted.create("ssd").await;
    mounted.write(waiting, 0, &data).await;
    let waits = mounted.fs.fsync(waiting);
    assert!(tokio::time::timeout(Duration::from_millis(100), waits).await.is_err(), "no servers");

    let (other, handle) = mounted.create("other").await;
    mounted.write(handle, 0, &data).await;
    let soon = Duration::from_secs(5);
    let synced = tokio::time::timeout(soon, mounted.fs.fsync(handle)).await;
    assert_eq!(synced, Ok(Ok(())), "its servers are well");
    mounted.check(other, &data).await;

    let (_, full) = mounted.create("archive").await;
    let written = mounted.fs.write(full, Place::At(0), Bytes::from_static(b"more"), false);
    let written = tokio::time::timeout(soon, written).await;
    assert_eq!(written, Ok(Err(Errno::NoSpace)), "whatever else is on its way");
}

/// The machine was cut off while a program cut its file.
#[tokio::test]
async fn who_cuts_a_file_under_a_lost_session_does_so_under_the_next() {
    let mounted = mounted().await;
    let data = content(300_000);
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &data).await;
    mounted.fs.fsync(handle).await.expect("committed");
    mounted.monitors.evict();
    let cut = SetAttr { size: Some(100_000), ..SetAttr::default() };
    assert_eq!(mounted.fs.setattr(ino, cut).await.map(|attr| attr.size), Ok(100_000));
    mounted.monitors.evict();
    let punch = mounted.fs.fallocate(handle, 0, 8192, Allocate::Punch).await;
    assert_eq!(punch, Ok(()));
    mounted.monitors.evict();
    let dated = SetAttr { mtime: Some(Timestamp::default()), ..SetAttr::default() };
    assert_eq!(mounted.fs.setattr(ino, dated).await.map(|attr| attr.size), Ok(100_000));
    let expected = [vec![0; 8192], data[8192..100_000].to_vec()].concat();
    mounted.check(ino, &expected).await;
}

#[tokio::test]
async fn a_change_of_the_mode_that_crosses_a_commit_is_seen() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, b"content").await;
    let before = mounted.monitors.attr(ino);
    mounted.fs.fsync(handle).await.expect("committed");
    // The answer is from before that commit, and comes after it.
    mounted.fs.told(
        mounted.fs.session.id(),
        &Attr { mode: 0o600, xattrs: 1, ..before },
        Changed::Others,
    );
    let attr = mounted.fs.getattr(ino).await.expect("there");
    assert_eq!((attr.mode, attr.xattrs, attr.size), (0o600, 1, 7));
}

#[tokio::test]
async fn what_overwrites_takes_no_more_room() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let size = SetAttr { size: Some(1 << 30), ..SetAttr::default() };
    mounted.fs.setattr(ino, size).await.expect("longer");
    for _ in 0..10 {
        mounted.write(handle, 4096, &[7; 4096]).await;
        mounted.fs.fsync(handle).await.expect("committed");
    }
    assert_eq!(mounted.fs.getattr(ino).await.expect("there").stored, 4096);
}

/// Several threads write to a small file and sync it.
#[tokio::test]
async fn the_md5_of_a_file_that_is_written_to_while_it_is_gathered_is_that_of_its_end() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let file = mounted.fs.files.get(ino);
    mounted.write(handle, 0, b"first").await;
    let mut gathered = StripeBuilder::new(1, Which::Urgent, VolumeId::ROOT);
    gathered.add(&file, &mut file.state.lock());
    mounted.write(handle, 0, b"later").await;
    gathered.add(&file, &mut file.state.lock());
    let frozen = gathered.finish(true).expect("something");
    assert_eq!(frozen.pieces().len(), 1, "the later one is for the next stripe");
    assert_eq!(frozen.md5s().await[&ino], <[u8; 16]>::from(Md5::digest(b"first")));
}

#[tokio::test]
async fn missing_silent_and_damaged_shards_are_decoded_around() {
    for mood in [Mood::Dead, Mood::Hung, Mood::Lying] {
        for server in 1..=3 {
            let mounted = mounted().await;
            let data = content(3 << 20);
            let ino = mounted.write_and_close("a", &data).await;
            mounted.shards.set(server, mood);
            mounted.check(ino, &data).await;
        }
    }
}

#[tokio::test]
async fn what_any_shards_have_at_the_same_place_is_read() {
    let mounted = mounted().await;
    let data = content(3 << 20);
    let ino = mounted.write_and_close("a", &data).await;
    // Of each stripe no two shards are whole.
    for (server, block) in [(1, 5), (2, 9), (3, 70)] {
        mounted.shards.set(server, Mood::Rotten(block));
    }
    mounted.check(ino, &data).await;
}

#[tokio::test]
async fn what_was_cut_off_does_not_come_back_with_the_next_session() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &[1; 1000]).await;
    mounted.fs.fsync(handle).await.expect("durable");
    // It was on its way when the file was cut, and the session lost before that was done.
    let file = mounted.fs.files.get(ino);
    {
        let mut state = file.state.lock();
        let mut replay = Replay::new(state.map.dv(), 1000, None, Duration::ZERO);
        replay.add(DIRTY, vec![(0, vec![1; 5000].into())]);
        mounted.fs.flusher.restore(&file, &mut state, &replay);
    }
    mounted.fs.fsync(handle).await.expect("durable");
    assert_eq!(mounted.monitors.attr(ino).size, 1000);
}

/// The process was stopped for longer than its lease, say, and nobody has changed its files meanwhile.
#[tokio::test]
async fn what_was_not_committed_when_the_session_was_evicted_is_written_again() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let mut data = content(100_000);
    mounted.write(handle, 0, &data).await;
    mounted.fs.fsync(handle).await.expect("durable");
    for at in [50_000, 99_998] {
        mounted.write(handle, at, b"kept").await;
        data.resize(data.len().max(at as usize + 4), 0);
        data[at as usize..at as usize + 4].copy_from_slice(b"kept");
    }
    mounted.monitors.evict();
    mounted.fs.fsync(handle).await.expect("durable");
    assert_eq!(mounted.monitors.attr(ino).size, 100_002);
    mounted.check(ino, &data).await;
    mounted.write(handle, 60_000, b"more").await;
    data[60_000..60_004].copy_from_slice(b"more");
    mounted.create("b").await;
    mounted.close(ino, handle).await;
    mounted.check(ino, &data).await;
}

/// Some of it is dirty, some of it frozen, and lies over one another.
#[tokio::test]
async fn what_was_on_its_way_when_the_session_was_evicted_comes_in_its_order() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &content(100_000)).await;
    mounted.fs.fsync(handle).await.expect("durable");
    mounted.shards.set(1, Mood::Dead);
    mounted.shards.set(2, Mood::Dead);
    mounted.write(handle, 0, &[1; 8192]).await;
    let waits = mounted.fs.fsync(handle);
    tokio::time::timeout(Duration::from_millis(300), waits)
        .await
        .expect_err("one server is not enough");
    mounted.write(handle, 4096, &[2; 8192]).await;
    mounted.monitors.evict();
    mounted.fs.lookup(Ino::ROOT, b"a").await.expect("found");
    mounted.write(handle, 8192, &[3; 4096]).await;
    let mut data = content(100_000);
    data[..4096].fill(1);
    data[4096..8192].fill(2);
    data[8192..12_288].fill(3);
    let read = mounted.read(handle, 0, 12_288).await;
    assert!(read == data[..12_288], "as if nothing had happened");
    mounted.shards.heal(1);
    mounted.shards.heal(2);
    mounted.fs.fsync(handle).await.expect("durable");
    mounted.close(ino, handle).await;
    mounted.check(ino, &data).await;
}

/// Its shards are durable at last while the kernel still forgets what it had under the session before.
#[tokio::test]
async fn what_can_be_committed_only_after_its_session_was_evicted_is_written_again() {
    let mounted = mounted().await;
    let mut files = Vec::new();
    for name in ["a", "b"] {
        let (ino, handle) = mounted.create(name).await;
        mounted.write(handle, 0, b"before").await;
        mounted.fs.fsync(handle).await.expect("durable");
        files.push((ino, handle));
    }
    let servers = [1, 2, 3];
    servers.iter().for_each(|server| mounted.shards.set(*server, Mood::Dead));
    for (_, handle) in &files {
        mounted.write(*handle, 0, b"after ").await;
    }
    let waits = mounted.fs.fsync(files[0].1);
    tokio::time::timeout(Duration::from_millis(300), waits).await.expect_err("there is no server");
    let (mut pages, drained) = mounted.with_busy_kernel();
    mounted.monitors.evict();
    let lookup = tokio::spawn({
        let fs = Arc::clone(&mounted.fs);
        async move { fs.lookup(Ino::ROOT, b"a").await }
    });
    pages.recv().await.expect("it is to forget");
    servers.iter().for_each(|server| mounted.shards.heal(*server));
    let file = mounted.fs.files.find(files[0].0).expect("it is open");
    let set_aside = file.when(|state| state.grant.replay().is_some().then_some(()));
    tokio::time::timeout(Duration::from_secs(10), set_aside).await.expect("it is set aside");
    drained.send(()).expect("it is waited for");
    lookup.await.expect("no panic").expect("found");
    for (ino, handle) in files {
        let synced = tokio::time::timeout(Duration::from_secs(10), mounted.fs.fsync(handle));
        synced.await.expect("nobody waits for ever").expect("durable");
        mounted.close(ino, handle).await;
        mounted.check(ino, b"after ").await;
    }
}

/// As when a machine comes back to its network for a moment only.
#[tokio::test]
async fn a_session_may_be_lost_while_the_last_one_is_mourned() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, b"written").await;
    mounted.fs.fsync(handle).await.expect("durable");
    mounted.monitors.evict();
    mounted.monitors.evict_openers.store(1, Ordering::Relaxed);
    let goes_on = async {
        mounted.fs.lookup(Ino::ROOT, b"a").await.expect("found");
        while mounted.monitors.evict_openers.load(Ordering::Relaxed) > 0 {
            tokio::task::yield_now().await;
        }
        mounted.fs.lookup(Ino::ROOT, b"a").await.expect("found");
        mounted.close(ino, handle).await;
        mounted.check(ino, b"written").await;
    };
    tokio::time::timeout(Duration::from_secs(10), goes_on).await.expect("nobody waits for ever");
}

/// Nobody has heard of the loss, so whoever asks for all files hears of it, and the good old file is not given up for it.
#[tokio::test]
async fn what_was_lost_in_the_background_replaces_nothing() {
    let mounted = mounted().await;
    let (_, good) = mounted.create("good").await;
    mounted.write(good, 0, b"old").await;
    mounted.fs.fsync(good).await.expect("durable");
    let (ino, handle) = mounted.create("new").await;
    mounted.write(handle, 0, b"new").await;
    mounted.monitors.refuse_commits.store(9, Ordering::Relaxed);
    mounted.fs.release(handle).await;
    let file = mounted.fs.files.find(ino).expect("it is dirty");
    file.when(|state| state.failures.last.is_some().then_some(())).await;
    let replace = || mounted.fs.rename(Ino::ROOT, b"new", Ino::ROOT, b"good", RenameMode::Replace);
    assert_eq!(replace().await, Err(Errno::Io));
    mounted.fs.sync_all().await.expect("nothing is lost now");
    mounted.fs.tell_losses().expect_err("something was lost before");
    mounted.fs.tell_losses().expect("it is said once");
    assert_eq!(replace().await, Err(Errno::Io), "it is still not what was written");

    // Written anew from the beginning, it is.
    let empty = SetAttr { size: Some(0), ..SetAttr::default() };
    mounted.fs.setattr(ino, empty).await.expect("truncated");
    let again = mounted.fs.open(ino, BOTH).await.expect("opened");
    mounted.write(again, 0, b"new").await;
    mounted.fs.flush(again, true).await.expect("all is well");
    assert_eq!(replace().await, Err(Errno::NotSupported), "as far as these monitors can");
}

/// Whoever was to give the file up has nothing to do any more, however long it stays open.
#[tokio::test]
async fn a_recall_ends_with_the_session_that_it_was_of() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    let servers = [1, 2, 3];
    servers.iter().for_each(|server| mounted.shards.set(*server, Mood::Dead));
    mounted.write(handle, 0, b"written").await;
    mounted.notices.send(Notice::Recall(vec![ino])).expect("heard");
    let file = mounted.fs.files.find(ino).expect("it is open");
    file.when(|state| state.grant.is_recalled().then_some(())).await;
    mounted.monitors.evict();
    mounted.fs.lookup(Ino::ROOT, b"a").await.expect("found");
    servers.iter().for_each(|server| mounted.shards.heal(*server));
    mounted.fs.fsync(handle).await.expect("durable");
    let before = mounted.monitors.requests.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(200)).await;
    let asked = mounted.monitors.requests.load(Ordering::Relaxed) - before;
    assert!(asked < 10, "{asked} questions, and nobody did anything");
    mounted.close(ino, handle).await;
    mounted.check(ino, b"written").await;
}

/// The one who was cut off hears it once, and what it wrote is kept where the log says.
#[tokio::test]
async fn what_others_have_changed_meanwhile_is_not_overwritten() {
    let dir = tempfile::tempdir().expect("a directory");
    let mounted = mounted_with(Config { run_dir: dir.path().to_owned(), ..config() }).await;
    let (ino, handle) = mounted.create("a").await;
    let (removed, gone) = mounted.create("b").await;
    let (closed, handle_of_closed) = mounted.create("c").await;
    for handle in [handle, gone, handle_of_closed] {
        mounted.write(handle, 0, b"before").await;
        mounted.fs.fsync(handle).await.expect("durable");
        mounted.write(handle, 4096, b"written").await;
    }
    mounted.fs.release(handle_of_closed).await;
    mounted.monitors.evict();
    mounted.monitors.cut_by_another(ino);
    mounted.monitors.cut_by_another(closed);
    mounted.monitors.remove_by_another(removed);
    assert_eq!(mounted.fs.fsync(handle).await, Err(Errno::Io));
    mounted.fs.fsync(handle).await.expect("it is said once");
    assert_eq!(mounted.fs.fsync(gone).await, Err(Errno::Io));
    assert_eq!(mounted.fs.getattr(ino).await.expect("attributes").size, 0);
    // The file that was closed is settled by itself. This waits for it, and fails if it was not settled before.
    mounted.fs.sync_all().await.ok();
    mounted.write(handle, 0, b"after").await;
    mounted.close(ino, handle).await;
    mounted.check(ino, b"after").await;
    for ino in [ino, removed, closed] {
        let parked = dir.path().join(format!("parked/inode-{ino}-0"));
        let kept = std::fs::read(parked).expect("it is kept");
        assert_eq!(&kept[4096..], b"written");
    }
    let reopened = mounted.fs.open(closed, BOTH).await.expect("opened");
    assert_eq!(mounted.fs.flush(reopened, false).await, Err(Errno::Io), "nobody has said it yet");
    mounted.close(closed, reopened).await;
}

#[tokio::test]
async fn a_file_whose_last_commit_fails_for_good_can_be_used_again() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("a").await;
    mounted.write(handle, 0, &content(5000)).await;
    mounted.monitors.refuse_commits.store(9, Ordering::Relaxed);
    mounted.fs.release(handle).await;
    mounted.fs.sync_all().await.expect_err("it was refused too often");
    let again = async {
        let handle = mounted.fs.open(ino, BOTH).await.expect("opened");
        mounted.fs.flush(handle, false).await.expect_err("it says so");
        mounted.fs.fsync(handle).await.expect_err("that close may have been a child's");
        mounted.write(handle, 0, b"again").await;
        mounted.fs.fsync(handle).await.expect("durable");
        mounted.close(ino, handle).await;
    };
    tokio::time::timeout(Duration::from_secs(10), again).await.expect("nobody waits for ever");
}

/// A kernel that has locked whatever is being read: its first call is answered when `drained` says so, no other ever.
struct BusyKernel {
    asked: mpsc::UnboundedSender<Range<u64>>,
    drained: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Mounted {
    /// Returns the pages that the kernel is asked to drop, and the switch that lets it drop them.
    pub(super) fn with_busy_kernel(
        &self,
    ) -> (mpsc::UnboundedReceiver<Range<u64>>, oneshot::Sender<()>) {
        let (asked, pages) = mpsc::unbounded_channel();
        let (drained, is_drained) = oneshot::channel();
        self.fs.kernel_is(Arc::new(BusyKernel { asked, drained: Mutex::new(Some(is_drained)) }));
        (pages, drained)
    }
}

impl Kernel for BusyKernel {
    fn forget(&self, stale: Vec<Stale>) -> BoxFuture<'static, ()> {
        for pages in stale.into_iter().flat_map(|stale| stale.pages) {
            self.asked.send(pages).expect("the test looks");
        }
        let drained = self.drained.lock().take();
        async move {
            match drained {
                Some(drained) => drained.await.expect("told"),
                None => std::future::pending().await,
            }
        }
        .boxed()
    }

    fn hear_out(&self) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    fn forget_entirely(&self, _closed: Vec<Ino>) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    fn may_lose(&self, _others: Vec<Attr>) {}
}

#[tokio::test]
async fn pages_are_not_waited_for_that_wait_for_us() {
    let mounted = mounted().await;
    let (ino, handle) = mounted.create("f").await;
    mounted.write(handle, 0, &[7; 3 * 4096]).await;
    let (asked, mut pages) = mpsc::unbounded_channel();
    let (drained, is_drained) = oneshot::channel();
    let kernel = BusyKernel { asked, drained: Mutex::new(Some(is_drained)) };
    mounted.fs.kernel_is(Arc::new(kernel));
    let stamp = LeaseStamp::default();
    mounted.notices.send(Notice::Invalidate { stamp, inos: vec![ino] }).expect("heard");
    assert_eq!(pages.recv().await, Some(0..u64::MAX));
    // The kernel waits for what is being read, so that goes on.
    mounted.fs.begin_caching(handle, 0, 3 * 4096).await;
    drained.send(()).expect("it is waited for");
    assert_eq!(pages.recv().await, Some(0..3 * 4096));
    // From now on reads wait for the lease to be given back, and with it nobody waits for their pages.
    let read = async {
        tokio::join!(
            mounted.fs.begin_caching(handle, 0, 4096),
            mounted.fs.begin_caching(handle, 4096, 2 * 4096)
        )
    };
    tokio::time::timeout(Duration::from_secs(10), read).await.expect("nobody waits for ever");
}

#[tokio::test]
async fn two_renewals_at_once_do_not_use_up_the_credit() {
    let mounted = mounted().await;
    let session = &mounted.fs.session;
    session.spend_credit(VolumeId::ROOT, 1 << 20);
    tokio::join!(session.renew(), session.renew());
    assert_eq!(session.credit(credit().kind), 1 << 40);
}

/// Small numbers from a seed.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 20) % end
    }
}

/// Several programs write to one file, each to its own part, not in blocks, while the file is recalled again and
/// again and commits are refused: each reads what it wrote last, always.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_of_one_file_do_not_disturb_one_another() {
    const PART: u64 = 50_001;
    let mounted = Arc::new(mounted().await);
    let (ino, handle) = mounted.create("a").await;
    let writer = |mounted: Arc<Mounted>, number: u64| async move {
        let mut random = Random(number * 7919 + 1);
        let mut model = vec![0; PART as usize];
        for round in 0..150 {
            let start = random.below(PART);
            let length = (1 + random.below(12_000)).min(PART - start);
            let data = vec![random.below(255) as u8 + 1; length as usize];
            mounted.write(handle, number * PART + start, &data).await;
            model[start as usize..(start + length) as usize].copy_from_slice(&data);
            match random.below(10) {
                0 => mounted.fs.fsync(handle).await.expect("durable"),
                1 => drop(mounted.notices.send(Notice::Recall(vec![ino]))),
                2 => mounted.monitors.refuse_commits.store(1, Ordering::Relaxed),
                _ => {}
            }
            let read = mounted.read(handle, number * PART, PART as u32).await;
            assert!(read == model[..read.len()], "writer {number}, round {round}");
        }
        model
    };
    let writers: Vec<_> =
        (0..6).map(|number| tokio::spawn(writer(Arc::clone(&mounted), number))).collect();
    let mut content = Vec::new();
    for writer in writers {
        let model = tokio::time::timeout(Duration::from_secs(60), writer).await;
        content.extend(model.expect("nobody waits for ever").expect("no writer fails"));
    }
    mounted.monitors.refuse_commits.store(0, Ordering::Relaxed);
    let size = mounted.fs.getattr(ino).await.expect("attributes").size;
    content.truncate(size as usize);
    mounted.check(ino, &content).await;
    mounted.close(ino, handle).await;
    mounted.check(ino, &content).await;
}
