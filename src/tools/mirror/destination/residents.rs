//! Recognizes the *residents* of a destination: other mirrors, and the directories of cluster
//! members that share its disk. Moving one of them would break it.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::Destination;
use super::home::{HOME, state_in};
use okapifs_config::node_dir::AGENT;
use okapifs_config::{AgentFile, ClientFile, ConfigFile, MonitorFile, ServerFile};
use okapifs_runtime::system::beneath::PathError;
use okapifs_runtime::system::lock::is_unlocked;

/// Each kind of member, with the subdirectory that has its keys, and its configuration file there.
const MEMBERS: [(&str, &str, &str); 4] = [
    ("an OkapiFS node", AGENT, AgentFile::NAME),
    ("an OkapiFS server", "", ServerFile::NAME),
    ("an OkapiFS monitor", "", MonitorFile::NAME),
    ("an OkapiFS client", "", ClientFile::NAME),
];

pub(in crate::mirror) struct Resident {
    pub(in crate::mirror) dir: PathBuf,
    pub(in crate::mirror) kind: &'static str,
    /// The path by which it was recognized.
    pub(in crate::mirror) marker: PathBuf,
}

impl Resident {
    pub(in crate::mirror) fn in_the_way(self) -> PathError {
        let why = format!("{} is in its place; move that out of the destination", self.kind);
        PathError { path: self.dir, error: io::Error::other(why) }
    }
}

impl Destination<'_> {
    pub(in crate::mirror) fn resident(&self, dir: &Path) -> Option<Resident> {
        let resident = |kind, marker| Resident { dir: dir.to_owned(), kind, marker };
        if state_in(&self.root, dir).is_some() {
            return Some(resident("another mirror", dir.join(HOME)));
        }
        MEMBERS.into_iter().find_map(|(kind, below, file)| {
            let home = dir.join(below);
            let has = |name| self.root.handle(home.join(name)).is_ok();
            (has("tls/node.key") && has(file)).then(|| resident(kind, home.join(file)))
        })
    }

    /// Returns the residents at or below a path, outer ones first.
    pub(in crate::mirror) fn residents_in(&self, top: &Path) -> Result<Vec<Resident>, PathError> {
        let is_directory = self.exact(top)?.is_some_and(|found| found.is_dir());
        let mut left = Vec::from_iter(is_directory.then(|| top.to_owned()));
        let mut found = Vec::new();
        while let Some(dir) = left.pop() {
            let mut is_candidate = false;
            self.root.dir(&dir)?.each_name(|name, is_directory| {
                is_candidate |= name == HOME || name == AGENT || name == "tls";
                if is_directory && name != HOME {
                    left.push(dir.join(name));
                }
            })?;
            found.extend(is_candidate.then(|| self.resident(&dir)).flatten());
        }
        Ok(found)
    }

    /// Returns true if a process holds a member's lock, which proves that it is not a mere copy.
    pub(in crate::mirror) fn is_running(&self, resident: &Resident) -> bool {
        let lock = self.root.regular(resident.marker.with_file_name("lock"), OFlags::RDONLY);
        lock.is_ok_and(|lock| matches!(is_unlocked(&lock), Ok(false)))
    }
}
