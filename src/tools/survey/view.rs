//! A tree at one moment, and the paths that its inodes had then.
//!
//! Each volume has its own snapshots, which end at its nested volumes. So a path is
//! resolved upwards in the snapshot of one volume, and goes on in the snapshot of the next.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};

use super::{Tree, Volume};
use crate::admin::unexpected;
use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_protocol::types::{FileKind, Ino, VolumeId};
use okapifs_protocol::wire::queries::{SnapshotEntry, SnapshotId};
use okapifs_protocol::wire::survey::{Name, Row, Survey};
use okapifs_runtime::system::beneath::Dir;

/// The state of one volume at the time of a view.
#[derive(Clone, Debug)]
pub(crate) enum State {
    Snapshot(SnapshotEntry),
    /// Its part of the tree did not exist yet.
    Empty,
    /// No snapshot shows it at that moment.
    Unknown,
    /// The moment is the present.
    Live,
}

pub struct View<'a> {
    pub(super) tree: &'a Tree,
    pub(super) volumes: BTreeMap<VolumeId, (Volume, State)>,
    /// The directories that were looked up; `None` for one that is not in the tree.
    directories: HashMap<Ino, Option<PathBuf>>,
    /// All names of all files with several, for each volume that had to be walked.
    linked: HashMap<VolumeId, HashMap<Ino, Vec<Name>>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(tree: &'a Tree, volumes: impl IntoIterator<Item = (Volume, State)>) -> Self {
        let volumes = volumes.into_iter().map(|part| (part.0.id, part)).collect();
        let directories = HashMap::from([(tree.top, Some(PathBuf::new()))]);
        Self { tree, volumes, directories, linked: HashMap::new() }
    }

    /// Returns the view with the snapshot of that name. A nested volume that it does not cover has
    /// its own snapshot of that name, if there is one.
    pub(crate) fn named(tree: &'a Tree, volumes: &[Volume], name: &str) -> anyhow::Result<Self> {
        let own = tree.snapshots(tree.volume)?.into_iter().find(|one| one.name == name);
        let is_covered = |one: &SnapshotEntry| own.as_ref().is_some_and(|it| it.id.op == one.id.op);
        let part = |volume: &Volume| {
            let all = tree.snapshots(volume.id)?.into_iter();
            let found = all.filter(|it| is_covered(it) || it.name == name).max_by_key(is_covered);
            anyhow::Ok((*volume, found.map_or(State::Unknown, State::Snapshot)))
        };
        Ok(Self::new(tree, volumes.iter().map(part).collect::<Result<Vec<_>, _>>()?))
    }

    pub(crate) fn state(&self, volume: VolumeId) -> &State {
        self.volumes.get(&volume).map_or(&State::Unknown, |(_, state)| state)
    }

    /// Returns the snapshot of the tree's own volume.
    pub fn own(&self) -> Option<&SnapshotEntry> {
        match self.state(self.tree.volume) {
            State::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        }
    }

    pub(super) fn snapshot(&self, volume: VolumeId) -> Option<SnapshotId> {
        match self.state(volume) {
            State::Snapshot(snapshot) => Some(snapshot.id),
            _ => None,
        }
    }

    /// Returns the path and the inode at which a volume's part of the tree begins.
    pub(crate) fn root(&mut self, volume: VolumeId) -> anyhow::Result<Option<(PathBuf, Ino)>> {
        let top = self.tree.top_of(volume);
        Ok(self.directory(volume, top)?.map(|path| (path, top)))
    }

    /// Returns the path of a directory of that volume, or `None` if it is not in the tree.
    pub(crate) fn directory(
        &mut self,
        volume: VolumeId,
        dir: Ino,
    ) -> anyhow::Result<Option<PathBuf>> {
        if let Some(known) = self.directories.get(&dir) {
            return Ok(known.clone());
        }
        let holder = match self.volumes.get(&volume) {
            Some((own, _)) if dir == volume.directory() => own.within,
            _ => volume,
        };
        let path = self.file(holder, dir)?.pop();
        self.directories.insert(dir, path.clone());
        Ok(path)
    }

    /// Records the path of a directory that was found in a listing, which saves a query.
    pub(super) fn learn(&mut self, dir: Ino, path: PathBuf) {
        self.directories.insert(dir, Some(path));
    }

    pub(super) fn path(&mut self, name: &Name) -> anyhow::Result<Option<PathBuf>> {
        let dir = self.directory(name.volume, name.dir)?;
        Ok(dir.map(|dir| dir.join(OsStr::from_bytes(&name.bytes))))
    }

    /// Returns all paths that an inode of that volume has in the tree.
    pub(crate) fn file(&mut self, volume: VolumeId, ino: Ino) -> anyhow::Result<Vec<PathBuf>> {
        if matches!(self.state(volume), State::Empty | State::Unknown) {
            return Ok(Vec::new());
        }
        let (top, at) = (self.tree.top_of(volume), self.snapshot(volume));
        let mut names = Vec::new();
        for row in self.tree.rows(Survey::Names { top, at, ino })? {
            match row {
                Row::Name(name) => names.push(name),
                Row::MoreNames => names = self.walk(volume)?.get(&ino).cloned().unwrap_or_default(),
                _ => return Err(unexpected()),
            }
        }
        names.iter().filter_map(|name| self.path(name).transpose()).collect()
    }

    /// Finds all hard links in a volume's part of the tree, the first time that it is called.
    fn walk(&mut self, volume: VolumeId) -> anyhow::Result<&HashMap<Ino, Vec<Name>>> {
        if !self.linked.contains_key(&volume) {
            let mut linked: HashMap<Ino, Vec<Name>> = HashMap::new();
            let (mut left, to) = (vec![self.tree.top_of(volume)], self.snapshot(volume));
            while let Some(dir) = left.pop() {
                self.tree.each_row(Survey::Entries { dir, from: None, to }, |row| {
                    let Row::Entry { name, new: Some(node), .. } = row else {
                        return Err(unexpected());
                    };
                    match node.kind {
                        FileKind::Directory => left.push(node.ino),
                        _ if node.links > 1 => linked.entry(node.ino).or_default().push(name),
                        _ => {}
                    }
                    Ok(())
                })?;
            }
            self.linked.insert(volume, linked);
        }
        Ok(&self.linked[&volume])
    }

    /// Treats these volumes as if no snapshot showed them.
    pub(crate) fn ignore(&mut self, volumes: &[VolumeId]) {
        for id in volumes {
            self.volumes.entry(*id).and_modify(|(_, state)| *state = State::Unknown);
        }
    }

    /// Opens a volume's part of the tree. The view must be of the present.
    pub(crate) fn open(&mut self, volume: VolumeId) -> anyhow::Result<Dir> {
        let moved = "the volume was moved or removed meanwhile, or another mount covers it";
        let (path, top) = self.root(volume)?.context(moved)?;
        let dir = self.tree.dir.dir(path).context(moved)?;
        ensure!(dir.number("", "user.okapifs.ino")? == Some(top.0), moved);
        Ok(dir)
    }

    /// Like [`Self::open`], as a snapshot shows it.
    pub(crate) fn open_snapshot(&mut self, volume: VolumeId, name: &str) -> anyhow::Result<Dir> {
        let dir = self.open(volume)?;
        let snapdir = dir.attribute("", "user.okapifs.snapdir")?.unwrap_or(SNAPDIR.to_owned());
        let hidden = || format!("its snapshot is gone, or a real {snapdir} hides it");
        let shown = dir.dir(&snapdir).and_then(|list| list.dir(name)).with_context(hidden)?;
        shown.number("", "user.okapifs.made")?.with_context(hidden)?;
        Ok(shown)
    }

    /// Fails if the snapshot of that volume was deleted.
    pub(crate) fn confirm(&self, volume: VolumeId) -> anyhow::Result<()> {
        let top = self.tree.top_of(volume);
        self.tree.rows(Survey::Names { top, at: self.snapshot(volume), ino: top }).map(drop)
    }
}
