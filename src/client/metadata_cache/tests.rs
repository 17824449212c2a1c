//! Tests of what the metadata cache keeps, and what it must not keep when messages are reordered.
//! The simulator (`okapifs_sim`) tests several clients together.

use super::*;
use okapifs_protocol::types::{DataVersion, FileKind, OpSeq, Timestamp, VolumeId};
use okapifs_protocol::wire::deferred_ops::Named;
use okapifs_protocol::wire::mutations::{
    AttrChanges, Create, HeldAttrs, Removed, Rename, RenameMode,
};
use okapifs_protocol::wire::queries::DirEntry;

const NOW: Duration = Duration::from_secs(100);
const LATER: Duration = Duration::from_secs(200);
const DIR: Ino = Ino(2);
const FILE: Ino = Ino(7);
const OTHER_DIR: Ino = Ino(9);

pub(crate) fn attr(ino: Ino, birth: u64) -> Attr {
    let never = Timestamp::default();
    Attr {
        ino,
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        size: 0,
        stored: 0,
        nlink: 1,
        rdev: 0,
        atime: never,
        mtime: never,
        ctime: never,
        crtime: never,
        dv: DataVersion(1),
        birth: OpSeq(birth),
        volume: VolumeId::ROOT,
        md5: None,
        xattrs: 0,
    }
}

fn removed(nlink: u32) -> Reply {
    let attr = Attr { nlink, ..attr(FILE, 9) };
    Reply::Removed(Removed { attr, open_elsewhere: false })
}

fn lookup(name: &str) -> Query {
    Query::Lookup { parent: DIR, name: name.into() }
}

fn found(birth: u64) -> Result<Answer, Errno> {
    Ok(Answer::Attr(attr(FILE, birth)))
}

fn leased(stamp: u64) -> Leased {
    Leased { stamp: LeaseStamp(stamp), except: Vec::new() }
}

fn fill(cache: &mut MetadataCache, query: &Query, answer: &Result<Answer, Errno>) {
    let token = cache.begin_fill();
    let (query, answer) = (std::slice::from_ref(query), std::slice::from_ref(answer));
    assert_eq!(cache.fill(&token, query, answer, (&leased(1), &[])), []);
}

#[test]
fn a_lookup_is_answered_from_the_cache_until_it_is_recalled() {
    let mut cache = MetadataCache::default();
    assert_eq!(cache.get(&lookup("f")), None);
    fill(&mut cache, &lookup("f"), &found(1));
    fill(&mut cache, &lookup("g"), &Err(Errno::NotFound));
    assert_eq!(cache.get(&lookup("f")), Some(found(1)));
    assert_eq!(cache.get(&Query::Attr { ino: FILE }), Some(found(1)));
    assert_eq!(cache.get(&lookup("g")), Some(Err(Errno::NotFound)));
    // The file's lease is recalled, but the directory's lease remains.
    cache.recalled(&[FILE], NOW);
    assert_eq!(cache.get(&lookup("f")), None);
    assert_eq!(cache.get(&lookup("g")), Some(Err(Errno::NotFound)));
}

#[test]
fn an_entry_is_fresh_in_the_kernel_only_shortly_after_it_was_sent() {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    assert!(!cache.is_fresh_in_kernel(DIR, FILE, NOW));
    cache.entry_timeout((DIR, b"f"), Some(FILE), NOW, LATER);
    assert!(!cache.is_fresh_in_kernel(DIR, FILE, NOW), "the name without the attributes");
    cache.attr_timeout(&attr(FILE, 1), NOW, LATER);
    assert!(cache.is_fresh_in_kernel(DIR, FILE, NOW));
    assert!(
        !cache.is_fresh_in_kernel(DIR, FILE, NOW + KERNEL_TIMEOUT / 2),
        "not for long any more"
    );
    cache.recalled(&[FILE], NOW);
    assert!(!cache.is_fresh_in_kernel(DIR, FILE, NOW));
}

#[test]
fn an_answer_that_a_recall_has_overtaken_teaches_nothing() {
    let mut cache = MetadataCache::default();
    let (early, token) = (cache.begin_fill(), cache.begin_fill());
    cache.recalled(&[FILE], NOW);
    let unused_leases = cache.fill(&early, &[lookup("f")], &[found(1)], (&leased(5), &[]));
    assert_eq!(unused_leases, [], "the kernel may still cache what it was told under an older one");
    cache.returned(&[FILE]);
    let unused_leases = cache.fill(&token, &[lookup("f")], &[found(1)], (&leased(5), &[]));
    assert_eq!(cache.get(&Query::Attr { ino: FILE }), None);
    assert_eq!(unused_leases, [(FILE, LeaseStamp(5))], "its lease is of no use");
    fill(&mut cache, &lookup("f"), &found(2));
    assert_eq!(cache.get(&lookup("f")), Some(found(2)));
}

#[test]
fn the_kernel_keeps_no_reply_that_a_deferred_chmod_has_overtaken() {
    let (mut cache, old) = (MetadataCache::default(), attr(FILE, 1));
    fill(&mut cache, &lookup("f"), &found(1));
    let changes = AttrChanges { mode: Some(0o600), ..AttrChanges::default() };
    cache.set(&HeldAttrs { ino: FILE, changes, ctime: old.ctime.next() });
    assert_eq!(cache.attr_timeout(&old, NOW, LATER), Duration::ZERO);
    let new = cache.attr(FILE).unwrap().clone();
    assert_eq!(cache.attr_timeout(&new, NOW, LATER), KERNEL_TIMEOUT);
}

#[test]
fn an_answer_without_a_lease_is_not_cached() {
    let mut cache = MetadataCache::default();
    let token = cache.begin_fill();
    let leased = Leased { stamp: LeaseStamp(5), except: vec![DIR] };
    assert_eq!(cache.fill(&token, &[lookup("f")], &[found(1)], (&leased, &[])), []);
    assert_eq!(cache.get(&lookup("f")), None);
    assert_eq!(cache.get(&Query::Attr { ino: FILE }), Some(found(1)));
}

#[test]
fn a_local_change_invalidates_cached_and_in_flight_answers() {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    fill(&mut cache, &lookup("g"), &Err(Errno::NotFound));
    let token = cache.begin_fill();
    let op = Op::Unlink { parent: DIR, name: b"f".to_vec() };
    cache.changed(&op, &Err(Errno::NotPermitted), NOW);
    assert_eq!(cache.get(&lookup("f")), Some(found(1)));
    cache.changed(&op, &Ok(removed(0)), NOW);
    assert_eq!(cache.get(&lookup("f")), None);
    assert_eq!(cache.get(&Query::Attr { ino: FILE }), None);
    assert_eq!(cache.get(&lookup("g")), Some(Err(Errno::NotFound)));
    cache.fill(&token, &[lookup("f")], &[found(1)], (&leased(1), &[]));
    assert_eq!(cache.get(&lookup("f")), None, "asked before the change was answered");
}

#[test]
fn a_read_of_our_own_costs_no_question() {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    let token = cache.begin_fill();
    let time = Timestamp { seconds: 7, nanos: 0 };
    let read = Op::Accessed { ino: FILE, time };
    let told = Attr { atime: time, ..attr(FILE, 2) };
    cache.changed(&read, &Ok(Reply::Inode(told.clone())), NOW);
    assert_eq!(cache.attr(FILE), Some(&told));
    cache.fill(&token, &[lookup("f")], &[found(1)], (&leased(1), &[]));
    assert_eq!(cache.attr(FILE), Some(&told), "asked before the read was noted");
    // If two replies arrive out of order, the newer state wins.
    cache.changed(&read, &Ok(Reply::Inode(attr(FILE, 1))), NOW);
    assert_eq!(cache.attr(FILE), Some(&told));
}

#[test]
fn the_kernel_caches_for_a_second_and_never_longer_than_the_lease() {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    assert_eq!(cache.attr_timeout(&attr(FILE, 1), NOW, LATER), KERNEL_TIMEOUT);
    let short = Duration::from_millis(300);
    assert_eq!(cache.attr_timeout(&attr(FILE, 1), NOW, NOW + short), short);
    assert_eq!(cache.attr_timeout(&attr(FILE, 1), NOW, NOW - short), Duration::ZERO);
    assert_eq!(cache.attr_timeout(&attr(FILE, 2), NOW, LATER), Duration::ZERO, "another state");
    let mut tell = |name: &[u8], ino| cache.entry_timeout((DIR, name), ino, NOW, LATER);
    assert_eq!(tell(b"f", Some(FILE)), KERNEL_TIMEOUT);
    assert_eq!(tell(b"f", None), Duration::ZERO);
    assert_eq!(tell(b"g", None), Duration::ZERO);
}

#[test]
fn a_recall_lists_the_names_that_the_kernel_may_have_cached() {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    cache.entry_timeout((DIR, b"f"), Some(FILE), NOW, LATER);
    // A local unlink removes the name from this cache, but the kernel may still have it.
    let op = Op::Unlink { parent: DIR, name: b"f".to_vec() };
    cache.changed(&op, &Ok(removed(1)), NOW);
    let invalid = cache.recalled(&[DIR], NOW);
    let [dir] = &invalid[..] else { panic!("{invalid:?}") };
    assert_eq!((dir.ino, dir.heard), (DIR, LeaseStamp(1)));
    let until = NOW + KERNEL_TIMEOUT + TIMEOUT_ROUNDING;
    assert_eq!((&dir.names, dir.names_until), (&vec![b"f".to_vec()], until));
    // Other clients are using the directory, so for a while the kernel may not cache its entries.
    fill(&mut cache, &lookup("f"), &found(2));
    assert_eq!(cache.entry_timeout((DIR, b"f"), Some(FILE), NOW, LATER), Duration::ZERO);
    let then = NOW + CONTENTION_TIMEOUT;
    assert_eq!(cache.entry_timeout((DIR, b"f"), Some(FILE), then, LATER), KERNEL_TIMEOUT);
}

#[test]
fn names_in_a_common_directory_are_told_for_a_moment() {
    let mut cache = MetadataCache::default();
    let mut told = |common: &[Ino]| {
        let token = cache.begin_fill();
        cache.fill(&token, &[lookup("f")], &[found(1)], (&leased(1), common));
        cache.entry_timeout((DIR, b"f"), Some(FILE), NOW, LATER)
    };
    assert_eq!(told(&[DIR]), SHARED_DIR_TIMEOUT);
    assert_eq!(told(&[FILE]), KERNEL_TIMEOUT, "the others are gone");
}

/// Returns a cache whose kernel has `f` in `DIR` for a second.
fn told_of_a_name() -> MetadataCache {
    let mut cache = MetadataCache::default();
    fill(&mut cache, &lookup("f"), &found(1));
    cache.entry_timeout((DIR, b"f"), Some(FILE), NOW, LATER);
    cache
}

fn rename((parent, name): (Ino, &str), (new_parent, to): (Ino, &str), mode: RenameMode) -> Op {
    Op::Rename(Rename { parent, name: name.into(), new_parent, new_name: to.into(), mode })
}

/// Moves `f` in `DIR` to `g` in `OTHER_DIR`, in each way that a rename can.
fn moving_renames() -> [Op; 3] {
    [
        rename((DIR, "f"), (OTHER_DIR, "g"), RenameMode::Replace),
        rename((DIR, "f"), (OTHER_DIR, "g"), RenameMode::Exchange),
        rename((OTHER_DIR, "g"), (DIR, "f"), RenameMode::Exchange),
    ]
}

fn apply_rename(cache: &mut MetadataCache, rename: &Op) -> Vec<Invalidation> {
    let token = cache.begin_fill();
    finish_rename(cache, &token, rename)
}

fn finish_rename(cache: &mut MetadataCache, token: &FillToken, rename: &Op) -> Vec<Invalidation> {
    let reply = Ok(Reply::Renamed { moved: vec![attr(FILE, 2)], replaced: None });
    let after = Aftermath { attrs: Vec::new(), leased: leased(2) };
    cache.apply_changes(token, [(rename, &reply)].into_iter(), (&after, &[]), NOW).invalid
}

fn lease(cache: &mut MetadataCache, ino: Ino) {
    fill(cache, &Query::Attr { ino }, &Ok(Answer::Attr(attr(ino, 1))));
}

fn has_moved_name(invalid: &[Invalidation]) -> bool {
    let mut named = invalid.iter().filter(|it| it.names.contains(&b"g".to_vec()));
    named.any(|it| it.ino == OTHER_DIR && it.names_until >= NOW + KERNEL_TIMEOUT)
}

#[test]
fn a_name_that_moves_to_a_directory_without_a_lease_is_invalidated_at_once() {
    for rename in moving_renames() {
        assert!(has_moved_name(&apply_rename(&mut told_of_a_name(), &rename)), "{rename:?}");
    }
}

#[test]
fn a_lease_that_begins_during_a_rename_does_not_protect_the_moved_name() {
    for rename in moving_renames() {
        let mut cache = told_of_a_name();
        let token = cache.begin_fill();
        lease(&mut cache, OTHER_DIR);
        assert!(has_moved_name(&finish_rename(&mut cache, &token, &rename)), "{rename:?}");
    }
}

#[test]
fn an_unprotected_name_is_invalidated_wherever_further_renames_move_it() {
    let mut cache = told_of_a_name();
    let path = [(DIR, "f"), (OTHER_DIR, "g"), (DIR, "h"), (DIR, "i")];
    for (from, to) in path.into_iter().zip(path.into_iter().skip(1)) {
        let invalid = apply_rename(&mut cache, &rename(from, to, RenameMode::Replace));
        let names = Vec::from_iter(invalid.into_iter().map(|it| (it.ino, it.names)));
        assert_eq!(names, [(to.0, vec![to.1.into()])]);
    }
    lease(&mut cache, DIR);
    fill(&mut cache, &lookup("i"), &found(3));
    fill(&mut cache, &lookup("j"), &Err(Errno::NotFound));
    let mut defer = |now| {
        let entry = Named { parent: DIR, name: b"i".to_vec(), ino: FILE };
        cache.rename(entry, b"j", Timestamp::default(), now)
    };
    assert!(defer(NOW).is_none());
    assert!(defer(LATER).is_some(), "the entry has expired");
}

#[test]
fn a_recall_invalidates_a_name_that_has_moved_into_the_directory() {
    let source_loses_lease: [fn(&mut MetadataCache); 3] =
        [|_| {}, |cache| drop(cache.recalled(&[DIR], NOW)), |cache| drop(cache.clear())];
    for (case, before_reply) in source_loses_lease.into_iter().enumerate() {
        for rename in moving_renames() {
            let mut cache = told_of_a_name();
            before_reply(&mut cache);
            lease(&mut cache, OTHER_DIR);
            assert!(!has_moved_name(&apply_rename(&mut cache, &rename)), "the lease protects it");
            assert!(has_moved_name(&cache.recalled(&[OTHER_DIR], NOW)), "{case}: {rename:?}");
        }
    }
}

#[test]
fn a_rename_after_a_finished_recall_delays_no_later_recall() {
    for rename in moving_renames() {
        let mut cache = told_of_a_name();
        cache.recalled(&[DIR], NOW);
        cache.returned(&[DIR]);
        assert_eq!(apply_rename(&mut cache, &rename), []);
    }
}

#[test]
fn a_full_cache_evicts_the_oldest_unused_inodes_first() {
    let mut cache = MetadataCache::default();
    for ino in 0..=INODES_MAX as u64 {
        let answer = Ok(Answer::Attr(attr(Ino(ino), 1)));
        fill(&mut cache, &Query::Attr { ino: Ino(ino) }, &answer);
    }
    assert!(cache.attr(Ino(0)).is_some());
    cache.attr_timeout(&attr(Ino(2), 1), NOW, LATER);
    let given_up = cache.evict(NOW, |ino| ino == Ino(3));
    assert_eq!(given_up.len(), 1 + INODES_MAX / EVICTED_PART);
    let mut first: Vec<Ino> = given_up[..3].iter().map(|invalid| invalid.ino).collect();
    first.sort_unstable();
    assert_eq!(first, [Ino(1), Ino(4), Ino(5)], "used, known to the kernel, needed");
    assert_eq!(cache.evict(NOW, |_| false), []);
}

#[test]
fn recalls_are_remembered_only_while_a_query_is_in_flight() {
    let mut cache = MetadataCache::default();
    for ino in 0..10_000 {
        let token = cache.begin_fill();
        cache.recalled(&[Ino(ino)], NOW);
        cache.end_fill(&token);
    }
    assert!(cache.invalidations.latest.is_empty() && cache.invalidations.under_way.is_empty());
    let slow = cache.begin_fill();
    for ino in 0..10_000 {
        cache.recalled(&[Ino(ino)], NOW);
        let token = cache.begin_fill();
        cache.end_fill(&token);
    }
    assert!(cache.invalidations.is_invalidated(Ino(1), &slow));
}

fn create(name: &str) -> Op {
    Op::Create(Create {
        parent: DIR,
        name: name.into(),
        ino: FILE,
        kind: FileKind::Regular,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
        open: false,
    })
}

fn unlink(name: &str) -> Op {
    Op::Unlink { parent: DIR, name: name.into() }
}

fn made() -> Result<Reply, Errno> {
    Ok(Reply::Inode(attr(FILE, 5)))
}

fn directory(size: u64) -> Attr {
    Attr { kind: FileKind::Directory, size, ..attr(DIR, 5) }
}

fn after(attrs: &[Attr]) -> Aftermath {
    Aftermath { attrs: attrs.to_vec(), leased: leased(7) }
}

fn learn_directory(cache: &mut MetadataCache, size: u64) {
    fill(cache, &Query::Attr { ino: DIR }, &Ok(Answer::Attr(directory(size))));
}

fn change(
    cache: &mut MetadataCache,
    token: &FillToken,
    changes: &[(Op, Result<Reply, Errno>)],
    after: &Aftermath,
) -> Vec<(Ino, LeaseStamp)> {
    let changes = changes.iter().map(|(op, reply)| (op, reply));
    cache.apply_changes(token, changes, (after, &[]), NOW).unused_leases
}

#[test]
fn the_result_of_a_local_change_is_cached() {
    let mut cache = MetadataCache::default();
    learn_directory(&mut cache, 3);
    assert_eq!(cache.get(&lookup("f")), None, "it has names that we do not know");
    let token = cache.begin_fill();
    let left = after(&[directory(4), attr(FILE, 5)]);
    assert_eq!(change(&mut cache, &token, &[(create("f"), made())], &left), []);
    assert_eq!(cache.get(&lookup("f")), Some(found(5)));
    assert_eq!(cache.attr(DIR), Some(&directory(4)));
    let token = cache.begin_fill();
    let gone = [(unlink("f"), Ok(removed(0)))];
    assert_eq!(change(&mut cache, &token, &gone, &after(&[directory(3)])), []);
    assert_eq!(cache.get(&lookup("f")), Some(Err(Errno::NotFound)));
    assert_eq!(cache.get(&lookup("g")), None);
}

#[test]
fn in_a_directory_that_was_empty_every_name_is_known() {
    let mut cache = MetadataCache::default();
    learn_directory(&mut cache, 0);
    assert_eq!(cache.get(&lookup("f")), Some(Err(Errno::NotFound)));
    // A recall must invalidate this negative entry in the kernel, although the monitors were never
    // asked for the name.
    assert_eq!(cache.entry_timeout((DIR, b"f"), None, NOW, LATER), KERNEL_TIMEOUT);
    let token = cache.begin_fill();
    let other = cache.begin_fill();
    let left = after(&[directory(1), attr(FILE, 5)]);
    change(&mut cache, &token, &[(create("g"), made())], &left);
    assert_eq!(cache.get(&lookup("g")), Some(found(5)));
    assert_eq!(cache.get(&lookup("h")), Some(Err(Errno::NotFound)));
    // The order of two concurrent changes is unknown.
    change(&mut cache, &other, &[(create("h"), made())], &left);
    assert_eq!(cache.get(&lookup("h")), None);
    assert_eq!(cache.get(&lookup("i")), Some(Err(Errno::NotFound)));
    let invalid = cache.recalled(&[DIR], NOW);
    assert!(invalid[0].names.contains(&b"f".to_vec()));
    learn_directory(&mut cache, 2);
    assert_eq!(cache.get(&lookup("i")), None);
}

#[test]
fn a_listing_to_the_end_tells_of_every_name() {
    let mut cache = MetadataCache::default();
    let mut list = |after, name: &str, next, end| {
        let row =
            DirEntry { name: name.into(), ino: FILE, kind: FileKind::Regular, next, attr: None };
        let query = Query::ReadDir { dir: DIR, after, limit: 1, attrs: false };
        let answer = Answer::Entries { parent: DIR, entries: vec![row], end };
        fill(&mut cache, &query, &Ok(answer));
        cache.get(&lookup("none"))
    };
    assert_eq!(list(5, "b", 9, true), None, "what comes before is not known");
    assert_eq!(list(0, "a", 5, false), Some(Err(Errno::NotFound)));
}

#[test]
fn names_under_a_lease_that_is_younger_than_our_change_are_not_cached() {
    let mut cache = MetadataCache::default();
    // Another client may have removed the new file before this client got the directory's lease.
    let token = cache.begin_fill();
    let left = after(&[directory(3), attr(FILE, 5)]);
    change(&mut cache, &token, &[(create("f"), made())], &left);
    assert_eq!(cache.get(&lookup("f")), None);
    assert_eq!(cache.attr(DIR), Some(&directory(3)));
    // The lease is recalled while the change is in flight.
    let token = cache.begin_fill();
    cache.recalled(&[DIR], NOW);
    cache.returned(&[DIR]);
    let unused_leases = change(&mut cache, &token, &[(create("g"), made())], &left);
    assert_eq!(unused_leases, [(DIR, LeaseStamp(7))]);
    assert_eq!((cache.get(&lookup("g")), cache.attr(DIR)), (None, None));
    // One message changes the same name twice.
    learn_directory(&mut cache, 0);
    let token = cache.begin_fill();
    let both = [(create("f"), made()), (unlink("f"), Ok(removed(0)))];
    change(&mut cache, &token, &both, &after(&[directory(1)]));
    assert_eq!(cache.get(&lookup("f")), None);
}
