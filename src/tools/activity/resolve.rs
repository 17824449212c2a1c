//! Resolves a path as the kernel would, but without a request to any OkapiFS mount.

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::ask;
use super::local_mounts::LocalMounts;
use crate::admin::{Admin, payload};
use okapifs_fuse::{self as fuse, MountEntry};
use okapifs_mount::names::{Answer, Question};
use okapifs_mount::options::Source;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::activity::{Entry, Request, Response};
use okapifs_text::path::quoted;
use okapifs_text::print;

/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: usize = 40;

pub(super) enum Found {
    File {
        entry: Entry,
        dir: Ino,
    },
    /// A name on the path is missing from this directory, whose holder may not have saved it yet.
    Missing {
        dir: Ino,
    },
    /// The path leads into this volume, whose names no local mount translates.
    Encrypted(VolumeId),
}

pub(super) struct Resolver<'a> {
    pub(super) admin: &'a Admin,
    pub(super) mounts: &'a LocalMounts,
}

impl Resolver<'_> {
    pub(super) async fn resolve(&self, given: &Path) -> anyhow::Result<Found> {
        let reversed = |path: &Path| Vec::from_iter(path.iter().rev().map(OsStr::to_owned));
        let mut left = reversed(&std::path::absolute(given)?);
        // There is a step for each name in `at`. It is `None` on other filesystems.
        let (mut at, mut steps, mut links) = (PathBuf::new(), Vec::<Option<Found>>::new(), 0);
        // Another mount may have renamed the working directory, so its path can be outdated.
        let mut cwd = given.is_relative().then(std::env::current_dir).transpose()?;
        while let Some(name) = left.pop() {
            match name.as_bytes() {
                b"." => continue,
                b".." => {
                    steps.pop_if(|_| at.pop());
                    continue;
                }
                b"/" => steps.clear(),
                _ => {}
            }
            at.push(&name);
            let mut step = match (fuse::mounted_at(&at)?, steps.last()) {
                (Some(mount), _) if mount.is_okapifs() => Some(self.root_of(&mount).await?),
                (None, Some(Some(above))) => Some(self.lookup(above, name.as_bytes()).await?),
                _ => None,
            };
            let is_cwd = cwd.take_if(|cwd| *cwd == at).is_some();
            let is_outer_mount = steps.iter().all(Option::is_none);
            if step.is_some()
                && (is_cwd || is_outer_mount)
                && let Some(ino) =
                    pinned_inode(if is_cwd { Path::new("/proc/self/cwd") } else { &at })
            {
                step = Some(self.by_kernel_number(ino).await?);
            }
            let target = match &mut step {
                _ if cwd.is_some() => None,
                Some(found) => self.target(found).await,
                // A filesystem that is mounted inside an OkapiFS mount is reached through it.
                None if steps.iter().any(Option::is_some) => None,
                None => at.read_link().ok(),
            };
            if let Some(target) = target {
                links += 1;
                ensure!(
                    links <= LINKS_MAX,
                    "{} is a loop of symbolic links: name a file",
                    quoted(given)
                );
                at.pop();
                left.extend(reversed(&target));
            } else {
                steps.push(step);
            }
        }
        let outside =
            || format!("{} is not on an OkapiFS mount: name a file on one, or none", quoted(given));
        steps.pop().flatten().with_context(outside)
    }

    /// The mount table does not show the option `inode32`, so this tries both numberings.
    async fn by_kernel_number(&self, ino: Ino) -> anyhow::Result<Found> {
        match self.entry(ino, Vec::new()).await? {
            Found::Missing { .. } => self.entry(Ino::from_narrow(ino.0), Vec::new()).await,
            found => Ok(found),
        }
    }

    pub(super) async fn is_directory(&self, ino: Ino) -> anyhow::Result<bool> {
        Ok(matches!(self.entry(ino, b".".to_vec()).await?, Found::File { .. }))
    }

    /// Returns the inode that a mount or a bind mount shows.
    async fn root_of(&self, mount: &MountEntry) -> anyhow::Result<Found> {
        let at = quoted(&mount.mountpoint);
        let (root, subdir) = match self.mounts.with_device(&mount.device).await {
            Some(it) if !self.mounts.is_of_cluster(it) => {
                bail!("{at} belongs to another cluster: name that with --cluster")
            }
            Some(it) if it.root.is_past() => {
                bail!("{at} shows a snapshot, which has no holders: name the current file")
            }
            Some(it) => (it.root, Vec::new()),
            None => {
                let (source, cluster) = (Source::parse(&mount.source)?, &self.mounts.cluster);
                if !source.monitors.iter().any(|monitor| cluster.monitors.contains(monitor)) {
                    let config = quoted(&cluster.config_dir);
                    print::note(format_args!(
                        "assuming that {at} belongs to the cluster of {config}; if not, pass --cluster"
                    ));
                }
                (Ino::ROOT, source.subdir)
            }
        };
        let mut found = self.entry(root, Vec::new()).await?;
        let path = [&subdir, mount.root.as_os_str().as_bytes()].concat();
        for name in Vec::from_iter(path.split(|byte| *byte == b'/').filter(|it| !it.is_empty())) {
            found = self.lookup(&found, name).await?;
        }
        Ok(found)
    }

    async fn lookup(&self, above: &Found, name: &[u8]) -> anyhow::Result<Found> {
        ensure!(name.len() <= NAME_MAX, "a name has more than {NAME_MAX} bytes: check the path");
        let name = name.to_vec();
        match *above {
            Found::File { entry: Entry { ino, key: None, .. }, .. } => self.entry(ino, name).await,
            Found::File { entry: Entry { ino: dir, key: Some(key), .. }, .. } => {
                match self.mounts.translate(&Question::EncryptName { key, dir, name }).await {
                    Some(Answer::Bytes(stored)) => self.entry(dir, stored).await,
                    _ => Ok(Found::Encrypted(key)),
                }
            }
            Found::Missing { dir } => Ok(Found::Missing { dir }),
            Found::Encrypted(volume) => Ok(Found::Encrypted(volume)),
        }
    }

    async fn entry(&self, dir: Ino, name: Vec<u8>) -> anyhow::Result<Found> {
        let entry =
            payload!(ask(self.admin, Request::Lookup { dir, name }).await?, Response::Entry)?;
        Ok(entry.map_or(Found::Missing { dir }, |entry| Found::File { entry, dir }))
    }

    /// Returns the target of a symbolic link. If that cannot be decrypted, `found` says so.
    async fn target(&self, found: &mut Found) -> Option<PathBuf> {
        let Found::File { entry, .. } = found else { return None };
        let mut target = Some(entry.target.clone()).filter(|target| !target.is_empty())?;
        if let Some(key) = entry.key {
            let question = Question::DecryptTarget { key, link: entry.ino, target };
            let Some(Answer::Bytes(plain)) = self.mounts.translate(&question).await else {
                *found = Found::Encrypted(key);
                return None;
            };
            target = plain;
        }
        Some(OsString::from_vec(target).into())
    }
}

/// Returns the inode of a bind mount or of the working directory, unless it is the mount's root.
/// The kernel answers from its own memory.
fn pinned_inode(path: &Path) -> Option<Ino> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    // A `struct file_handle`: the length, the type, the inode number and its generation.
    let (mut handle, mut mount_id): ([u32; 5], i32) = ([12, 0, 0, 0, 0], 0);
    // SAFETY: the path is terminated, and the handle is as long as it says.
    let result = unsafe {
        libc::syscall(
            libc::SYS_name_to_handle_at,
            libc::AT_FDCWD,
            path.as_ptr(),
            handle.as_mut_ptr(),
            &raw mut mount_id,
            libc::AT_SYMLINK_FOLLOW,
        )
    };
    let ino = Ino(u64::from(handle[2]) << 32 | u64::from(handle[3]));
    (result == 0 && ino != Ino::ROOT).then_some(ino)
}
