//! Follows the [change feed](okapifs_protocol::wire::feed) of a directory through its mount.
//!
//! [`inotify`] turns the changes into events for this machine's programs, in the [`batch`]es and
//! the order that those programs need.

mod batch;
pub mod inotify;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use data_encoding::HEXLOWER;
use rustix::io::Errno;

use crate::survey::Tree;
use okapifs_protocol::types::{ClusterId, Ino};
use okapifs_protocol::wire::feed::{ATTRIBUTE, Cursor, Polled};
use okapifs_protocol::wire::survey::PAGE_BYTES_MAX;
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::quoted;
use okapifs_text::print;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// It holds no descriptor between polls, so that the directory can be unmounted.
pub struct Watcher {
    dir: PathBuf,
    /// The directory that the first poll has found, and the cursor.
    position: Option<((ClusterId, Ino), Cursor)>,
    due: Instant,
    is_failing: bool,
}

impl Watcher {
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        Tree::new(&Dir::open(dir).context("name a directory on an OkapiFS mount")?)?;
        Ok(Self {
            dir: dir.canonicalize()?,
            position: None,
            due: Instant::now(),
            is_failing: false,
        })
    }

    fn is_due(&self) -> bool {
        Instant::now() >= self.due
    }

    /// Waits until a poll is due, and returns its page. Returns `None` during an outage.
    pub fn poll(&mut self) -> anyhow::Result<Option<Polled>> {
        std::thread::sleep(self.due.saturating_duration_since(Instant::now()));
        let (shown, answer) = (quoted(&self.dir), self.ask());
        self.due = Instant::now() + POLL_INTERVAL;
        let gone = || {
            format!(
                "{shown} was moved, removed or unmounted: run the command again when it is back"
            )
        };
        let polled: Polled = match answer {
            Ok(value) => {
                decode(&value).context("the mount runs another release: run `okapifs upgrade`")?
            }
            Err(Errno::NODATA | Errno::NOTSUP) if self.position.is_none() => bail!(
                "this needs an OkapiFS mount, and root outside a container: run the command on the host, with sudo"
            ),
            Err(Errno::NODATA | Errno::NOTSUP | Errno::NOENT | Errno::NOTDIR) => bail!(gone()),
            Err(Errno::ACCESS) => {
                bail!("{shown} is outside this client's subtree: name a directory inside it")
            }
            Err(errno) => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    print::note(format_args!(
                        "waiting for {shown} ({errno}): see `okapifs status`"
                    ));
                }
                return Ok(None);
            }
        };
        let before = self.position.replace((polled.dir, polled.page.next));
        ensure!(before.is_none_or(|(dir, _)| dir == polled.dir), gone());
        if std::mem::take(&mut self.is_failing) || before.is_none() {
            print::note(format_args!("watching {shown}"));
        }
        if polled.page.is_full {
            self.due = Instant::now();
        }
        Ok(Some(polled))
    }

    fn ask(&self) -> Result<Vec<u8>, Errno> {
        let cursor = self.position.map(|(_, cursor)| cursor);
        let name = format!("{ATTRIBUTE}{}", HEXLOWER.encode(&encode(&cursor)));
        let mut value = Vec::with_capacity(PAGE_BYTES_MAX);
        rustix::fs::getxattr(&self.dir, name, rustix::buffer::spare_capacity(&mut value))?;
        Ok(value)
    }
}
