//! Scenarios in which the kernel writes back the pages of shared mappings.

use tokio::join;

use super::harness::{Client, content, soon, until};
use super::wal::byte;
use crate::programs::{ROOT, new_inode};
use okapifs_client::fs::{Allocate, Handle, NewInode, Place, Route};
use okapifs_protocol::types::FileKind::Symlink;
use okapifs_protocol::types::LockMode::Shared;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::mutations::RenameMode::NoReplace;

stories! { written_back_pages_are_merged:
    both_mounts_keep_their_bytes_of_a_page,
    a_recall_does_not_wait_for_the_merge_of_its_pages,
    a_page_that_changes_the_same_byte_is_parked,
    the_sync_of_a_directory_reports_a_page_that_is_parked_meanwhile,
    a_late_page_is_merged_from_the_version_that_it_has_seen,
    a_page_whose_base_is_gone_is_parked,
    a_page_takes_cached_writes_between_those_of_another_mount,
    a_page_keeps_a_direct_write_of_its_own_mount,
    a_page_is_merged_by_the_next_client,
    no_quota_refuses_a_page,
}

stories! { an_lmdb_database_has_readers_or_one_writer:
    the_first_of_two_writers_fails_and_the_second_goes_on,
    a_writer_keeps_other_mounts_out_until_it_closes,
    a_first_user_that_has_set_the_size_is_a_writer,
    a_symbolic_link_does_not_hide_a_database,
    other_files_with_such_names_are_not_guarded,
}

const PAGE: usize = BLOCK as usize;
const LMDB_HEADER: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\xde\xc0\xef\xbe";

/// The kernel's copy of a file's first page.
struct Page<'a>(&'a Client<'a>, Handle, Vec<u8>);

impl<'a> Page<'a> {
    async fn read(client: &'a Client<'a>, ino: Ino) -> Self {
        let handle = client.open(ino).await;
        Self(client, handle, client.fs.read_pages(handle, 0, BLOCK).await.unwrap().concat())
    }

    async fn write_back(&mut self, at: usize, bytes: &[u8]) {
        self.2[at..][..bytes.len()].copy_from_slice(bytes);
        soon(self.0.fs.write_back(self.1, 0, self.2.clone().into())).await;
    }

    async fn sync(&mut self, at: usize, bytes: &[u8]) -> Result<(), Errno> {
        self.write_back(at, bytes).await;
        soon(self.0.fs.fsync(self.1)).await
    }
}

/// Returns the initial page with these changes.
fn with(changes: &[(usize, &[u8])]) -> Vec<u8> {
    let mut page = content(PAGE);
    changes.iter().for_each(|(at, bytes)| page[*at..][..bytes.len()].copy_from_slice(bytes));
    page
}

async fn both_mounts_keep_their_bytes_of_a_page(client: &Client<'_>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, mut theirs) = join!(Page::read(client, ino), Page::read(&other, ino));
    assert_eq!(join!(ours.sync(0, b"ours"), theirs.sync(4, b"theirs")), (Ok(()), Ok(())));
    other.check(ino, &with(&[(0, b"ourstheirs")])).await;
    assert_eq!(client.fs.mapped_conflicts(), 0);
}

async fn a_recall_does_not_wait_for_the_merge_of_its_pages(client: &Client<'_>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, theirs) = join!(Page::read(client, ino), other.open(ino));
    let mut invalidations = client.busy_kernel();
    join!(other.write(theirs, 4, b"theirs"), async {
        let _invalidation = invalidations.recv().await;
        ours.write_back(0, b"ours").await;
        drop(invalidations);
    });
    let merged = with(&[(0, b"ourstheirs")]);
    assert!(client.read(ours.1, 0, BLOCK).await == merged);
    other.check(ino, &merged).await;
    assert_eq!(client.fs.page_timeouts(), 0);
}

async fn a_page_that_changes_the_same_byte_is_parked(client: &Client<'_>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, mut theirs) = join!(Page::read(client, ino), Page::read(&other, ino));
    theirs.sync(3, b"theirs").await.unwrap();
    assert_eq!(ours.sync(0, b"ours").await, Err(Errno::Io));
    assert!(client.parked(ino) == with(&[(0, b"ours")]));
    client.check(ino, &with(&[(3, b"theirs")])).await;
    assert_eq!(client.fs.mapped_conflicts(), 1);
}

async fn the_sync_of_a_directory_reports_a_page_that_is_parked_meanwhile(client: &Client<'_>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, mut theirs) = join!(Page::read(client, ino), Page::read(&other, ino));
    theirs.sync(3, b"theirs").await.unwrap();
    join!(ours.write_back(0, b"ours"), async {
        until(|| client.fs.mapped_conflicts() == 1).await;
        assert_eq!(client.fs.sync_directory(client.fs.root()).await, Err(Errno::Io));
    });
    assert_eq!(client.fs.fsync(ours.1).await, Err(Errno::Io));
}

/// Syncs a page after another mount has made this many versions, and this mount has read each.
async fn sync_after_versions(client: &Client<'_>, versions: u8) -> (Ino, Result<(), Errno>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, mut theirs) = join!(Page::read(client, ino), Page::read(&other, ino));
    for version in (0..versions).rev() {
        theirs.sync(4, &[version]).await.unwrap();
        client.check(ino, &with(&[(4, &[version])])).await;
    }
    (ino, ours.sync(0, b"ours").await)
}

async fn a_late_page_is_merged_from_the_version_that_it_has_seen(client: &Client<'_>) {
    let (ino, synced) = sync_after_versions(client, 3).await;
    assert_eq!(synced, Ok(()));
    client.other().check(ino, &with(&[(0, b"ours\0")])).await;
}

async fn a_page_whose_base_is_gone_is_parked(client: &Client<'_>) {
    let (ino, synced) = sync_after_versions(client, 20).await;
    assert_eq!(synced, Err(Errno::Io));
    client.other().check(ino, &with(&[(4, &[0])])).await;
}

async fn a_page_takes_cached_writes_between_those_of_another_mount(client: &Client<'_>) {
    let (ino, other) = (client.closed(&content(PAGE)).await, client.other());
    let (mut ours, theirs) = join!(Page::read(client, ino), other.open(ino));
    for byte in *b"12" {
        other.write(theirs, 100, &[byte]).await;
        let (by, data) = ((ours.1, Route::Cached), vec![byte].into());
        client.fs.write_after(None, by, Place::At(4), data, false).await.unwrap();
    }
    // The request of the last write has not arrived yet.
    ours.sync(0, b"ours3").await.unwrap();
    other.check(ino, &with(&[(0, b"ours3"), (100, b"2")])).await;
}

async fn a_page_keeps_a_direct_write_of_its_own_mount(client: &Client<'_>) {
    let ino = client.closed(&content(PAGE)).await;
    let mut page = Page::read(client, ino).await;
    client.write(page.1, 4, b"direct").await;
    page.sync(0, b"page").await.unwrap();
    client.other().check(ino, &with(&[(0, b"pagedirect")])).await;
}

async fn a_page_is_merged_by_the_next_client(old: &Client<'_>) {
    let (ino, other, new) = (old.closed(&content(PAGE)).await, old.other(), old.successor().await);
    other.check(ino, &content(PAGE)).await;
    let Page(_, handle, page) = Page::read(old, ino).await;
    old.hand_over(&new, async {}).await;
    Page(&new, handle, page).sync(0, b"ours").await.unwrap();
    other.check(ino, &with(&[(0, b"ours")])).await;
}

async fn no_quota_refuses_a_page(client: &Client<'_>) {
    let volume = client.volume_with_quota(1 << 20).await;
    let (ino, handle) = client.create_in(volume, "holes").await;
    client.truncate(ino, 2 * PAGE as u64).await.unwrap();
    client.close(ino, handle).await;
    client.use_up_quota(volume, 1 << 20).await;
    let mut page = Page::read(client, ino).await;
    page.sync(0, &content(PAGE)).await.unwrap();
    client.other().check(ino, &[content(PAGE), vec![0; PAGE]].concat()).await;

    let (end, refused) = (2 * PAGE as u64, Some(Errno::OverQuota));
    let data = content(PAGE).into();
    assert_eq!(client.fs.write(page.1, Place::At(end / 2), data, true).await.err(), refused);
    assert_eq!(client.truncate(ino, end + 1).await.err(), refused);
    let reserve = Allocate::Reserve { keep_size: false };
    assert_eq!(client.fs.fallocate(page.1, end, 1, reserve).await, Err(Errno::NoSpace));
    assert_eq!(client.truncate(ino, 1).await, Ok(1));
}

/// A program's handles of a database's lock file and data file.
struct User<'a>(&'a Client<'a>, [Handle; 2]);

impl Client<'_> {
    async fn database(&self, header: &[u8]) -> Ino {
        let dir = self.make_directory().await;
        for name in ["lock.mdb", "data.mdb"] {
            let (ino, handle) = self.create_in(dir, name).await;
            self.write(handle, 0, header).await;
            self.close(ino, handle).await;
        }
        dir
    }

    async fn open_named(&self, dir: Ino, name: &[u8]) -> Handle {
        let ino = self.fs.lookup(dir, name).await.unwrap().ino;
        self.fs.learn_name(ino, (dir, name));
        self.open(ino).await
    }
}

impl<'a> User<'a> {
    async fn join(client: &'a Client<'a>, dir: Ino) -> Result<Self, Errno> {
        Self::join_as(client, dir, b"data.mdb").await
    }

    async fn join_as(client: &'a Client<'a>, dir: Ino, data: &[u8]) -> Result<Self, Errno> {
        let lock_file = client.open_named(dir, b"lock.mdb").await;
        let user = Self(client, [lock_file, client.open_named(dir, data).await]);
        client.try_lock(lock_file, byte(0, 1, Shared)).await.map(|()| user)
    }

    async fn write(&self) -> Result<u64, Errno> {
        soon(self.0.fs.write(self.1[1], Place::At(100), content(10).into(), true)).await
    }

    async fn leave(self) {
        join!(self.0.fs.release(self.1[0]), self.0.fs.release(self.1[1]));
    }
}

async fn the_first_of_two_writers_fails_and_the_second_goes_on(client: &Client<'_>) {
    let (dir, other) = (client.database(LMDB_HEADER).await, client.other());
    let (ours, theirs) = join!(User::join(client, dir), User::join(&other, dir));
    let (ours, theirs) = (ours.unwrap(), theirs.unwrap());
    assert_eq!(ours.write().await, Err(Errno::Busy));
    assert_eq!(theirs.write().await, Ok(100));
    assert_eq!(ours.write().await, Err(Errno::Io));
    assert_eq!(client.fs.read(ours.1[1], 0, 10).await, Err(Errno::Io));
}

async fn a_writer_keeps_other_mounts_out_until_it_closes(client: &Client<'_>) {
    let (dir, other) = (client.database(LMDB_HEADER).await, client.other());
    let writer = User::join(client, dir).await.unwrap();
    writer.write().await.unwrap();
    let second = User::join(client, dir).await.unwrap();
    let lock_file = other.fs.lookup(dir, b"lock.mdb").await.unwrap().ino;
    for user in [writer, second] {
        assert_eq!(User::join(&other, dir).await.err(), Some(Errno::Busy));
        user.leave().await;
    }
    until(|| client.holders(lock_file).is_empty()).await;
    User::join(&other, dir).await.unwrap().write().await.unwrap();
}

async fn a_first_user_that_has_set_the_size_is_a_writer(client: &Client<'_>) {
    let (dir, other) = (client.database(LMDB_HEADER).await, client.other());
    let data = client.fs.lookup(dir, b"data.mdb").await.unwrap().ino;
    client.open(data).await;
    client.truncate(data, 1 << 20).await.unwrap();
    User::join(client, dir).await.unwrap();
    assert_eq!(User::join(&other, dir).await.err(), Some(Errno::Busy));
}

async fn a_symbolic_link_does_not_hide_a_database(client: &Client<'_>) {
    for (target, admits_readers) in [("../DIR/./moved", true), ("/mnt/moved", false)] {
        let (dir, other) = (client.database(LMDB_HEADER).await, client.other());
        let name = dir.to_string() + "-database";
        let entries = client.fs.readdir(Ino::ROOT, 0, u32::MAX, false).await.unwrap().entries;
        let old = &entries.iter().find(|entry| entry.ino == dir).unwrap().name;
        client.fs.rename(Ino::ROOT, old, Ino::ROOT, name.as_bytes(), NoReplace).await.unwrap();
        client.fs.rename(dir, b"data.mdb", dir, b"moved", NoReplace).await.unwrap();
        let link = NewInode { target: target.replace("DIR", &name).into(), ..new_inode(Symlink) };
        client.fs.make(ROOT, dir, b"data.mdb", link).await.unwrap();
        let ours = User::join_as(client, dir, b"moved").await.unwrap();
        let theirs = User::join_as(&other, dir, b"moved").await;
        assert_eq!((theirs.is_ok(), ours.write().await.is_err()), (admits_readers, admits_readers));
    }
}

async fn other_files_with_such_names_are_not_guarded(client: &Client<'_>) {
    let (dir, other) = (client.database(b"another format").await, client.other());
    let (ours, theirs) = join!(User::join(client, dir), User::join(&other, dir));
    assert_eq!((ours.unwrap().write().await, theirs.unwrap().write().await), (Ok(100), Ok(100)));
}
