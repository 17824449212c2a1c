//! Takes the kernel's changed pages into the journal, so that they are parked with it.
//!
//! A write-back usually waits for the grant, for room in the buffer, and for the page's old content.
//! While the mount is parking, it waits for none of them, and becomes a patch. If that patch lacks
//! the old content, it is merged only if no other writer has changed the file.

use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::entry::ParkedFile;
use crate::files::Parking;
use crate::{Fs, Trouble};

/// How long the kernel may take to send its pages for a copy, and when the mount ends.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);
const FINAL_TIMEOUT: Duration = Duration::from_secs(20);
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(20);

const LOST_PAGES: &str = "changes that running programs had made through mmap may be lost: check \
                          their files, and next time stop the programs first";

impl Fs {
    /// Makes the kernel write back the pages that programs have changed through mappings.
    pub async fn take_mapped_pages(&self) {
        if let Some(kernel) = self.session.leases.kernel.get() {
            // Process 0 cannot be examined, so it stands for all processes.
            kernel.write_back(vec![0]).await;
        }
    }

    /// Takes the mapped pages, which the kernel would drop when its connection is aborted.
    pub async fn prepare_for_abort(&self) -> Option<Trouble> {
        tokio::select! {
            () = self.take_mapped_pages() => None,
            () = self.when_cut_off() => self.take_last_pages().await,
        }
    }

    pub(super) async fn take_pages_for_copy(&self) -> io::Result<()> {
        let _parking = self.files.begin_parking(Parking::Copy);
        let taken = timeout(COPY_TIMEOUT, self.take_mapped_pages()).await;
        taken.map_err(|_| io::Error::other("the kernel may still have pages of mapped files"))
    }

    /// If some pages may be lost, this also parks a record of that. `status` can then report a loss
    /// from an unattended shutdown.
    pub(crate) async fn take_last_pages(&self) -> Option<Trouble> {
        let _parking = self.files.begin_parking(Parking::Final);
        let kernel = self.session.leases.kernel.get()?;
        // The kernel goes through the pages in order, and waits for those that a call has locked.
        let unlocking = async {
            loop {
                kernel.interrupt_calls();
                sleep(INTERRUPT_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.take_mapped_pages() => return None,
            _ = timeout(FINAL_TIMEOUT, unlocking) => log::error!("{LOST_PAGES}"),
        }
        let record = ParkedFile::of_changes(&[LOST_PAGES.to_owned()], LOST_PAGES);
        if let Err(error) = self.flusher.spool.write_file(record, None).await {
            log::error!("the record of that loss cannot be parked: {error}");
        }
        Some(Trouble::Lost(LOST_PAGES.to_owned()))
    }
}
