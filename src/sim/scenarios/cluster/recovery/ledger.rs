//! A program that keeps creating and removing files, and knows which of them must exist.

use std::cell::RefCell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::draw;
use crate::cluster::Cluster;
use crate::files::{Files, content};
use okapifs_protocol::types::{Errno, Incarnation, OpSeq};

const SIZES: [usize; 4] = [1, 4096, 70_000, 300_000];

#[derive(Default)]
pub(super) struct Ledger {
    /// One for each file, whose name is its index.
    entries: RefCell<Vec<Entry>>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    size: usize,
    synced: Option<Acknowledged>,
    is_removal_tried: bool,
    removed: Option<Acknowledged>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) at: Instant,
    /// The incarnation of the mount's session when the call began.
    pub(super) incarnation: Incarnation,
}

impl Ledger {
    /// Writes one file or removes one, on that mount. Calls may fail.
    pub(super) async fn step(&self, cluster: &Cluster, mount: u16, may_remove: bool) {
        sleep(Duration::from_millis(200 + draw(1500))).await;
        let files = Files::on(cluster, mount);
        let incarnation = OpSeq(files.0.session().0).incarnation();
        let acknowledge = |result: Result<(), Errno>| {
            result.ok().map(|()| Acknowledged { at: Instant::now(), incarnation })
        };
        let count = self.entries.borrow().len();
        if may_remove && count > 0 && draw(3) == 0 {
            let at = draw(count as u64) as usize;
            if self.entries.borrow()[at].synced.is_none()
                || std::mem::replace(&mut self.entries.borrow_mut()[at].is_removal_tried, true)
            {
                return;
            }
            let removed = files.unlink(&at.to_string()).await.and(files.sync().await);
            self.entries.borrow_mut()[at].removed = acknowledge(removed);
        } else {
            let (name, size) = (count.to_string(), SIZES[draw(SIZES.len() as u64) as usize]);
            self.entries.borrow_mut().push(Entry {
                size,
                synced: None,
                is_removal_tried: false,
                removed: None,
            });
            let written = files.write_synced(&name, &content(&name, size)).await;
            self.entries.borrow_mut()[count].synced = acknowledge(written);
        }
    }

    /// Asserts that every change that `is_safe` has survived, and that every file which exists has
    /// the right bytes. Returns how many files had to exist.
    pub(super) async fn verify(
        &self,
        files: &Files,
        is_safe: impl Fn(Acknowledged) -> bool,
    ) -> usize {
        let (entries, mut required) = (self.entries.borrow().clone(), 0);
        for (at, entry) in entries.into_iter().enumerate() {
            let (name, is_kept) = (at.to_string(), entry.synced.is_some_and(&is_safe));
            required += usize::from(is_kept && !entry.is_removal_tried);
            match files.read(&name).await {
                Ok(found) => {
                    assert!(
                        !entry.removed.is_some_and(&is_safe),
                        "{name} has come back: {entry:?}"
                    );
                    assert!(
                        content(&name, entry.size).starts_with(&found),
                        "{name} has wrong bytes"
                    );
                    assert!(
                        !is_kept || found.len() == entry.size,
                        "{name} is cut short: {entry:?}"
                    );
                }
                Err(Errno::NotFound) => {
                    assert!(!is_kept || entry.is_removal_tried, "{name} is lost: {entry:?}");
                }
                Err(error) => panic!("{name} cannot be read ({error:?}): {entry:?}"),
            }
        }
        required
    }
}
