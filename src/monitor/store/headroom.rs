//! Reserves disk space for fjall's compactions.
//!
//! A compaction writes all its new tables before it removes the old ones, and a failed write
//! poisons the database. Two mechanisms prevent that on a full disk:
//!
//! * **Ballast.** An unnamed file holds as much space as a compaction may need, so that servers and
//!   other programs on the same disk cannot take it. It shrinks as a compaction writes, and grows
//!   back afterwards.
//! * **Waiting.** A compaction starts only if it fits, and pauses if the disk fills up anyway.
//!   Meanwhile changes go only to the journal and the memtable, so reads and deletions continue.
//!
//! fjall has no way to pause compactions. But it passes every pair that it compacts to a filter,
//! with no lock held, so a compaction waits in that filter.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fjall::compaction::filter::{
    CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
};
use rustix::fs::{FallocateFlags, fallocate};

use okapifs_runtime::disk::{Disk, DiskSpace};
use okapifs_runtime::system::disk::SystemDisk;

/// The most that a compaction is expected to write: a table of 64 MiB and the ten or so that it
/// overlaps in the next level, or all of the first two levels.
const COMPACTION_BYTES_MAX: u64 = 1 << 30;
/// How much a compaction writes between two checks of the disk.
const STEP_BYTES: u64 = 1 << 20;
/// How often a compaction that waits checks the disk.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// No table is written unless this many eighths of the monitor's reserve stay free for deletions.
const FLOOR_EIGHTHS: u64 = 2;
/// A compaction spends ballast to keep this many eighths free: more than the reserve, so changes go
/// on, and less than servers leave, so they do not take the space.
const COMPACTION_EIGHTHS: u64 = 9;
/// The value of `table_bytes` until the database is open.
const UNKNOWN: u64 = u64::MAX;

/// The space for the compactions of one database.
pub(super) struct Headroom {
    dir: PathBuf,
    ballast: Mutex<Option<File>>,
    table_bytes: AtomicU64,
    /// How many [`Loan`]s there are.
    loans: AtomicUsize,
    is_waiting: AtomicBool,
    has_compacted: AtomicBool,
    is_closing: AtomicBool,
}

/// Keeps the ballast from growing back.
pub(super) struct Loan(Arc<Headroom>);

/// A disk and the ballast on it.
#[derive(Clone, Copy)]
struct Budget {
    space: DiskSpace,
    ballast: u64,
}

impl Budget {
    /// Whether tables of this size fit, using all of the ballast.
    fn fits(self, bytes: u64) -> bool {
        self.space.free_bytes + self.ballast
            >= bytes + self.space.monitors_bytes() / 8 * FLOOR_EIGHTHS
    }

    /// Returns the ballast that remains after making space for `bytes` bytes, while keeping
    /// `eighths` eighths of the reserve free.
    fn after_spending(self, bytes: u64, eighths: u64) -> u64 {
        let wanted = bytes + self.space.monitors_bytes() / 8 * eighths;
        self.ballast.saturating_sub(wanted.saturating_sub(self.space.free_bytes))
    }

    /// Returns the ballast to hold for a compaction of this size. A ballast that is too small takes
    /// all free space except the reserve, so the monitor refuses to let the metadata grow.
    fn after_saving(self, bytes: u64) -> u64 {
        let spare = self.space.free_bytes.saturating_sub(self.space.monitors_bytes());
        bytes.min(self.ballast + spare)
    }
}

impl Headroom {
    /// Creates the headroom for the database in `dir`. Compactions wait until
    /// [`Self::set_table_bytes`] is called.
    pub(super) fn new(dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            dir: dir.to_owned(),
            ballast: Mutex::default(),
            table_bytes: AtomicU64::new(UNKNOWN),
            loans: AtomicUsize::new(0),
            is_waiting: AtomicBool::new(false),
            has_compacted: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
        })
    }

    /// The filter to open the database with.
    pub(super) fn gate(self: &Arc<Self>) -> Arc<dyn Factory> {
        Arc::new(Gate(Arc::clone(self)))
    }

    pub(super) fn set_table_bytes(&self, bytes: u64) {
        self.table_bytes.store(bytes, SeqCst);
    }

    /// Whether a compaction waits for space. fjall writes no other table meanwhile.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting.load(SeqCst)
    }

    /// Returns true if a compaction has ended since the last call.
    pub(super) fn take_compacted(&self) -> bool {
        self.has_compacted.swap(false, SeqCst)
    }

    /// Cancels any waiting compaction, so that the database can be closed.
    pub(super) fn close(&self) {
        self.is_closing.store(true, SeqCst);
    }

    /// Brings the ballast to the size of the next compaction, as far as the disk allows. Returns
    /// whether it has that size.
    pub(super) fn save(&self) -> bool {
        let wanted = self.compaction_bytes();
        let is_lent = || self.loans.load(SeqCst) > 0;
        let saved =
            self.resize(|now| if is_lent() { now.ballast } else { now.after_saving(wanted) });
        saved.is_some_and(|budget| budget.ballast >= wanted)
    }

    /// Makes sure that a table of this size fits, or returns false. A new table stays, so it gets
    /// ballast only as a last resort.
    pub(super) fn make_space_for_table(&self, bytes: u64) -> bool {
        self.spend(bytes, FLOOR_EIGHTHS)
    }

    /// Frees ballast for this many bytes. Returns false, and frees nothing, if they do not fit.
    fn spend(&self, bytes: u64, eighths: u64) -> bool {
        let spent = self.resize(|now| match now.fits(bytes) {
            true => now.after_spending(bytes, eighths),
            false => now.ballast,
        });
        spent.is_none_or(|budget| budget.fits(bytes))
    }

    /// Frees all of the ballast, for as long as the loan lives.
    pub(super) fn lend_all(self: &Arc<Self>) -> Loan {
        let loan = self.lend();
        self.resize(|_| 0);
        loan
    }

    fn lend(self: &Arc<Self>) -> Loan {
        self.loans.fetch_add(1, SeqCst);
        Loan(Arc::clone(self))
    }

    fn compaction_bytes(&self) -> u64 {
        self.table_bytes.load(SeqCst).min(COMPACTION_BYTES_MAX)
    }

    /// Returns true if a compaction may start. It may if the disk cannot be measured, because the
    /// next write will report the error.
    fn may_start(&self) -> bool {
        self.resize(|now| now.ballast).is_none_or(|budget| budget.fits(self.compaction_bytes()))
    }

    fn wait_until(&self, has_space: impl Fn() -> bool) -> io::Result<()> {
        while self.table_bytes.load(SeqCst) == UNKNOWN || !has_space() {
            if self.is_closing.load(SeqCst) {
                log::info!("the compaction that waits is cancelled; fjall logs that as an error");
                return Err(io::Error::other("cancelled until the next start; nothing is lost"));
            }
            if self.table_bytes.load(SeqCst) != UNKNOWN && !self.is_waiting.swap(true, SeqCst) {
                log::warn!(
                    "the disk of {} is too full to compact the metadata, which takes up to {} MiB: free some space on it; files can still be read and deleted",
                    self.dir.display(),
                    self.compaction_bytes().div_ceil(1 << 20)
                );
            }
            std::thread::sleep(WAIT_INTERVAL);
        }
        if self.is_waiting.swap(false, SeqCst) {
            log::info!("the disk of {} has space to compact the metadata", self.dir.display());
        }
        Ok(())
    }

    /// Gives the ballast the size that `choose` returns, if the filesystem can. Returns the budget
    /// after that, or `None` if the disk cannot be measured.
    fn resize(&self, choose: impl FnOnce(Budget) -> u64) -> Option<Budget> {
        let mut ballast = self.ballast.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.measure(ballast.as_ref())?;
        let bytes = choose(before);
        if bytes == before.ballast {
            return Some(before);
        }
        if let Err(error) = self.allocate(&mut ballast, bytes) {
            log::debug!("{}: no space is held for compactions: {error}", self.dir.display());
        }
        self.measure(ballast.as_ref())
    }

    fn measure(&self, ballast: Option<&File>) -> Option<Budget> {
        let space = SystemDisk::new(&self.dir).space().ok()?;
        // ZFS accepts fallocate, and allocates nothing.
        let held = ballast.map(File::metadata).transpose().ok()?;
        Some(Budget { space, ballast: held.map_or(0, |file| file.len().min(file.blocks() * 512)) })
    }

    fn allocate(&self, ballast: &mut Option<File>, bytes: u64) -> io::Result<()> {
        let file = match ballast {
            Some(file) => file,
            None => ballast.insert(
                OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).open(&self.dir)?,
            ),
        };
        if bytes < file.metadata()?.len() {
            return file.set_len(bytes);
        }
        Ok(fallocate(file, FallocateFlags::empty(), 0, bytes)?)
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.loans.fetch_sub(1, SeqCst);
    }
}

struct Gate(Arc<Headroom>);

impl Factory for Gate {
    fn name(&self) -> &str {
        "headroom"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Compaction { headroom: Arc::clone(&self.0), loan: None, allowed_bytes: 0 })
    }
}

/// One compaction. It keeps every pair.
struct Compaction {
    headroom: Arc<Headroom>,
    /// Taken when the compaction starts.
    loan: Option<Loan>,
    /// How much more it may write before the disk is checked again.
    allowed_bytes: u64,
}

impl CompactionFilter for Compaction {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let headroom = &self.headroom;
        if self.loan.is_none() {
            headroom.wait_until(|| headroom.may_start())?;
            self.loan = Some(headroom.lend());
        }
        let bytes = (item.key().len() + item.value()?.len()) as u64;
        if bytes > self.allowed_bytes {
            self.allowed_bytes = bytes.max(STEP_BYTES);
            headroom.wait_until(|| headroom.spend(self.allowed_bytes, COMPACTION_EIGHTHS))?;
        }
        self.allowed_bytes -= bytes;
        Ok(Verdict::Keep)
    }

    fn finish(self: Box<Self>) {
        self.headroom.has_compacted.store(true, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk on which the monitor's reserve is 256 bytes.
    fn budget(free_bytes: u64, ballast: u64) -> Budget {
        Budget { space: DiskSpace { total_bytes: 2048, free_bytes }, ballast }
    }

    #[test]
    fn tables_may_use_the_ballast_and_three_quarters_of_the_reserve() {
        assert!(budget(256, 500).fits(692) && !budget(256, 500).fits(693));
        assert!(!budget(63, 0).fits(0));
    }

    #[test]
    fn only_compactions_spend_the_ballast_before_the_reserve() {
        assert_eq!(budget(1000, 500).after_spending(10, COMPACTION_EIGHTHS), 500);
        assert_eq!(budget(288, 500).after_spending(10, COMPACTION_EIGHTHS), 490);
        assert_eq!(budget(100, 50).after_spending(10, COMPACTION_EIGHTHS), 0);
        assert_eq!(budget(100, 50).after_spending(10, FLOOR_EIGHTHS), 50, "a new table");
    }

    #[test]
    fn the_ballast_follows_the_store_and_never_takes_the_reserve() {
        assert_eq!(budget(1000, 0).after_saving(500), 500);
        assert_eq!(budget(400, 100).after_saving(500), 244);
        assert_eq!(budget(10, 100).after_saving(500), 100);
        assert_eq!(budget(10, 100).after_saving(40), 40);
    }
}
