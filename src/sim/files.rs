//! File operations by path on a simulated mount.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;

use crate::cluster::{Cluster, Mount};
use okapifs_client::Fs;
use okapifs_client::fs::{Caller, Handle, NewInode, OpenMode, Place};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};
use okapifs_protocol::wire::mutations::RenameMode;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const TRANSFER_BYTES: usize = 1 << 20;
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
const READ: OpenMode =
    OpenMode { read: true, write: false, append: false, sync: false, no_atime: false };
const READ_WRITE: OpenMode = OpenMode { write: true, ..READ };
/// The sizes of the files in a tree: empty, packed with others, and in shard files of their own.
const TREE_SIZES: [usize; 8] = [0, 1, 700, 4096, 9000, 70_000, 300_000, 600_000];

/// One run of a mount. Paths are relative to its root.
pub(super) struct Files(pub(super) Mount);

/// Returns random bytes that depend on the name.
pub(super) fn content(name: &str, size: usize) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    // A prime length, so that no two blocks are equal. Repeating is faster than drawing.
    let mut pattern = vec![0; 4099];
    SeededRandom::new(hasher.finish()).fill(&mut pattern);
    let mut bytes = pattern.repeat(size.div_ceil(pattern.len()));
    bytes.truncate(size);
    bytes
}

fn tree(dir: &str) -> impl Iterator<Item = (String, usize)> {
    (0..3 * TREE_SIZES.len()).map(move |n| (format!("{dir}/{n}"), TREE_SIZES[n % TREE_SIZES.len()]))
}

impl Files {
    pub(super) fn on(cluster: &Cluster, number: u16) -> Self {
        Self(cluster.mount(number))
    }

    /// Fails with [`Errno::Interrupted`] if the mount dies.
    pub(super) async fn call<T, F>(
        &self,
        call: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Result<T, Errno>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        self.0.call(call).await.unwrap_or(Err(Errno::Interrupted))
    }

    pub(super) async fn stat(&self, path: &str) -> Result<Attr, Errno> {
        let (dir, name) = self.parent(path).await?;
        self.call(move |fs| async move { fs.lookup(dir, &name).await }).await
    }

    /// Returns the directory that contains the path, and the last name.
    async fn parent(&self, path: &str) -> Result<(Ino, Vec<u8>), Errno> {
        let mut names = Vec::from_iter(path.split('/').map(Vec::from));
        self.call(move |fs| async move {
            let (mut dir, last) = (Ino::ROOT, names.pop().unwrap());
            for name in names {
                dir = fs.lookup(dir, &name).await?.ino;
            }
            Ok((dir, last))
        })
        .await
    }

    pub(super) async fn mkdir(&self, path: &str) -> Result<Ino, Errno> {
        let (dir, name) = self.parent(path).await?;
        let new = NewInode { kind: FileKind::Directory, mode: 0o755, rdev: 0, target: Vec::new() };
        self.call(move |fs| async move { Ok(fs.make(ROOT, dir, &name, new).await?.ino) }).await
    }

    pub(super) async fn rmdir(&self, path: &str) -> Result<(), Errno> {
        let (dir, name) = self.parent(path).await?;
        self.call(move |fs| async move { fs.rmdir(dir, &name).await }).await
    }

    /// Like the FUSE layer, it first tries to defer the removal.
    pub(super) async fn unlink(&self, path: &str) -> Result<(), Errno> {
        self.stat(path).await?;
        let (dir, name) = self.parent(path).await?;
        self.call(move |fs| async move {
            let Some(ino) = fs.remove_deferred(dir, &name, false).await else {
                return fs.unlink(dir, &name).await;
            };
            fs.forget(ino);
            Ok(())
        })
        .await
    }

    pub(super) async fn rename(&self, from: &str, to: &str) -> Result<(), Errno> {
        let (from, to) = (self.parent(from).await?, self.parent(to).await?);
        self.call(move |fs| async move {
            fs.rename(from.0, &from.1, to.0, &to.1, RenameMode::Replace).await
        })
        .await
    }

    /// Returns the names in a directory, sorted.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<String>, Errno> {
        let dir = self.stat(path).await?.ino;
        self.call(move |fs| async move {
            let (mut names, mut after) = (Vec::new(), 0);
            loop {
                let entries = fs.readdir(dir, after, 1000, false).await?.entries;
                let Some(last) = entries.last() else { break };
                after = last.next;
                names.extend(entries.into_iter().map(|one| String::from_utf8(one.name).unwrap()));
            }
            names.sort();
            Ok(names)
        })
        .await
    }

    /// Opens a file for reading and writing, and creates it if necessary.
    pub(super) async fn open(&self, path: &str) -> Result<Handle, Errno> {
        let (dir, name) = self.parent(path).await?;
        self.call(move |fs| async move {
            match fs.lookup(dir, &name).await {
                Err(Errno::NotFound) => Ok(fs.create(ROOT, dir, &name, 0o644, READ_WRITE).await?.1),
                found => fs.open(found?.ino, READ_WRITE).await,
            }
        })
        .await
    }

    pub(super) async fn write_at(&self, file: Handle, at: usize, data: &[u8]) -> Result<(), Errno> {
        for (at, part) in (at..).step_by(TRANSFER_BYTES).zip(data.chunks(TRANSFER_BYTES)) {
            let (place, part) = (Place::At(at as u64), Bytes::copy_from_slice(part));
            self.call(move |fs| async move { fs.write(file, place, part, false).await }).await?;
        }
        Ok(())
    }

    pub(super) async fn read_all(&self, file: Handle) -> Result<Vec<u8>, Errno> {
        self.call(move |fs| async move {
            let mut data = Vec::new();
            loop {
                let part = fs.read(file, data.len() as u64, TRANSFER_BYTES as u32).await?.concat();
                data.extend_from_slice(&part);
                if part.len() < TRANSFER_BYTES {
                    return Ok(data);
                }
            }
        })
        .await
    }

    pub(super) async fn fsync(&self, file: Handle) -> Result<(), Errno> {
        self.call(move |fs| async move { fs.fsync(file).await }).await
    }

    pub(super) async fn close(&self, file: Handle) -> Result<(), Errno> {
        self.call(move |fs| async move {
            let flushed = fs.flush(file, false).await;
            fs.release(file).await;
            flushed
        })
        .await
    }

    /// Makes all changes on this mount durable.
    pub(super) async fn sync(&self) -> Result<(), Errno> {
        self.call(|fs| async move { fs.sync_all().await }).await
    }

    /// Writes from the start of the file, without truncating or syncing it.
    pub(super) async fn write(&self, path: &str, data: &[u8]) -> Result<(), Errno> {
        let file = self.open(path).await?;
        let written = self.write_at(file, 0, data).await;
        written.and(self.close(file).await)
    }

    pub(super) async fn write_synced(&self, path: &str, data: &[u8]) -> Result<(), Errno> {
        let file = self.open(path).await?;
        let written = self.write_at(file, 0, data).await.and(self.fsync(file).await);
        written.and(self.close(file).await)
    }

    pub(super) async fn read(&self, path: &str) -> Result<Vec<u8>, Errno> {
        let ino = self.stat(path).await?.ino;
        let file = self.call(move |fs| async move { fs.open(ino, READ).await }).await?;
        let read = self.read_all(file).await;
        self.close(file).await.and(read)
    }

    /// Writes [`content`] and syncs it, so that the file shares no stripe with another.
    pub(super) async fn fill(&self, path: &str, size: usize) {
        self.write_synced(path, &content(path, size)).await.unwrap();
    }

    pub(super) async fn assert_filled(&self, path: &str, size: usize) {
        assert!(self.read(path).await.unwrap() == content(path, size), "{path} has wrong bytes");
    }

    /// Creates a directory with files of various sizes, in several stripes.
    pub(super) async fn write_tree(&self, dir: &str) {
        self.mkdir(dir).await.unwrap();
        for (path, size) in tree(dir) {
            self.write(&path, &content(&path, size)).await.unwrap();
            if size > 100_000 {
                self.sync().await.unwrap();
            }
        }
    }

    pub(super) async fn assert_tree(&self, dir: &str) {
        assert_eq!(self.list(dir).await.unwrap().len(), tree(dir).count());
        for (path, size) in tree(dir) {
            self.assert_filled(&path, size).await;
        }
    }
}
