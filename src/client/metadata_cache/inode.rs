//! The metadata cache's entry for one inode.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use super::Invalidation;
use okapifs_protocol::types::acl::{self, ACCESS_ACL};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, LeaseStamp};
use okapifs_protocol::wire::queries::{Answer, DirEntry};

/// The metadata cached under one inode's lease. Most entries contain only attributes.
#[derive(Default, Debug)]
pub(super) struct CachedInode {
    /// The stamp of the latest reply that carried the lease.
    pub(super) heard: LeaseStamp,
    /// When this client got the lease, on the clock that [`FillToken`](super::FillToken)s use.
    pub(super) since: u64,
    pub(super) used: u64,
    pub(super) attr: Option<Attr>,
    /// When the attributes expire in the kernel.
    pub(super) attr_until: Duration,
    /// When the last of its names expires in the kernel.
    pub(super) names_until: Duration,
    /// True if this may be a directory that other clients also know. It is cleared when a reply
    /// contains names from the directory without marking it as common.
    pub(super) is_common: bool,
    /// For a non-directory, the directory in which it was found while it had only one name.
    pub(super) home: Option<Ino>,
    more: Option<Box<Details>>,
}

/// Metadata that only some inodes have.
#[derive(Default, Debug)]
struct Details {
    /// For a directory, the inode of each cached name. `None` is a negative entry.
    names: HashMap<Vec<u8>, Option<Ino>>,
    /// For a directory, whether all of its names are known. If so, a name that is not in `names`
    /// does not exist, unless it is in `unsure`.
    complete: bool,
    /// For a directory, names that this client has changed and must look up again.
    unsure: HashSet<Vec<u8>>,
    /// For a directory, names that this client changed while the kernel may have cached them.
    ours: HashSet<Vec<u8>>,
    /// For a directory, the parts of its listing, keyed by their starting position.
    listing: BTreeMap<u64, Part>,
    target: Option<Vec<u8>>,
    /// `None` means that the extended attribute does not exist.
    xattrs: HashMap<Vec<u8>, Option<Vec<u8>>>,
    xattr_names: Option<Vec<Vec<u8>>>,
}

#[derive(Debug)]
struct Part {
    parent: Ino,
    rows: Vec<Row>,
    end: bool,
}

#[derive(Debug)]
struct Row {
    name: Box<[u8]>,
    ino: Ino,
    kind: FileKind,
    next: u64,
}

impl CachedInode {
    /// Creates an empty entry for a lease that this client has held since `since`.
    pub(super) fn since(since: u64) -> Self {
        Self { since, is_common: true, ..Self::default() }
    }

    /// Returns the number of cached names and rows.
    pub(super) fn weight(&self) -> usize {
        self.more.as_ref().map_or(0, |more| {
            let rows: usize = more.listing.values().map(|part| part.rows.len()).sum();
            more.names.len() + more.unsure.len() + rows + more.xattrs.len()
        })
    }

    /// Returns the result of looking up a name, if it is known.
    pub(super) fn name(&self, name: &[u8]) -> Option<Option<Ino>> {
        let more = self.more.as_ref()?;
        let is_absent = || more.complete && !more.unsure.contains(name);
        more.names.get(name).copied().or_else(|| is_absent().then_some(None))
    }

    /// Returns true if the name has its own entry, as opposed to being implied by a complete
    /// listing.
    pub(super) fn is_by_name(&self, name: &[u8]) -> bool {
        self.more.as_ref().is_some_and(|more| more.names.contains_key(name))
    }

    pub(super) fn target(&self) -> Option<Vec<u8>> {
        self.more.as_ref()?.target.clone()
    }

    /// Returns the reply to a query for an extended attribute, if it is cached.
    pub(super) fn xattr(&self, name: &[u8]) -> Option<Result<Answer, Errno>> {
        let more = self.more.as_ref()?;
        let is_absent =
            more.xattr_names.as_ref().is_some_and(|all| !all.iter().any(|it| it == name));
        let value = if is_absent { None } else { more.xattrs.get(name)?.clone() };
        Some(value.map(Answer::Bytes).ok_or(Errno::NoAttribute))
    }

    pub(super) fn xattr_names(&self) -> Option<Vec<Vec<u8>>> {
        self.more.as_ref()?.xattr_names.clone()
    }

    /// Returns a cached part of the listing, without attributes: the directory's parent, the
    /// entries, and whether this is the last part.
    pub(super) fn listing(&self, after: u64) -> Option<(Ino, Vec<DirEntry>, bool)> {
        let part = self.more.as_ref()?.listing.get(&after)?;
        let entry = |row: &Row| DirEntry {
            name: row.name.to_vec(),
            ino: row.ino,
            kind: row.kind,
            next: row.next,
            attr: None,
        };
        Some((part.parent, part.rows.iter().map(entry).collect(), part.end))
    }

    pub(super) fn learn_attr(&mut self, attr: &Attr) {
        self.attr = Some(attr.clone());
        if attr.kind == FileKind::Directory && attr.size == 0 {
            self.learn_completeness();
        }
    }

    pub(super) fn learn_name(&mut self, name: &[u8], ino: Option<Ino>) {
        let more = self.more();
        more.unsure.remove(name);
        more.names.insert(name.to_vec(), ino);
    }

    pub(super) fn learn_target(&mut self, target: &[u8]) {
        self.more().target = Some(target.to_vec());
    }

    pub(super) fn learn_xattr(&mut self, name: &[u8], value: Option<&Vec<u8>>) {
        self.more().xattrs.insert(name.to_vec(), value.cloned());
    }

    /// Updates a cached access ACL after a deferred chmod.
    pub(super) fn mode_changed(&mut self, mode: u16) {
        if let Some(Some(value)) = self.more.as_mut().and_then(|it| it.xattrs.get_mut(ACCESS_ACL)) {
            acl::apply_mode(value, mode);
        }
    }

    /// Records a directory in which the inode has a name now.
    pub(super) fn found_in(&mut self, dir: Ino) {
        if self.attr.as_ref().is_some_and(|attr| attr.nlink == 1) {
            self.home = Some(dir);
        }
    }

    pub(super) fn learn_xattr_names(&mut self, names: &[Vec<u8>]) {
        self.more().xattr_names = Some(names.to_vec());
    }

    pub(super) fn learn_listing(
        &mut self,
        after: u64,
        parent: Ino,
        entries: &[DirEntry],
        end: bool,
    ) {
        let more = self.more();
        more.names.extend(entries.iter().map(|entry| (entry.name.clone(), Some(entry.ino))));
        let row = |entry: &DirEntry| Row {
            name: entry.name.as_slice().into(),
            ino: entry.ino,
            kind: entry.kind,
            next: entry.next,
        };
        let rows = entries.iter().map(row).collect();
        more.listing.insert(after, Part { parent, rows, end });
        if more.is_listed() {
            self.learn_completeness();
        }
    }

    /// Records that the cache has every name created by other clients or by this client's
    /// acknowledged changes.
    fn learn_completeness(&mut self) {
        let more = self.more();
        more.complete = true;
        more.unsure.clear();
    }

    pub(super) fn entry_changed(&mut self, name: &[u8], now: Duration) {
        self.attr = None;
        let is_in_kernel = now < self.names_until;
        if let Some(more) = &mut self.more {
            more.names.remove(name);
            if more.complete {
                more.unsure.insert(name.to_vec());
            }
            more.listing.clear();
            if is_in_kernel {
                more.ours.insert(name.to_vec());
            } else {
                more.ours.clear();
            }
        }
    }

    /// Records that a rename has given the kernel an entry with this name and expiry time.
    pub(super) fn entry_moved_in(&mut self, name: &[u8], until: Duration) {
        self.names_until = self.names_until.max(until);
        self.more().ours.insert(name.to_vec());
    }

    pub(super) fn attrs_changed(&mut self) {
        self.attr = None;
        if let Some(more) = &mut self.more {
            more.xattrs.clear();
            more.xattr_names = None;
            // A directory that was moved has a different parent.
            more.listing.clear();
        }
    }

    /// Updates the atime after this client read the inode and the monitors recorded that read or
    /// another client's. The other attributes are unchanged.
    pub(super) fn accessed(&mut self, told: &Attr) {
        if let Some(attr) = self.attr.as_mut().filter(|attr| attr.birth < told.birth) {
            attr.atime = told.atime;
            attr.birth = told.birth;
        }
    }

    pub(super) fn is_in_kernel(&self, now: Duration) -> bool {
        now < self.attr_until.max(self.names_until)
    }

    pub(super) fn into_invalidation(self, ino: Ino) -> Invalidation {
        let names = self.more.map(|more| more.names.into_keys().chain(more.ours).collect());
        Invalidation {
            ino,
            heard: self.heard,
            attr_until: self.attr_until,
            names: names.unwrap_or_default(),
            names_until: self.names_until,
        }
    }

    fn more(&mut self) -> &mut Details {
        self.more.get_or_insert_default()
    }
}

impl Details {
    /// Returns true if the listing is cached from beginning to end.
    fn is_listed(&self) -> bool {
        let mut after = 0;
        loop {
            match self.listing.get(&after) {
                Some(Part { end: true, .. }) => return true,
                Some(Part { rows, .. }) => match rows.last() {
                    Some(last) => after = last.next,
                    None => return false,
                },
                None => return false,
            }
        }
    }
}
