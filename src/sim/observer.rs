//! Follows the change feed during the faults, and runs `who` and `top` beside it.
//!
//! If the leader has the newest state throughout a poll, its cursor belongs to exactly that state.
//! The changes between two such polls must turn the first state's tree into the second one's, and
//! each must be possible where it stands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use futures::future::join;
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::cluster::{Cluster, Mount};
use okapifs_monitor::namespace::query;
use okapifs_monitor::store::Read;
use okapifs_protocol::types::{Attr, FileKind, Ino, sealed};
use okapifs_protocol::wire::activity::{Grouping, Request, Scope};
use okapifs_protocol::wire::feed::{Change, Cursor, Kind, Page};
use okapifs_protocol::wire::path::Component;
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_tools::activity;
use okapifs_tools::activity::who::Who;

/// Never returns.
pub(super) async fn run(cluster: &Cluster, home: Ino, machine: Option<&str>) {
    let Some(machine) = machine else { return std::future::pending().await };
    let watch = async {
        let mut watcher = Watcher::new(home);
        loop {
            let mount = cluster.host(machine).state.lock().mount.clone();
            if let Some(mount) = mount {
                watcher.poll(cluster, &mount).await;
            }
            sleep(Duration::from_millis(700)).await;
        }
    };
    // The other checkers notice if these commands delay or evict a mount.
    let administer = async {
        loop {
            sleep(Duration::from_secs(4)).await;
            let who = Who::ask(&cluster.admin, Scope::All).await.map(|who| who.table());
            let top = activity::ask(&cluster.admin, Request::Top(Grouping::File)).await;
            log::info!("who: {who:?}, top: {top:?}");
        }
    };
    join(watch, administer).await;
}

pub(super) struct Watcher {
    top: Ino,
    cursor: Option<Cursor>,
    /// The tree at the cursor. It is unknown after a gap.
    tree: Option<Tree>,
    /// The number of changes that were checked against a tree.
    pub(super) checked: usize,
    pub(super) gaps: usize,
}

#[derive(Default)]
pub(super) struct Tree {
    names: BTreeMap<(Ino, Vec<u8>), Ino>,
    /// As they were in the last state that was read.
    pub(super) attrs: BTreeMap<Ino, Attr>,
    /// The inodes whose content or attributes may differ from that state.
    written: BTreeSet<Ino>,
    set: BTreeSet<Ino>,
}

impl Watcher {
    pub(super) fn new(top: Ino) -> Self {
        Self { top, cursor: None, tree: None, checked: 0, gaps: 0 }
    }

    pub(super) async fn poll(&mut self, cluster: &Cluster, mount: &Mount) {
        // A learner can be ahead of a single voter, which answers from its own state.
        let leader = cluster.leader();
        let before = query::op_seq(&*leader.state.lock().store).unwrap();
        let (top, cursor) = (self.top, self.cursor);
        let polled = mount.call(move |fs| async move {
            let asking = async {
                let stored = fs.session.changes(top, cursor).await.ok()?;
                Some((fs.session.decrypt_changes(stored.clone()).await, stored))
            };
            timeout(Duration::from_secs(2), asking).await.ok()?
        });
        let Some((plain, stored)) = polled.await.flatten() else { return };
        for change in &plain.changes {
            let has_ciphertext = change.path.iter().any(|it| sealed::is_name(&it.name));
            if has_ciphertext
                || change.machine.is_some() == mount.setup.has_subtree
                || change.path[0].dir != top
            {
                Checker::Feed.fail(format_args!("the watcher got {change:?}"));
            }
        }
        let is_exact = !stored.is_full && cluster.newest(query::op_seq).unwrap() == before;
        let now = is_exact.then(|| cluster.newest(|state| Tree::read(state, top)));
        self.check(&stored, now).unwrap_or_else(|why| Checker::Feed.fail(why));
    }

    fn check(&mut self, page: &Page, now: Option<Tree>) -> anyhow::Result<()> {
        self.cursor = Some(page.next);
        self.gaps += usize::from(page.has_gap);
        self.tree.take_if(|_| page.has_gap);
        for change in &page.changes {
            // The feed does not list the contents of a directory that enters or leaves the tree.
            self.tree.take_if(|_| change.is_moved_directory && change.kind == Kind::Created);
            if let Some(tree) = &mut self.tree {
                ensure!(tree.apply(change), "{change:?} is impossible in {:?}", tree.names);
                self.checked += 1;
            }
        }
        let Some(now) = now else { return Ok(()) };
        self.tree.iter().try_for_each(|tree| tree.compare(&now, self.top))?;
        self.tree = Some(now);
        Ok(())
    }
}

impl Tree {
    pub(super) fn read(state: &dyn Read, top: Ino) -> Self {
        let (mut tree, mut left) = (Self::default(), vec![(top, 0)]);
        while let Some((dir, after)) = left.pop() {
            let listing =
                query::answer(state, &Query::ReadDir { dir, after, limit: 1024, attrs: false });
            let Ok(Ok(Answer::Entries { entries, end, .. })) = listing else {
                panic!("{listing:?}")
            };
            left.extend(entries.last().filter(|_| !end).map(|last| (dir, last.next)));
            for entry in entries {
                left.extend((entry.kind == FileKind::Directory).then_some((entry.ino, 0)));
                tree.names.insert((dir, entry.name), entry.ino);
                let attr = query::answer(state, &Query::Attr { ino: entry.ino });
                let Ok(Ok(Answer::Attr(attr))) = attr else { panic!("{attr:?}") };
                tree.attrs.insert(entry.ino, attr);
            }
        }
        tree
    }

    /// Returns false if the change is impossible in this tree.
    fn apply(&mut self, change: &Change) -> bool {
        let (Some(key), ino) = (self.key(&change.path), change.ino) else { return false };
        match &change.kind {
            Kind::Created => {
                // The inode may have changed while it was outside the tree.
                self.attrs.remove(&ino);
                self.names.insert(key, ino) == change.replaced
            }
            Kind::Removed => self.names.remove(&key) == Some(ino),
            Kind::Renamed { from } => {
                self.key(from).and_then(|from| self.names.remove(&from)) == Some(ino)
                    && self.names.insert(key, ino) == change.replaced
            }
            Kind::Written | Kind::AttributesSet => {
                let changed =
                    if change.kind == Kind::Written { &mut self.written } else { &mut self.set };
                changed.insert(ino);
                self.names.get(&key) == Some(&ino)
            }
        }
    }

    /// Returns the last name of a path, if the path leads to that name's directory.
    fn key(&self, path: &[Component]) -> Option<(Ino, Vec<u8>)> {
        let key = |component: &Component| (component.dir, component.name.clone());
        let exists =
            path.windows(2).all(|pair| self.names.get(&key(&pair[0])) == Some(&pair[1].dir));
        path.last().filter(|_| exists).map(key)
    }

    fn compare(&self, now: &Self, top: Ino) -> anyhow::Result<()> {
        let inside =
            self.names.iter().filter(|((dir, _), _)| *dir == top || now.attrs.contains_key(dir));
        ensure!(inside.eq(&now.names), "the feed leads to {:?}, not {:?}", self.names, now.names);
        for (ino, is) in &now.attrs {
            let Some(was) = self.attrs.get(ino) else { continue };
            let is_written = is.kind == FileKind::Regular && was.dv != is.dv;
            let is_set =
                (was.mode, was.uid, was.gid, was.xattrs) != (is.mode, is.uid, is.gid, is.xattrs);
            let is_told =
                (!is_written || self.written.contains(ino)) && (!is_set || self.set.contains(ino));
            ensure!(is_told, "the feed does not explain the change from {was:?} to {is:?}");
        }
        Ok(())
    }
}
