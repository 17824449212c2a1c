//! Operations on the `.snapshot` directory.
//!
//! Every directory of a volume with snapshots has one: see
//! [`snapshot_dir`](crate::snapshot_dir).

use std::sync::Arc;

use super::{Fs, Listing};
use crate::session::queries::Writers;
use crate::session::{Session, unpack};
use crate::snapshot_dir::{Shown, SnapshotHold};
use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_protocol::types::{Attr, Errno, FileKind, Gates, Ino};
use okapifs_protocol::wire::metadata::MUTATIONS_MAX;
use okapifs_protocol::wire::mirrors::TEMPORARY;
use okapifs_protocol::wire::queries::{Answer, DirEntry, OPEN_SNAPSHOT_INTERVAL, Query};
use okapifs_protocol::wire::survey::{Cursor, Row, Step, Survey};
use okapifs_runtime::sometimes;

/// The position of the first entry, after `.` and `..`.
const FIRST: u64 = 3;

/// Periodically tells the monitors which snapshots are held, so that they are kept. Never returns.
pub(crate) async fn keep_snapshots(session: Arc<Session>) {
    loop {
        tokio::time::sleep(OPEN_SNAPSHOT_INTERVAL).await;
        for reminder in session.past.reminders() {
            // Ignore errors, because a deleted snapshot fails when it is next read.
            drop(session.query(reminder).await);
        }
    }
}

impl Fs {
    /// Holds the snapshot that contains an inode, if any. Call this when opening the inode.
    pub fn hold_snapshot(&self, ino: Ino) -> Option<SnapshotHold> {
        self.session.past.hold(ino)
    }

    /// Fails if a directory is a nested volume that its snapshot does not cover. An empty directory
    /// in its place would let a backup succeed without the volume's files.
    pub async fn must_be_covered(&self, dir: Ino) -> Result<(), Errno> {
        let Some(nested) = self.session.past.nested(dir) else { return Ok(()) };
        match self.session.query(nested.attr()).await {
            Err(Errno::Stale) => Err(Errno::CrossVolume),
            shown => shown.map(drop),
        }
    }

    /// Returns the number of names that an inode from a snapshot has now, as far as this client may
    /// see them.
    pub async fn present_links(&self, ino: Ino) -> Result<u32, Errno> {
        let (_, ino) = self.session.past.origin(ino).ok_or(Errno::NoAttribute)?;
        match unpack!(Answer::Attr, self.session.query(Query::Attr { ino }).await) {
            Err(Errno::Stale | Errno::AccessDenied) => Ok(0),
            attr => attr.map(|attr| attr.nlink),
        }
    }

    /// Returns the path that a file had in a snapshot, and the gates on that path. `place` is the
    /// end of an [`EARLIER_PATH_ATTRIBUTE`](okapifs_protocol::wire::queries::EARLIER_PATH_ATTRIBUTE).
    pub async fn earlier_path(&self, ino: Ino, place: &[u8]) -> Result<(Vec<u8>, Gates), Errno> {
        let parts = str::from_utf8(place).ok().and_then(|text| text.split_once('.'));
        let parts = parts.and_then(|(top, name)| Some((Ino(top.parse().ok()?), name)));
        let (top, name) = parts.ok_or(Errno::NoAttribute)?;
        let found = self.session.snapshots(top).await?.into_iter().find(|it| it.name == name);
        let snapshot = found.ok_or(Errno::NoAttribute)?.id;
        let ino = self.session.past.origin(ino).map_or(ino, |(_, real)| real);
        let (mut names, mut below) = (Vec::new(), ino);
        while below != top || names.is_empty() {
            let survey = Survey::Names { top, at: Some(snapshot), ino: below };
            let rows = self.survey(Step { survey, cursor: Cursor::default() }).await?.rows;
            let Some(Row::Name(name)) = rows.into_iter().next() else {
                return Err(Errno::NoAttribute);
            };
            below = name.dir;
            names.push(name);
        }
        let query = Query::Gates { snapshot, entered: ino, dir: names[0].dir, ino };
        let gates = self.local_gates(self.session.query(query).await)?;
        Ok((Vec::from_iter(names.into_iter().rev().map(|name| name.bytes)).join(&b'/'), gates))
    }

    /// The name for `.snapshot` that works on every mount, and that no file can get.
    pub(super) fn reserved_snapdir(&self) -> String {
        format!("{SNAPDIR}-{}", self.session.cluster)
    }

    fn is_reserved(&self, name: &[u8]) -> bool {
        name.starts_with(SNAPDIR.as_bytes()) && name == self.reserved_snapdir().as_bytes()
    }

    pub(super) fn is_snapdir(&self, name: &[u8]) -> bool {
        name == self.snapdir() || self.is_reserved(name)
    }

    pub(super) fn may_create(&self, name: &[u8]) -> Result<(), Errno> {
        self.must_be_writable()?;
        if self.is_reserved(name) { Err(Errno::Exists) } else { Ok(()) }
    }

    /// Returns the name that leads to the snapshots of a directory. A real file may have the usual
    /// one.
    pub(super) async fn snapdir_in(&self, dir: Ino) -> Result<Vec<u8>, Errno> {
        let name = self.snapdir().to_vec();
        if dir.is_past() {
            return Ok(name);
        }
        match self.session.query_cached(Query::Lookup { parent: dir, name: name.clone() }).await {
            Ok(_) => Ok(self.reserved_snapdir().into_bytes()),
            Err(Errno::NotFound | Errno::NotDirectory) => Ok(name),
            Err(errno) => Err(errno),
        }
    }

    /// Returns the attributes of the `.snapshot` directory of `dir`.
    pub(super) async fn snapshots_of(&self, dir: Ino) -> Result<Attr, Errno> {
        let snapshots = self.session.snapshots(dir).await?;
        if snapshots.is_empty() {
            return Err(Errno::NotFound);
        }
        let attr =
            unpack!(Answer::Attr, self.session.query_cached(Query::Attr { ino: dir }).await)?;
        Ok(self.session.past.list(&attr, &snapshots))
    }

    /// Returns the attributes of a directory in the snapshot of that name.
    pub(super) async fn shown(&self, dir: Ino, name: &[u8]) -> Result<Attr, Errno> {
        sometimes!("a snapshot is opened");
        let shown = self.find_snapshot(dir, name).await?;
        self.attr_shown(shown, self.session.query(shown.attr()).await)
    }

    /// Like [`Self::shown`], for the root of a mounted snapshot.
    pub(super) async fn mounted_snapshot(&self, dir: Ino, name: &str) -> Result<Attr, Errno> {
        let shown = self.find_snapshot(dir, name.as_bytes()).await?.mounted();
        self.attr_shown(shown, self.session.query(shown.attr()).await)
    }

    async fn find_snapshot(&self, dir: Ino, name: &[u8]) -> Result<Shown, Errno> {
        let snapshots = self.session.snapshots(dir).await?;
        let snapshot = snapshots.into_iter().find(|snapshot| snapshot.name.as_bytes() == name);
        Ok(Shown::root(dir, &snapshot.ok_or(Errno::NotFound)?))
    }

    /// Returns a number that changes when a listing of this directory must be fetched again,
    /// because the mount may soon forget its inodes. That happens only in snapshots.
    pub fn listing_generation(&self, dir: Ino) -> u64 {
        if dir.is_past() { self.session.past.generation() } else { 0 }
    }

    /// Forgets the inodes in snapshots that are no longer recent, and that the kernel does not
    /// know.
    pub fn forget_old_snapshot_inodes(&self, is_in_kernel: impl Fn(Ino) -> bool) {
        let past = &self.session.past;
        past.age().into_iter().filter(|ino| !is_in_kernel(*ino)).for_each(|ino| past.forget(ino));
    }

    /// Returns true if this is a `.snapshot` directory.
    pub fn lists_snapshots(&self, dir: Ino) -> bool {
        self.session.past.listed(dir).is_some()
    }

    /// Returns the gates of an inode in a snapshot, once for each path by which it was found. The
    /// answer is never cached, so that a `chmod` on any machine counts at once.
    pub async fn gates(&self, ino: Ino) -> Result<Vec<Gates>, Errno> {
        if self.lists_snapshots(ino) {
            return Ok(vec![Gates::default()]);
        }
        let queries = self.session.past.gates(ino);
        if queries.is_empty() {
            return Err(Errno::Stale);
        }
        // The leader recalls a `chmod` that another mount has not sent yet, but not this mount's
        // own.
        if let Query::Gates { ino, .. } = queries[0]
            && let Some(file) = self.files.find(ino)
        {
            self.save_dirty_attrs(&file).await?;
        }
        self.session
            .query_all(Writers::Recall, queries)
            .await
            .into_iter()
            .map(|it| self.local_gates(it))
            .collect()
    }

    fn local_gates(&self, answer: Result<Answer, Errno>) -> Result<Gates, Errno> {
        let mut gates = unpack!(Answer::Gates, answer)?;
        if let Some(ids) = self.acl_ids() {
            gates.all_mut().for_each(|gate| ids.incoming(&mut gate.acl));
        }
        Ok(gates)
    }

    /// Extracts the attributes from the reply to [`Shown::attr`].
    fn attr_shown(&self, shown: Shown, answer: Result<Answer, Errno>) -> Result<Attr, Errno> {
        let absent = |errno| if errno == Errno::Stale { Errno::NotFound } else { errno };
        let mut attr = unpack!(Answer::Attr, answer).map_err(absent)?;
        self.session.past.told(shown, &mut attr);
        Ok(attr)
    }

    pub(super) async fn list_snapshots(&self, dir: Ino, after: u64) -> Result<Listing, Errno> {
        let mut snapshots = self.session.snapshots(dir).await?;
        // Temporary snapshots can be entered by name, but they are not versions to restore.
        snapshots.retain(|snapshot| !snapshot.name.starts_with(TEMPORARY));
        let snapshots = (FIRST..).zip(snapshots);
        let left: Vec<_> = snapshots.filter(|(next, _)| *next > after).collect();
        let mut entries = Vec::new();
        for portion in left.chunks(MUTATIONS_MAX) {
            let shown = portion.iter().map(|(_, snapshot)| Shown::root(dir, snapshot));
            let queries = shown.clone().map(Shown::attr).collect();
            let answers = self.session.query_all(Writers::Recall, queries).await;
            for (((next, snapshot), shown), answer) in portion.iter().zip(shown).zip(answers) {
                match self.attr_shown(shown, answer) {
                    Ok(attr) => entries.push(DirEntry {
                        name: snapshot.name.clone().into_bytes(),
                        ino: attr.ino,
                        kind: FileKind::Directory,
                        next: *next,
                        attr: Some(attr),
                    }),
                    // The directory did not exist in that snapshot, or the caller had no access to
                    // it.
                    Err(Errno::NotFound | Errno::AccessDenied) => {}
                    Err(errno) => return Err(errno),
                }
            }
        }
        Ok(Listing { parent: dir, entries, end: true })
    }
}
