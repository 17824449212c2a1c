//! Lists, writes out and discards the changes that this machine's mounts have parked.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::locked_volume::connect;
use okapifs_client::Fs;
use okapifs_client::fs::OpenMode;
use okapifs_client::parked::entry::{CHANGES, Entry, ParkedFile};
use okapifs_client::parked::{self, Place};
use okapifs_config::find::Cluster;
use okapifs_protocol::types::{Errno, Ino, sealed};
use okapifs_text::{path, print};
use okapifs_tools::admin::Admin;

/// The list shows inode numbers instead of paths if the cluster does not answer within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const READ_BYTES: u32 = 4 << 20;

/// The parked entries, and the cluster that has their files.
pub struct Spools {
    entries: Vec<Entry>,
    cluster: anyhow::Result<Cluster>,
}

impl Spools {
    /// Reads the entries in `dir`. Without it, reads the default spool and the local node's spool.
    pub fn read(dir: Option<PathBuf>, cluster: anyhow::Result<Cluster>) -> anyhow::Result<Self> {
        if let Some(dir) = &dir {
            ensure!(dir.is_dir(), "{} is not a directory: see `okapifs status`", dir.display());
        }
        let node = cluster.as_ref().ok().and_then(|cluster| cluster.config_dir.parent());
        let mut usual = vec![PathBuf::from(parked::DEFAULT_DIR)];
        usual.extend(node.map(|node| parked::dir(&node.join("run"))));
        usual.dedup();
        let mut entries = Vec::new();
        // Users also name the run directory that contains the spool.
        for dir in dir.map_or(usual, |dir| vec![dir.join("parked"), dir]) {
            let found = Entry::all(&dir);
            entries.extend(found.with_context(|| format!("{} cannot be read", dir.display()))?);
        }
        Ok(Self { entries, cluster })
    }

    /// Returns the entries with these names, or all if there are no names.
    pub fn named(&self, names: &[String]) -> anyhow::Result<Vec<&Entry>> {
        let find = |name: &String| match self.entries.iter().find(|entry| entry.name() == *name) {
            Some(entry) => Ok(entry),
            None if name.contains(':') => {
                bail!("{name} is a part of a journal: name the whole one")
            }
            None => bail!("nothing is parked as {name}: see `okapifs parked list`"),
        };
        if names.is_empty() {
            Ok(self.entries.iter().collect())
        } else {
            BTreeSet::from_iter(names).into_iter().map(find).collect()
        }
    }

    /// Prints one row for each parked file.
    pub async fn list(&self, json: bool) -> anyhow::Result<()> {
        if self.entries.is_empty() {
            if json {
                return print::json(json!([]));
            }
            print::line("nothing is parked");
            return Ok(());
        }
        let client =
            self.connect().await.inspect_err(|error| print::note(format_args!("{error:#}")));
        let mut found = Vec::new();
        for entry in &self.entries {
            let key = match client.as_deref().ok().filter(|_| self.is_of_cluster(entry)) {
                Some(fs) => entry.key(fs).await,
                None => None,
            };
            let rows = |files: Vec<ParkedFile>| {
                Vec::from_iter(files.iter().map(|file| Row::new(entry, file)))
            };
            found.push((entry, entry.files(key.as_ref()).map(rows)));
        }
        let rows = found.iter().filter(|(entry, _)| self.is_of_cluster(entry));
        let inos = rows.flat_map(|(_, rows)| rows.iter().flatten()).flat_map(Row::inos);
        let (inos, mut paths) = (Vec::from_iter(inos), BTreeMap::new());
        if let Ok(fs) = &client {
            paths = self.paths(inos).await;
            for path in paths.values_mut().filter(|path| names_in(path).any(sealed::is_name)) {
                if let Ok(Some(plain)) = timeout(ANSWER_TIMEOUT, decrypted(fs, path)).await {
                    *path = plain;
                }
            }
            fs.shutdown().await.into_iter().for_each(print::note);
        }
        if json {
            return print::json(Value::from_iter(found.into_iter().flat_map(|(entry, rows)| {
                match rows {
                    Ok(rows) => Vec::from_iter(rows.iter().map(|row| row.json(entry, &paths))),
                    Err(error) => {
                        vec![json!({ "name": entry.name(), "reason": error.to_string() })]
                    }
                }
            })));
        }
        let mut table = vec![["NAME", "BYTES", "FILE", "WHY"].map(str::to_owned).to_vec()];
        for (entry, rows) in found {
            match rows {
                Ok(rows) => table.extend(rows.into_iter().map(|row| row.cells(entry, &paths))),
                Err(error) => {
                    table.push(vec![entry.name(), "-".into(), "-".into(), error.to_string()]);
                }
            }
        }
        print::table(&table);
        Ok(())
    }

    /// Writes a new file with the content that the cluster has, and the parked bytes on top.
    pub async fn write(&self, name: &str, to: &Path) -> anyhow::Result<()> {
        let entry = self.named(&[name.split(':').next().unwrap_or(name).to_owned()])?[0];
        let fs = self.connect().await?;
        ensure!(self.is_of_cluster(entry), "{name} belongs to another cluster: use --cluster");
        let written = write_with(&fs, entry, name, to).await;
        fs.shutdown().await.into_iter().for_each(print::note);
        written
    }

    async fn connect(&self) -> anyhow::Result<Arc<Fs>> {
        let cluster = self.cluster.as_ref().map_err(|error| anyhow!("{error:#}"))?;
        let connected = timeout(ANSWER_TIMEOUT, connect(cluster)).await;
        connected.context("the cluster does not answer: see `okapifs status`")?
    }

    /// An earlier release did not record the cluster.
    fn is_of_cluster(&self, entry: &Entry) -> bool {
        let ours = self.cluster.as_ref().ok().map(|it| it.credentials.identity().cluster);
        entry.header.as_ref().is_none_or(|header| Some(header.owner.cluster) == ours)
    }

    /// Returns the paths that the monitors tell this client.
    async fn paths(&self, inos: Vec<Ino>) -> BTreeMap<Ino, Vec<u8>> {
        let asking = async {
            let cluster = self.cluster.as_ref().map_err(|it| anyhow!("{it}"))?;
            Admin::connect(cluster).await?.paths(inos).await
        };
        asking.await.unwrap_or_else(|error| {
            print::note(format_args!("{error:#}: `find MOUNT -inum NUMBER` finds an inode's path"));
            BTreeMap::new()
        })
    }
}

fn names_in(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// Returns a stored path as programs see it.
async fn decrypted(fs: &Fs, stored: &[u8]) -> Option<Vec<u8>> {
    let (mut dir, mut path) = (fs.getattr(Ino::ROOT).await.ok()?, Vec::new());
    for name in names_in(stored) {
        let name = match sealed::is_name(name) {
            true => fs.session.name_key(dir.volume).await.ok()?.decrypt_name(dir.ino, name)?,
            false => name.to_vec(),
        };
        dir = fs.lookup(dir.ino, &name).await.ok()?;
        path.push(b'/');
        path.extend(name);
    }
    Some(path)
}

/// A parked file without its bytes.
struct Row {
    name: String,
    ino: Ino,
    place: Option<Place>,
    bytes: usize,
    reason: String,
}

impl Row {
    fn new(entry: &Entry, file: &ParkedFile) -> Self {
        Self {
            name: name_of(entry, file),
            ino: file.ino,
            place: file.place.clone(),
            bytes: file.pieces.iter().map(|(_, bytes)| bytes.len()).sum(),
            reason: file.reason.clone(),
        }
    }

    fn inos(&self) -> impl Iterator<Item = Ino> {
        self.place.iter().map(|place| place.dir).chain([self.ino]).filter(|ino| *ino != CHANGES)
    }

    fn cells(self, entry: &Entry, paths: &BTreeMap<Ino, Vec<u8>>) -> Vec<String> {
        let text = |path: &[u8]| String::from_utf8_lossy(path).escape_debug().to_string();
        let path = |ino: Ino| paths.get(&ino).map_or_else(|| format!("inode {ino}"), |it| text(it));
        let file = match &self.place {
            _ if self.ino == CHANGES => "(a list of changes)".to_owned(),
            Some(place) => {
                format!("{}/{}", path(place.dir).trim_end_matches('/'), text(&place.path))
            }
            None => path(self.ino),
        };
        vec![self.name.clone(), self.bytes.to_string(), file, self.reason(entry)]
    }

    fn json(&self, entry: &Entry, paths: &BTreeMap<Ino, Vec<u8>>) -> Value {
        let mut object =
            json!({ "name": self.name, "bytes": self.bytes, "reason": self.reason(entry) });
        if self.ino == CHANGES {
            return object;
        }
        object["inode"] = json!(self.ino);
        let known = |ino| paths.get(&ino).map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let file = match &self.place {
            Some(place) => known(place.dir).map(|dir| dir.join(OsStr::from_bytes(&place.path))),
            None => known(self.ino),
        };
        if let Some(file) = file {
            path::insert(&mut object, "path", &file);
        }
        object
    }

    fn reason(&self, entry: &Entry) -> String {
        match entry.header.as_ref().filter(|_| entry.awaits_replay()) {
            Some(header) => format!(
                "it waits for a writable mount of the very directory that was at {}",
                header.owner.mountpoint
            ),
            None => self.reason.clone(),
        }
    }
}

fn name_of(entry: &Entry, file: &ParkedFile) -> String {
    match entry.name() {
        name if name.starts_with("journal") => format!("{name}:{}", file.ino),
        name => name,
    }
}

async fn write_with(fs: &Arc<Fs>, entry: &Entry, name: &str, to: &Path) -> anyhow::Result<()> {
    let files = entry
        .files(entry.key(fs).await.as_ref())
        .with_context(|| format!("{name} cannot be read"))?;
    let file = files.into_iter().find(|file| name_of(entry, file) == name);
    let file =
        file.with_context(|| format!("{name} is not one file: see `okapifs parked list`"))?;
    let created = File::options().write(true).create_new(true).mode(0o600).open(to);
    let output = created.map_err(|error| {
        anyhow!("{} cannot be created ({error}): name a new file", to.display())
    })?;
    let written = async {
        copy_stored(fs, &file, &output).await?;
        file.pieces.iter().try_for_each(|(offset, bytes)| output.write_all_at(bytes, *offset))?;
        file.size().map_or(Ok(()), |size| output.set_len(size))?;
        anyhow::Ok(output.sync_all()?)
    };
    let written = written.await.with_context(|| format!("{} was not written", to.display()));
    written.inspect_err(|_| drop(fs::remove_file(to)))
}

/// Copies the file's content in the cluster, if it has any.
async fn copy_stored(fs: &Arc<Fs>, file: &ParkedFile, output: &File) -> anyhow::Result<()> {
    let handle = match fs.open(file.ino, OpenMode { read: true, ..OpenMode::default() }).await {
        Err(Errno::Stale | Errno::NotFound) => return Ok(()),
        handle => handle.context("the file cannot be opened in the cluster")?,
    };
    let size = fs.getattr(file.ino).await?.size.min(file.size().unwrap_or(u64::MAX));
    let progress = print::progress_of_bytes(size, "copied");
    for offset in (0..size).step_by(READ_BYTES as usize) {
        let bytes = fs.read(handle, offset, READ_BYTES).await?.concat();
        // Holes stay holes.
        if bytes.iter().any(|byte| *byte != 0) {
            output.write_all_at(&bytes, offset)?;
        }
        progress.inc(bytes.len() as u64);
    }
    progress.finish_and_clear();
    fs.release(handle).await;
    Ok(output.set_len(size)?)
}
