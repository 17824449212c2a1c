//! Tests of a rescue without any backup, from server directories that the tests build themselves.

use std::cell::RefCell;
use std::fs;
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use okapifs_protocol::codec::shard::{StripeIdent, build};
use okapifs_protocol::types::{Codec, Incarnation, Ino, ShardIndex, StripePiece, Width};
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_runtime::system::disk::SystemDisk;
use okapifs_server::store::Store;

pub(super) const CLUSTER: ClusterId = ClusterId(9);
const WIDTH: Width = Width { data: 2, parity: 1 };
/// The offset of the data in a large shard's file, for stripes with few pieces.
const DATA_AT: usize = BLOCK as usize;

/// A [`Watch`] that records the reported problems.
#[derive(Default)]
pub(super) struct Told(RefCell<Vec<String>>);

impl Watch for Told {
    fn begins(&self, _: &str, _: Option<u64>) {}

    fn advances(&self, _: u64) {}

    fn lacks(&self, what: &str) {
        self.0.borrow_mut().push(what.to_owned());
    }
}

/// The directories of three stopped servers.
pub(super) struct Servers {
    dir: tempfile::TempDir,
}

impl Servers {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..3 {
            fs::create_dir(dir.path().join(number.to_string())).unwrap();
        }
        Self { dir }
    }

    pub(super) fn dirs(&self) -> Vec<PathBuf> {
        (0..3).map(|number| self.dir.path().join(number.to_string())).collect()
    }

    /// Stores a stripe of whole files, a shard on each server.
    pub(super) fn put(&self, cluster: ClusterId, stripe: u64, files: &[(u64, &[u8])]) {
        let (mut payload, mut pieces) = (Vec::new(), Vec::new());
        for (ino, content) in files {
            payload.resize(payload.len().next_multiple_of(BLOCK as usize), 0);
            let (stripe_offset, length) = (payload.len() as u32, content.len() as u32);
            pieces.push(StripePiece { ino: Ino(*ino), file_offset: 0, stripe_offset, length });
            payload.extend_from_slice(content);
        }
        let (stripe, incarnation) = (StripeId(stripe), Incarnation(0));
        let ident = StripeIdent { cluster, incarnation, stripe, width: WIDTH };
        for (index, image) in
            (0..).zip(build(ident, Codec::ReedSolomon, &Bytes::from(payload), &pieces))
        {
            let disk = Arc::new(SystemDisk::new(&self.dirs()[usize::from(index)]));
            let parts: Vec<Bytes> = std::iter::once(image.head).chain(image.data).collect();
            let store = Store::open(disk, cluster, None).unwrap();
            let shard = ShardId { stripe, index: ShardIndex(index) };
            store.put(shard, &parts.concat().into()).unwrap();
        }
    }

    /// Returns the path of a shard that is stored in its own file.
    fn path(&self, stripe: u64, index: usize) -> PathBuf {
        let path = format!("shards/{:02x}/{stripe:016x}-{index:02x}.shard", stripe >> 8 & 0xff);
        self.dirs()[index].join(path)
    }

    /// Removes a shard's file.
    pub(super) fn remove(&self, stripe: u64, index: usize) {
        fs::remove_file(self.path(stripe, index)).unwrap();
    }

    /// Flips a bit in one block of a shard's file.
    fn damage(&self, stripe: u64, index: usize, block: usize) {
        let path = self.path(stripe, index);
        let mut bytes = fs::read(&path).unwrap();
        bytes[DATA_AT + block * BLOCK as usize + 7] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    fn rescue(&self, dirs: &[PathBuf], out: &Path) -> Result<(Summary, Vec<String>), RescueError> {
        let request = Request {
            shards: dirs.to_vec(),
            metadata: Metadata::None,
            out: out.to_owned(),
            key: None,
        };
        let told = Told::default();
        let summary = rescue(&request, &told)?;
        Ok((summary, told.0.into_inner()))
    }
}

fn content(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    SeededRandom::new(seed).fill(&mut bytes);
    bytes
}

#[test]
fn files_come_back_without_names_from_any_two_of_three_servers() {
    let servers = Servers::new();
    let (large, small, other) = (content(1, 3 << 20), content(2, 5000), content(3, 100));
    servers.put(CLUSTER, 1, &[(11, &large)]);
    servers.put(CLUSTER, 2, &[(12, &[7; 9000]), (13, &other)]);
    servers.put(CLUSTER, 3, &[(12, &small)]);
    for missing in 0..3 {
        let mut dirs = servers.dirs();
        dirs.remove(missing);
        let out = servers.dir.path().join(format!("out{missing}"));
        let (summary, told) = servers.rescue(&dirs, &out).unwrap();
        assert_eq!((summary.files, summary.is_complete()), (3, true), "{told:?}");
        assert!(fs::read(out.join("inode-11")).unwrap() == large);
        assert!(fs::read(out.join("inode-13")).unwrap() == other);
        // The file used to be longer, and the hints do not record the truncation.
        assert!(fs::read(out.join("inode-12")).unwrap()[..5000] == small);
    }
}

#[test]
fn snapshot_only_data_neither_overwrites_nor_creates_rescued_files() {
    let servers = Servers::new();
    let newest = content(1, 5000);
    servers.put(CLUSTER, 1, &[(11, &newest)]);
    // The janitor later rewrites data that only snapshots show.
    let (past, gone) = (Ino(11).past().0, Ino(12).past().0);
    servers.put(CLUSTER, 2, &[(past, &[7; 9000]), (gone, &[8; 100])]);
    let out = servers.dir.path().join("out");
    let (summary, told) = servers.rescue(&servers.dirs(), &out).unwrap();
    assert_eq!((summary.files, summary.is_complete()), (1, true), "{told:?}");
    assert!(fs::read(out.join("inode-11")).unwrap() == newest);
}

#[test]
fn a_block_is_taken_from_wherever_it_is_whole() {
    let servers = Servers::new();
    let large = content(1, 3 << 20);
    servers.put(CLUSTER, 0x500, &[(11, &large)]);
    for index in 0..3 {
        servers.damage(0x500, index, index);
    }
    let (summary, told) =
        servers.rescue(&servers.dirs(), &servers.dir.path().join("whole")).unwrap();
    assert!(summary.is_complete(), "{told:?}");
    assert!(fs::read(servers.dir.path().join("whole/inode-11")).unwrap() == large);

    // Now the second block of the first shard is unrecoverable.
    servers.damage(0x500, 0, 1);
    let out = servers.dir.path().join("out");
    let (summary, told) = servers.rescue(&servers.dirs(), &out).unwrap();
    let lost = 4096..8192;
    // The same block of the second shard is lost too, because decoding it needed that block.
    let also_lost = (3 << 19) + 4096..(3 << 19) + 8192;
    assert_eq!((summary.incomplete, summary.lost_bytes), (1, 8192), "{told:?}");
    let list = fs::read_to_string(out.join("inode-11.incomplete")).unwrap();
    assert_eq!(list, format!("4096 4096\n{} 4096\n", also_lost.start));
    let mut expected = large;
    expected[lost].fill(0);
    expected[also_lost].fill(0);
    assert!(fs::read(out.join("inode-11")).unwrap() == expected);
}

/// Replaces the output directory with a link to its parent, as soon as it exists.
struct Swap(PathBuf);

impl Watch for Swap {
    fn begins(&self, _: &str, _: Option<u64>) {
        if self.0.exists() {
            fs::rename(&self.0, self.0.with_file_name("moved")).unwrap();
            std::os::unix::fs::symlink(".", &self.0).unwrap();
        }
    }

    fn advances(&self, _: u64) {}

    fn lacks(&self, _: &str) {}
}

#[test]
fn a_directory_that_is_swapped_for_a_link_does_not_redirect_the_rescue() {
    let servers = Servers::new();
    servers.put(CLUSTER, 1, &[(11, b"content")]);
    let out = servers.dir.path().join("out");
    let request = Request { shards: servers.dirs(), metadata: Metadata::None, out, key: None };
    rescue(&request, &Swap(request.out.clone())).unwrap();
    assert!(servers.dir.path().join("moved/inode-11").exists());
}

#[test]
fn invalid_rescue_requests_are_refused_before_anything_is_written() {
    let (servers, others) = (Servers::new(), Servers::new());
    servers.put(CLUSTER, 1, &[(11, b"content")]);
    others.put(ClusterId(8), 1, &[(11, b"other")]);
    let out = servers.dir.path().join("out");
    let refused = |dirs: &[PathBuf], out: &Path| servers.rescue(dirs, out).unwrap_err().to_string();
    let no_server = refused(&[servers.dirs()[0].join("shards")], &out);
    assert!(no_server.contains("is not a server's directory"), "{no_server}");
    let mixed = refused(&[servers.dirs(), others.dirs()].concat(), &out);
    assert!(mixed.contains("belongs to cluster"), "{mixed}");
    let not_empty = refused(&servers.dirs(), servers.dir.path());
    assert!(not_empty.contains("is not empty"), "{not_empty}");
    assert!(!out.exists(), "nothing was begun");
    let request = Request { shards: servers.dirs(), metadata: Metadata::Newest, out, key: None };
    let no_backup = rescue(&request, &Told::default()).unwrap_err().to_string();
    assert!(no_backup.contains("--metadata none"), "{no_backup}");
}
