//! Counts the large shards that a server opens, before and after it has registered.
//!
//! Device reads cannot separate heads from directories and packs. inotify names each file, and it
//! keeps the opens in order with the appearance of the server's run file.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::anyhow;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The kernel drops events once 16,384 are waiting, so higher counts may be too low.
#[derive(Default)]
pub(crate) struct Opens {
    pub(crate) before_registration: u64,
    pub(crate) total: u64,
}

pub(crate) struct Watch {
    /// The thread ends when this is dropped.
    is_wanted: Sender<()>,
    thread: JoinHandle<anyhow::Result<Opens>>,
}

impl Watch {
    /// Begins to watch `server-1`.
    pub(crate) fn begin(cluster: &Cluster) -> anyhow::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&events, cluster.root().join("run"), WatchFlags::MOVED_TO)?;
        for number in 0..=u8::MAX {
            let directory = cluster.disks[0].home.join(format!("shards/{number:02x}"));
            inotify::add_watch(&events, directory, WatchFlags::OPEN)?;
        }
        let (is_wanted, wish) = mpsc::channel();
        Ok(Self { is_wanted, thread: thread::spawn(move || count(&events, &wish)) })
    }

    pub(crate) fn end(self) -> anyhow::Result<Opens> {
        drop(self.is_wanted);
        self.thread.join().map_err(|_| anyhow!("the thread that counts opens has panicked"))?
    }
}

fn count(events: &OwnedFd, wish: &Receiver<()>) -> anyhow::Result<Opens> {
    let mut buffer = vec![MaybeUninit::uninit(); 64 << 10];
    let mut reader = inotify::Reader::new(events, &mut buffer);
    let (mut opens, mut is_ending) = (Opens::default(), false);
    loop {
        match reader.next() {
            Ok(event) => match event.file_name().map_or(&[][..], |name| name.to_bytes()) {
                b"server-1.json" => opens.before_registration = opens.total,
                name => opens.total += u64::from(name.ends_with(b".shard")),
            },
            Err(Errno::AGAIN) if is_ending => return Ok(opens),
            Err(Errno::AGAIN) => {
                is_ending = wish.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Disconnected);
            }
            Err(error) => return Err(error.into()),
        }
    }
}
