//! Running totals that the check carries from record to record: a directory's entries, a file's
//! bytes, and the usage of volumes, users and groups.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::super::keys;
use super::super::owner_usage::{self, Share};
use super::super::records::{CountStage, Entry, Inode, OwnerUsage, Usage};
use super::super::txn::{exists, get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Extent, FileKind, Ino, VolumeId};
use okapifs_protocol::wire::quotas::{Account, Amount};

/// All running totals.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct Sums {
    directory: Option<Directory>,
    file: Option<File>,
    usage: BTreeMap<VolumeId, Used>,
    owners: BTreeMap<(VolumeId, Account), Amount>,
    /// A command was applied during the check, so totals that began earlier are unreliable.
    interrupted: bool,
}

#[derive(Clone, Debug, Encode, Decode)]
struct Directory {
    ino: Ino,
    entries: u64,
    subdirectories: u32,
    whole: bool,
}

#[derive(Clone, Debug, Encode, Decode)]
struct File {
    ino: Ino,
    stored: u64,
    end: u64,
    whole: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
struct Used {
    inodes: u64,
    bytes: u64,
    stripes: u64,
    thin: u64,
    reserved: u64,
}

impl Sums {
    /// Notes that a command was applied since the last record was checked.
    pub(super) fn interrupt(&mut self) {
        self.interrupted = true;
        if let Some(directory) = &mut self.directory {
            directory.whole = false;
        }
        if let Some(file) = &mut self.file {
            file.whole = false;
        }
    }

    /// Counts an inode.
    pub(super) fn count_inode(
        &mut self,
        read: &dyn Read,
        ino: Ino,
        inode: &Inode,
    ) -> Result<(), StoreError> {
        self.usage.entry(inode.volume).or_default().inodes += 1;
        if let Some(Share { volume, accounts, amount }) = Share::of(inode)
            && !self.interrupted
            && owner_usage::includes(read, volume, ino)?
        {
            for account in accounts {
                let used = self.owners.entry((volume, account)).or_default();
                *used = used.plus(amount);
            }
        }
        Ok(())
    }

    /// Counts a live stripe.
    pub(super) fn count_stripe(&mut self, volume: VolumeId, thin: bool) {
        let used = self.usage.entry(volume).or_default();
        used.stripes += 1;
        used.thin += u64::from(thin);
    }

    /// Counts bytes that only the snapshots of a volume show.
    pub(super) fn count_kept(&mut self, volume: VolumeId, bytes: u64) {
        if bytes > 0 {
            self.usage.entry(volume.past()).or_default().bytes += bytes;
        }
    }

    /// Counts a session's quota reservation.
    pub(super) fn count_reservation(&mut self, volume: VolumeId, bytes: u64) {
        self.usage.entry(volume).or_default().reserved += bytes;
    }

    /// Counts a directory entry. The entries of one directory are consecutive.
    pub(super) fn count_entry(
        &mut self,
        read: &dyn Read,
        parent: Ino,
        entry: &Entry,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        if self.directory.as_ref().is_none_or(|open| open.ino != parent) {
            self.close_directory(read, problems)?;
        }
        let directory = self.directory.get_or_insert(Directory {
            ino: parent,
            entries: 0,
            subdirectories: 0,
            whole: true,
        });
        directory.entries += 1;
        directory.subdirectories += u32::from(entry.kind == FileKind::Directory);
        Ok(())
    }

    /// Counts an extent. The extents of one file are consecutive.
    pub(super) fn count_extent(
        &mut self,
        read: &dyn Read,
        (ino, volume): (Ino, VolumeId),
        extent: &Extent,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        self.usage.entry(volume).or_default().bytes += u64::from(extent.length);
        if self.file.as_ref().is_none_or(|open| open.ino != ino) {
            self.close_file(read, problems)?;
        }
        let file = self.file.get_or_insert(File { ino, stored: 0, end: 0, whole: true });
        if file.whole && extent.offset < file.end {
            problems.push(format!(
                "inode {ino}: the extent at {} overlaps the one before it",
                extent.offset
            ));
        }
        file.stored += u64::from(extent.length);
        file.end = extent.end();
        Ok(())
    }

    /// Compares the totals of the current directory and file. Called for a record that is neither
    /// an entry nor an extent, which shows that they are complete.
    pub(super) fn close(
        &mut self,
        read: &dyn Read,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        self.close_directory(read, problems)?;
        self.close_file(read, problems)
    }

    fn close_directory(
        &mut self,
        read: &dyn Read,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        let Some(counted) = self.directory.take().filter(|directory| directory.whole) else {
            return Ok(());
        };
        let ino = counted.ino;
        match get(read, &keys::inode(ino))? {
            Some(inode) => {
                let says = (inode.size, inode.nlink);
                let is = (counted.entries, counted.subdirectories + 2);
                if says != is {
                    problems.push(format!(
                        "directory {ino} has (entries, links) {is:?} and says {says:?}"
                    ));
                }
            }
            None => problems.push(format!("directory {ino} has entries and no inode")),
        }
        Ok(())
    }

    fn close_file(
        &mut self,
        read: &dyn Read,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        let Some(counted) = self.file.take().filter(|file| file.whole) else {
            return Ok(());
        };
        let (ino, is) = (counted.ino, counted.stored);
        let says = get(read, &keys::inode(ino))?.map_or(0, |inode| inode.stored);
        if is != says {
            problems.push(format!("inode {ino} has {is} bytes in extents and says {says}"));
        }
        Ok(())
    }

    /// Ends the check by comparing the usage of all volumes.
    pub(super) fn finish(
        &mut self,
        read: &dyn Read,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        self.close(read, problems)?;
        if self.interrupted {
            return Ok(());
        }
        for (&volume, is) in &self.usage {
            let says = get(read, &keys::usage(volume))?.map(Used::from);
            if says.as_ref() != Some(is) {
                problems.push(format!("volume {volume} uses {is:?} and says {says:?}"));
            }
            // Empty files of deleted snapshots may outlast their volume until they are freed.
            let may_outlast = volume.is_past() && is.bytes == 0;
            if !may_outlast && !exists(read, &keys::volume(volume.present()))? {
                problems.push(format!("volume {volume} is used, but does not exist"));
            }
        }
        self.compare_owners(read, problems)
    }

    fn compare_owners(
        &mut self,
        read: &dyn Read,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        let mut differ = |(volume, account): (VolumeId, Account), is: Amount, says: Amount| {
            problems.push(format!("{account} uses {is:?} in volume {volume} and says {says:?}"));
        };
        for found in scan(read, &keys::all::<OwnerUsage>()) {
            let (key, OwnerUsage { used }) = found?;
            let is = self.owners.remove(&key).unwrap_or_default();
            if is != used && owner_usage::stage(read, key.0)? != Some(CountStage::Clearing) {
                differ(key, is, used);
            }
        }
        self.owners.iter().for_each(|(key, is)| differ(*key, *is, Amount::default()));
        Ok(())
    }
}

impl From<Usage> for Used {
    fn from(usage: Usage) -> Self {
        let Usage { inodes, bytes, stripes, thin, reserved } = usage;
        Self { inodes, bytes, stripes, thin, reserved }
    }
}
