//! The files in a directory of the log or of the store's journal, addressed by name.

pub(crate) mod again;

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use okapifs_runtime::disk::{Access, Disk, DiskFile};
use okapifs_runtime::system::disk;

/// A [`Disk`] whose files stay open: the log has only a handful. Bytes become durable with
/// [`Files::sync`], and names with [`Files::sync_dir`].
pub(crate) struct Files {
    disk: Arc<dyn Disk>,
    open: Mutex<HashMap<String, Arc<dyn DiskFile>>>,
}

impl Files {
    /// The files of `dir`, which is created if necessary.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        Ok(Self::on(disk::at(dir)))
    }

    pub(crate) fn on(disk: Arc<dyn Disk>) -> Self {
        Self { disk, open: Mutex::default() }
    }

    /// Returns the names of all files, in ascending order.
    pub(crate) fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.list("")?.into_iter().map(|item| item.name).collect())
    }

    /// Reads a whole file, and does not keep it open.
    pub(crate) fn read(&self, name: &str) -> io::Result<Bytes> {
        let file = self.disk.open(name, Access::Cached)?;
        file.read(0, usize::try_from(file.length()?).map_err(io::Error::other)?)
    }

    pub(crate) fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        self.file(name)?.read(offset, length)
    }

    /// Writes all of `bytes`, and creates the file if it does not exist.
    pub(crate) fn write_at(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = match self.file(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.keep(name, self.disk.create(name, Access::Cached)?)
            }
            file => file?,
        };
        file.write(offset, bytes)
    }

    pub(crate) fn truncate(&self, name: &str, length: u64) -> io::Result<()> {
        self.file(name)?.set_length(length)
    }

    pub(crate) fn sync(&self, name: &str) -> io::Result<()> {
        self.file(name)?.sync()
    }

    /// See [`DiskFile::forget_pages`].
    pub(crate) fn forget_pages(&self, name: &str) -> io::Result<()> {
        self.file(name)?.forget_pages(0)
    }

    /// Renames a file, replacing the file that has the new name.
    pub(crate) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)?;
        self.open.lock().retain(|name, _| name != from && name != to);
        Ok(())
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        self.open.lock().remove(name);
        self.disk.remove(name)
    }

    /// Removes a file that an earlier process may have left.
    pub(crate) fn remove_left(&self, name: &str) -> io::Result<()> {
        if self.list()?.iter().any(|left| left == name) { self.remove(name) } else { Ok(()) }
    }

    pub(crate) fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir("")
    }

    fn file(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let known = self.open.lock().get(name).cloned();
        known.map_or_else(|| Ok(self.keep(name, self.disk.open(name, Access::Cached)?)), Ok)
    }

    fn keep(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        self.open.lock().insert(name.to_owned(), Arc::clone(&file));
        file
    }
}
