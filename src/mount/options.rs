//! Parses the arguments of `mount`: the source and the `-o` list.
//!
//! mount(8) and fstab pass three kinds of options: OkapiFS's own, the generic ones that the kernel
//! handles for every filesystem, and options for other programs (`_netdev`, `nofail`, `x-…`), which
//! only have to be accepted. Any other option is treated as a typo and rejected, unless `mount -s`
//! is used to ignore it.

use std::path::PathBuf;

use anyhow::{anyhow, bail};

use crate::client::{MemoryBudget, Snapdir, View};
use crate::config::find;
use crate::env::system::memory;
use crate::fuse::MountFlags;
use crate::text::{print, size};
use crate::types::limits::NAME_MAX;

/// `HOST[:PORT][,HOST…]:/[SUBDIR]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Source {
    /// The source as it was written, which `findmnt -S` matches.
    pub(crate) text: String,
    /// `host:port` of monitors.
    pub(crate) monitors: Vec<String>,
    /// The directory that becomes the root of the mount. It is relative to the filesystem's root,
    /// has no slash at either end, and is empty for the root itself.
    pub(crate) subdir: Vec<u8>,
}

impl Source {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let parts = text.split_once(":/");
        let monitors = parts.and_then(|(hosts, _)| find::addresses(hosts));
        // Two slashes would be a URL.
        let subdir = parts.map(|(_, subdir)| subdir).filter(|subdir| !subdir.starts_with('/'));
        let (Some(subdir), Some(monitors)) = (subdir, monitors) else {
            bail!("{text:?} is not a valid mount source; write HOST[:PORT][,HOST…]:/[SUBDIR]");
        };
        if subdir.split('/').any(|name| name == "." || name == "..") {
            bail!("the directory in {text:?} must be written without . and ..");
        }
        let names: Vec<&str> = subdir.split('/').filter(|name| !name.is_empty()).collect();
        Ok(Self { text: text.to_owned(), monitors, subdir: names.join("/").into_bytes() })
    }
}

/// The parsed `-o` lists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Options {
    /// The flags that every filesystem has.
    pub(crate) flags: MountFlags,
    /// The mountpoint need not be empty.
    pub(crate) nonempty: bool,
    /// If the cluster is unreachable, retry in the background until it is back.
    pub(crate) bg: bool,
    /// `close` waits until the file is durable.
    pub(crate) sync_on_close: bool,
    /// Programs see inode numbers that fit into 32 bits.
    pub(crate) inode32: bool,
    /// `snapshot=` and `snapdir=`.
    pub(crate) view: View,
    /// `memory=`.
    memory: Option<MemoryBudget>,
    /// The client configuration directory.
    pub(crate) config: Option<PathBuf>,
    /// The log file of a mount that runs in the background.
    pub(crate) log: Option<PathBuf>,
    /// The directory of the run files, through which this machine's processes find each other.
    pub(crate) run_dir: Option<PathBuf>,
    /// `context` and the like, with their values.
    pub(crate) contexts: Vec<(String, String)>,
}

/// Options that are accepted but have no effect, because they are meant for other programs or
/// describe the existing behaviour.
const ACCEPTED: &[&str] = &[
    "_netdev",
    "_rnetdev",
    "nofail",
    "auto",
    "noauto",
    "nouser",
    "nousers",
    "noowner",
    "nogroup",
    "iversion",
    "noiversion",
    "mand",
    "nomand",
    "strictatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "loud",
    "silent",
    "allow_other",
    "default_permissions",
];

/// The scopes that a kernel flag may have (`ro=recursive`). They make no difference, because a new
/// mount has no submounts yet.
const SCOPES: &[&str] = &["vfs", "fs", "recursive"];

impl Options {
    pub(crate) fn parse(lists: &[String], ignores_unknown: bool) -> anyhow::Result<Self> {
        let mut options = Self::default();
        for word in lists.iter().flat_map(|list| words(list)) {
            if !options.take(word)? && !ignores_unknown {
                bail!("mount option {word:?} is unknown; see `okapifs mount --help`");
            }
        }
        if options.view.snapshot.is_some() {
            // mount(8) adds `rw` by itself, so that is not an error.
            options.flags.set("ro");
        }
        Ok(options)
    }

    /// Returns the budget of `memory=`, or else the one that suits this machine and cgroup.
    pub(crate) fn memory(&self) -> MemoryBudget {
        self.memory.unwrap_or_else(|| MemoryBudget::within(memory::available_bytes()))
    }

    /// Applies one option. Returns false if it is unknown.
    fn take(&mut self, word: &str) -> anyhow::Result<bool> {
        if self.flags.set(word) || ACCEPTED.contains(&word) {
            return Ok(true);
        }
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
        match (name, value) {
            ("nonempty", None) => self.nonempty = true,
            ("sync_on_close", None) => self.sync_on_close = true,
            ("bg" | "fg", None) => self.bg = name == "bg",
            ("inode32", None) => self.inode32 = true,
            ("snapshot", value) => self.view.snapshot = Some(file_name(name, value)?),
            ("snapdir", Some("off")) => self.view.snapdir = Snapdir::Off,
            ("snapdir", value) => self.view.snapdir = Snapdir::Named(file_name(name, value)?),
            ("memory", value) => self.memory = Some(budget(value.unwrap_or_default())?),
            ("config", Some(path)) => self.config = Some(absolute(path)?),
            ("log", Some(path)) => self.log = Some(absolute(path)?),
            ("run_dir", Some(path)) => self.run_dir = Some(absolute(path)?),
            ("context" | "fscontext" | "defcontext" | "rootcontext", Some(context)) => {
                self.contexts.push((name.to_owned(), context.trim_matches('"').to_owned()));
            }
            ("comment" | "user" | "uid" | "helper" | "uhelper", Some(_)) => {}
            (name, Some(scope)) if SCOPES.contains(&scope) => return Ok(self.flags.set(name)),
            (name, _) if name.starts_with("x-") || name.starts_with("X-") => {}
            ("remount", None) => {
                bail!("to change flags of a mount use: mount -o remount,… DIRECTORY")
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Splits a list into options. A comma between quotation marks belongs to a value.
fn words(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let ends = move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };
    list.split(ends).filter(|word| !word.is_empty())
}

fn file_name(option: &str, value: Option<&str>) -> anyhow::Result<String> {
    let name = value.unwrap_or_default().trim_matches('"');
    if matches!(name, "" | "." | "..") || name.contains('/') || name.len() > NAME_MAX {
        bail!("write {option}=NAME, with a name of 1 to {NAME_MAX} bytes and without a slash");
    }
    Ok(name.to_owned())
}

fn budget(value: &str) -> anyhow::Result<MemoryBudget> {
    let bytes =
        size::parse(value.trim_matches('"')).map_err(|why| anyhow!("memory={value}: {why}"))?;
    MemoryBudget::new(bytes).ok_or_else(|| {
        let least = print::bytes(MemoryBudget::MIN.bytes());
        anyhow!("memory={value} is too little: give a mount at least {least}, as in memory=512M")
    })
}

fn absolute(path: &str) -> anyhow::Result<PathBuf> {
    if path.is_empty() {
        bail!("a path in the mount options is empty");
    }
    Ok(std::path::absolute(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_monitors_and_a_directory() {
        let source = Source::parse("a,b:9:/x//y/").expect("a source");
        assert_eq!(source.monitors, ["a:7001", "b:9"]);
        assert_eq!(source.subdir, b"x/y");
        assert_eq!(source.text, "a,b:9:/x//y/");
        assert_eq!(Source::parse("[::1]:/").expect("a source").subdir, b"");
    }

    #[test]
    fn what_is_no_source_is_refused() {
        for text in ["", "a", "/mnt", ":/", "a:", "a:9", "a:x:/", "a:/../b", "http://a/"] {
            Source::parse(text).expect_err(text);
        }
    }

    #[test]
    fn everything_that_fstab_users_write_is_accepted() {
        let accepted = |text: &str| Options::parse(&[text.to_owned()], false).expect(text);
        accepted(
            "rw,_netdev,nofail,noatime,x-systemd.automount,user,exec,comment=systemd.automount",
        );
        let none = accepted("defaults,_netdev,nofail,auto,rw,X-mount.mkdir,");
        assert_eq!(none, Options::default());
        let ours = accepted("ro,config=/etc/c,,nonempty,sync_on_close");
        assert!(ours.flags.is_read_only() && ours.nonempty && ours.sync_on_close);
        assert_eq!(ours.config, Some(PathBuf::from("/etc/c")));
    }

    #[test]
    fn the_memory_option_takes_a_size_that_is_large_enough() {
        let parse = |text: &str| Options::parse(&[text.to_owned()], true);
        assert_eq!(parse("memory=4G").unwrap().memory().bytes(), 4 << 30);
        for (text, advice) in [("memory=512", "at least 128"), ("memory", "not a size")] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    /// The list is that of mount(8), "filesystem-independent mount options".
    #[test]
    fn what_every_filesystem_takes_is_accepted() {
        let all = "async,atime,noatime,auto,noauto,defaults,dev,nodev,diratime,nodiratime,dirsync,exec,noexec,group,\
            iversion,noiversion,mand,nomand,_netdev,nofail,relatime,norelatime,strictatime,nostrictatime,lazytime,\
            nolazytime,suid,nosuid,silent,loud,owner,ro,rw,sync,user,nouser,users,nousers,noowner,nogroup,\
            nosymfollow,symfollow,ro=recursive,rw=vfs,X-mount.mkdir=755,x-systemd.automount";
        Options::parse(&[all.to_owned()], false).expect("all of them");
        let list = r#"ro,context="system_u:object_r:tmp_t:s0:c127,c456",fscontext=a:b,noexec"#;
        let labelled = Options::parse(&[list.to_owned()], false).expect("with a comma");
        let context = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let expected = [
            context("context", "system_u:object_r:tmp_t:s0:c127,c456"),
            context("fscontext", "a:b"),
        ];
        assert_eq!(labelled.contexts, expected);
        assert!(labelled.flags.is_read_only());
    }

    #[test]
    fn a_snapshot_is_mounted_read_only_and_names_are_checked() {
        let parse = |text: &str| Options::parse(&[text.to_owned()], true);
        let options = parse(r#"snapshot="a,b",rw,snapdir=off"#).expect("accepted");
        assert_eq!(options.view, View { snapshot: Some("a,b".to_owned()), snapdir: Snapdir::Off });
        assert!(options.flags.is_read_only());
        for text in ["snapshot", "snapshot=", "snapdir=..", "snapdir=a/b"] {
            parse(text).expect_err(text);
        }
    }

    #[test]
    fn a_typing_mistake_is_named() {
        let list = ["rw,nofial,nonempty,mode=vfs".to_owned()];
        let error = Options::parse(&list, false).expect_err("unknown");
        assert!(error.to_string().contains("nofial"));
        assert!(Options::parse(&list, true).expect("they are ignored").nonempty);
        Options::parse(&["config=".to_owned()], true).expect_err("empty path");
    }
}
