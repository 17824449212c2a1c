//! Adds up the sizes of a tree by directory and by user.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::ensure;

use super::Tree;
use crate::admin::unexpected;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::survey::{Cursor, Row, Step, Survey, Total};
use okapifs_runtime::system::beneath::Dir;

/// The space that a tree uses. It is approximate while files change, and clones count in full.
#[derive(Debug)]
pub struct Usage {
    /// Each directory down to the requested depth, with everything below it. The paths are
    /// relative and sorted, so the first one is empty and stands for the whole tree.
    pub directories: Vec<(PathBuf, Total)>,
    pub users: BTreeMap<u32, Total>,
}

/// A directory that is listed.
struct Line {
    path: PathBuf,
    depth: usize,
    /// The index of its parent's line, which is always lower.
    parent: usize,
    total: Total,
}

struct Tally {
    depth_max: usize,
    lines: Vec<Line>,
    /// The line that each directory counts towards.
    line_of: HashMap<Ino, usize>,
    users: BTreeMap<u32, Total>,
    files: u64,
    unvisited: Vec<Survey>,
}

impl Usage {
    /// Measures a tree. `go_on` gets the number of files so far, and returns false to give up.
    pub fn of(dir: &Dir, depth: usize, go_on: &dyn Fn(u64) -> bool) -> anyhow::Result<Self> {
        let tree = Tree::new(dir)?;
        let top = tree.top;
        let mut tally = Tally::new(top, depth);
        let mut volumes = tree.volumes()?.into_iter();
        // History is charged to directories, so it comes after the walk has found them all.
        let mut kept = || volumes.next().map(|volume| Survey::Kept { top, volume: volume.id });
        while let Some(survey) = tally.unvisited.pop().or_else(&mut kept) {
            let mut next = Some(Cursor::default());
            while let Some(cursor) = next {
                ensure!(go_on(tally.files), "the count was cancelled");
                let page = tree.page(&Step { survey, cursor })?;
                page.rows.into_iter().try_for_each(|row| tally.add(row))?;
                next = page.next;
            }
        }
        Ok(tally.finish())
    }
}

impl Tally {
    fn new(top: Ino, depth_max: usize) -> Self {
        Self {
            depth_max,
            lines: vec![Line {
                path: PathBuf::new(),
                depth: 0,
                parent: 0,
                total: Total::default(),
            }],
            line_of: HashMap::from([(top, 0)]),
            users: BTreeMap::new(),
            files: 0,
            unvisited: vec![Survey::Usage { dir: top, position: 0 }],
        }
    }

    /// A directory that was created after the walk passed its parent counts towards the top.
    fn line(&self, dir: Ino) -> usize {
        self.line_of.get(&dir).copied().unwrap_or(0)
    }

    fn add(&mut self, row: Row) -> anyhow::Result<()> {
        match row {
            Row::Directory { ino, name } => {
                let parent = self.line(name.dir);
                let (depth, mut own) = (self.lines[parent].depth + 1, parent);
                if depth <= self.depth_max {
                    let path = self.lines[parent].path.join(OsStr::from_bytes(&name.bytes));
                    own = self.lines.len();
                    self.lines.push(Line { path, depth, parent, total: Total::default() });
                }
                self.line_of.insert(ino, own);
            }
            Row::Sum { dir, uid, total } => {
                let line = self.line(dir);
                self.lines[line].total += total;
                *self.users.entry(uid).or_default() += total;
                self.files += total.files;
            }
            Row::Unvisited { dir, position } => {
                self.unvisited.push(Survey::Usage { dir, position });
            }
            _ => return Err(unexpected()),
        }
        Ok(())
    }

    fn finish(mut self) -> Usage {
        for index in (1..self.lines.len()).rev() {
            let Line { parent, total, .. } = self.lines[index];
            self.lines[parent].total += total;
        }
        let mut directories = Vec::from_iter(self.lines.into_iter().map(|it| (it.path, it.total)));
        directories.sort_by(|one, other| one.0.cmp(&other.0));
        Usage { directories, users: self.users }
    }
}
