//! Parses the arguments of `mount`: the source and the `-o` list.
//!
//! [`TABLE`] lists every option with its [`Enforcer`]. Any other option is treated as a typo and
//! rejected, unless `mount -s` is used to ignore it.

use std::path::PathBuf;

use anyhow::{anyhow, bail};

use self::Enforcer::{Client, Kernel, Neither};
use self::Syntax::{Checked, Flag, Prefix, Switch, Value};
use okapifs_client::{Config, MemoryBudget, Snapdir, View};
use okapifs_config::find;
use okapifs_fuse::MountFlags;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::wire::claims::Hold;
use okapifs_runtime::system::memory;
use okapifs_text::{self as text, print, size};

/// `HOST[:PORT][,HOST…]:/[SUBDIR]`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Source {
    /// The source as it was written, which `findmnt -S` matches.
    pub(crate) text: String,
    /// `host:port` of monitors.
    pub monitors: Vec<String>,
    /// The directory that becomes the root of the mount. It is relative to the filesystem's root,
    /// has no slash at either end, and is empty for the root itself.
    pub subdir: Vec<u8>,
}

impl Source {
    pub fn parse(text: &str) -> anyhow::Result<Self> {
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
pub struct Options {
    /// The flags that every filesystem has.
    pub flags: MountFlags,
    /// The mountpoint need not be empty.
    pub(crate) nonempty: bool,
    /// If the cluster is unreachable, retry in the background until it is back.
    pub(crate) bg: bool,
    /// `close` waits until the file is durable.
    sync_on_close: bool,
    /// Programs see inode numbers that fit into 32 bits.
    pub(crate) inode32: bool,
    /// The client settings that [`Self::configure`] does not set.
    pub view: View,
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

/// The only component that makes an option take effect on a running mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Enforcer {
    /// The daemon must not enforce such an option too, because it never learns of a `remount`.
    Kernel,
    /// The client, or its FUSE adapter.
    Client,
    Neither,
}

/// How an option is written, and how it is stored in [`Options`].
#[derive(Clone, Copy)]
pub enum Syntax {
    /// `NAME` or `NAME=SCOPE`, for one of the [`MountFlags`].
    Flag,
    /// `NAME`.
    Switch(fn(&mut Options)),
    /// `NAME=VALUE`.
    Value(fn(&mut Options, &str) -> anyhow::Result<()>),
    /// Like [`Value`], but a missing value counts as empty, so that even `mount -s` reports it.
    Checked(fn(&mut Options, &str) -> anyhow::Result<()>),
    /// Any word that begins with the name.
    Prefix,
}

const IGNORED: Syntax = Switch(|_| ());
const IGNORED_VALUE: Syntax = Value(|_, _| Ok(()));

/// Every option that a mount accepts.
pub const TABLE: &[(&str, Enforcer, Syntax)] = &[
    ("ro", Kernel, Flag),
    ("rw", Kernel, Flag),
    ("nosuid", Kernel, Flag),
    ("suid", Kernel, Flag),
    ("nodev", Kernel, Flag),
    ("dev", Kernel, Flag),
    ("allow_suid", Kernel, Flag),
    ("allow_dev", Kernel, Flag),
    ("noexec", Kernel, Flag),
    ("exec", Kernel, Flag),
    ("nosymfollow", Kernel, Flag),
    ("symfollow", Kernel, Flag),
    ("user", Kernel, Flag),
    ("users", Kernel, Flag),
    ("owner", Kernel, Flag),
    ("group", Kernel, Flag),
    ("idmap", Kernel, Flag),
    ("context", Kernel, Value(|to, label| to.add_context("context", label))),
    ("fscontext", Kernel, Value(|to, label| to.add_context("fscontext", label))),
    ("defcontext", Kernel, Value(|to, label| to.add_context("defcontext", label))),
    ("rootcontext", Kernel, Value(|to, label| to.add_context("rootcontext", label))),
    // The kernel shows these flags, but leaves their effect to a FUSE filesystem.
    ("noatime", Client, Flag),
    ("atime", Client, Flag),
    ("sync", Client, Flag),
    ("async", Client, Flag),
    ("dirsync", Client, Flag),
    // OkapiFS's own options.
    ("sync_on_close", Client, Switch(|to| to.sync_on_close = true)),
    ("fsync_dir", Client, Checked(Options::set_fsync_dir)),
    ("inode32", Client, Switch(|to| to.inode32 = true)),
    ("nowalguard", Client, Switch(|to| to.view.no_wal_guard = true)),
    ("snapshot", Client, Checked(Options::set_snapshot)),
    ("snapdir", Client, Checked(Options::set_snapdir)),
    ("memory", Client, Checked(Options::set_memory)),
    ("hold", Client, Checked(Options::set_hold)),
    // These only affect how the mount is started.
    ("nonempty", Neither, Switch(|to| to.nonempty = true)),
    ("bg", Neither, Switch(|to| to.bg = true)),
    ("fg", Neither, Switch(|to| to.bg = false)),
    ("config", Neither, Value(|to, path| set_path(&mut to.config, path))),
    ("log", Neither, Value(|to, path| set_path(&mut to.log, path))),
    ("run_dir", Neither, Value(|to, path| set_path(&mut to.run_dir, path))),
    // These describe what every mount does.
    ("defaults", Neither, Flag),
    ("relatime", Neither, Flag),
    ("nodiratime", Neither, Flag),
    ("nostrictatime", Neither, IGNORED),
    ("nolazytime", Neither, IGNORED),
    ("noiversion", Neither, IGNORED),
    ("nomand", Neither, IGNORED),
    ("map_acls", Neither, IGNORED),
    ("allow_other", Neither, IGNORED),
    ("default_permissions", Neither, IGNORED),
    // The manual says that these have no effect.
    ("norelatime", Neither, Flag),
    ("diratime", Neither, Flag),
    ("strictatime", Neither, IGNORED),
    ("lazytime", Neither, IGNORED),
    ("iversion", Neither, IGNORED),
    ("mand", Neither, IGNORED),
    ("loud", Neither, IGNORED),
    ("silent", Neither, IGNORED),
    ("uid", Neither, IGNORED_VALUE),
    // These are meant for other programs.
    ("_netdev", Neither, IGNORED),
    ("_rnetdev", Neither, IGNORED),
    ("nofail", Neither, IGNORED),
    ("auto", Neither, IGNORED),
    ("noauto", Neither, IGNORED),
    ("nouser", Neither, IGNORED),
    ("nousers", Neither, IGNORED),
    ("noowner", Neither, IGNORED),
    ("nogroup", Neither, IGNORED),
    ("comment", Neither, IGNORED_VALUE),
    ("helper", Neither, IGNORED_VALUE),
    ("uhelper", Neither, IGNORED_VALUE),
    ("x-", Neither, Prefix),
    ("X-", Neither, Prefix),
];

/// The scopes that a kernel flag may have (`ro=recursive`). They make no difference, because a new
/// mount has no submounts yet.
const SCOPES: &[&str] = &["vfs", "fs", "recursive"];

impl Options {
    pub fn parse(lists: &[String], ignores_unknown: bool) -> anyhow::Result<Self> {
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
        options.view.dirsync = options.flags.syncs_directories();
        Ok(options)
    }

    /// Returns `config` with the settings that follow from the options.
    pub fn configure(&self, config: Config) -> Config {
        Config {
            read_only: self.view.snapshot.is_some(),
            // Access times are the only changes that the client makes without the kernel.
            no_atime: self.flags.is_no_atime() || self.flags.is_read_only(),
            sync_on_close: self.sync_on_close,
            ..config
        }
    }

    /// Returns the budget of `memory=`, or else the one that suits this machine and cgroup.
    pub fn memory(&self) -> MemoryBudget {
        self.memory.unwrap_or_else(|| MemoryBudget::within(memory::available_bytes()))
    }

    /// Returns a sentence for each value that is valid, but probably does not do what was meant.
    pub fn warnings(&self) -> Vec<String> {
        let mut found = Vec::new();
        if let Snapdir::Named(name) = &self.view.snapdir
            && looks_like_a_switch(name)
        {
            found.push(format!(
                "snapdir={name} renames .snapshot, so no file can be called {name:?}: write snapdir=off to hide it, or omit the option to keep it"
            ));
        }
        if self.memory.is_some_and(|budget| budget.bytes() > memory::available_bytes()) {
            found.push(format!(
                "memory= is more than the {} that this mount can get: lower it, or omit it",
                print::bytes(memory::available_bytes())
            ));
        }
        found
    }

    /// Applies one option. Returns false if it is unknown.
    fn take(&mut self, word: &str) -> anyhow::Result<bool> {
        if word == "remount" {
            bail!("to change flags of a mount use: mount -o remount,… DIRECTORY");
        }
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word, None),
        };
        let row = TABLE.iter().find(|(known, _, syntax)| match syntax {
            Prefix => name.starts_with(known),
            _ => name == *known,
        });
        let Some((_, _, syntax)) = row else { return Ok(false) };
        match (syntax, value) {
            // mount(8) uses `user=NAME` to record who has mounted a filesystem.
            (Flag, Some(_)) if name == "user" => {}
            (Flag, scope) => {
                return Ok(scope.is_none_or(|it| SCOPES.contains(&it)) && self.flags.set(name));
            }
            (Switch(set), None) => set(self),
            (Value(set), Some(value)) => set(self, value)?,
            (Checked(set), value) => set(self, value.unwrap_or_default())?,
            (Prefix, _) => {}
            (Switch(_), Some(_)) | (Value(_), None) => return Ok(false),
        }
        Ok(true)
    }

    fn add_context(&mut self, name: &str, label: &str) -> anyhow::Result<()> {
        self.contexts.push((name.to_owned(), label.trim_matches('"').to_owned()));
        Ok(())
    }

    fn set_fsync_dir(&mut self, value: &str) -> anyhow::Result<()> {
        self.view.fsyncs_only_names = match value.trim_matches('"') {
            "all" => false,
            "names" => true,
            _ => bail!("write fsync_dir=all or fsync_dir=names"),
        };
        Ok(())
    }

    fn set_snapshot(&mut self, name: &str) -> anyhow::Result<()> {
        self.view.snapshot = Some(file_name("snapshot", name)?);
        Ok(())
    }

    fn set_snapdir(&mut self, name: &str) -> anyhow::Result<()> {
        self.view.snapdir = match name {
            "off" => Snapdir::Off,
            name => Snapdir::Named(file_name("snapdir", name)?),
        };
        Ok(())
    }

    fn set_hold(&mut self, text: &str) -> anyhow::Result<()> {
        let Some(hold) = Hold::parse(text) else {
            bail!("only the Kubernetes driver sets the option hold: omit it")
        };
        self.view.hold = Some(hold);
        Ok(())
    }

    fn set_memory(&mut self, size: &str) -> anyhow::Result<()> {
        self.memory = Some(budget(size)?);
        Ok(())
    }
}

/// Splits a list into options. A comma between quotation marks belongs to a value.
pub(super) fn words(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let ends = move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };
    list.split(ends).filter(|word| !word.is_empty())
}

/// `hidden` and `visible` are values of the ZFS property `snapdir`.
fn looks_like_a_switch(name: &str) -> bool {
    let others = ["hidden", "hide", "visible", "enable", "enabled"];
    text::words::is_off(name)
        || text::words::yes_or_no(name).is_ok()
        || others.contains(&name.to_lowercase().as_str())
}

fn file_name(option: &str, value: &str) -> anyhow::Result<String> {
    let name = value.trim_matches('"');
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

fn set_path(option: &mut Option<PathBuf>, path: &str) -> anyhow::Result<()> {
    if path.is_empty() {
        bail!("a path in the mount options is empty");
    }
    *option = Some(std::path::absolute(path)?);
    Ok(())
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
    fn malformed_mount_sources_are_refused() {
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
    fn every_option_reaches_its_enforcer() {
        let parse = |list: String| Options::parse(&[list], false).unwrap();
        let of_client = |it: &Options| {
            (it.view.clone(), it.memory, it.sync_on_close, it.inode32, it.flags.is_no_atime())
        };
        for (name, enforcer, syntax) in TABLE {
            let value = match syntax {
                _ if *name == "hold" => "=1:2:3:node",
                _ if *name == "fsync_dir" => "=names",
                Value(_) | Checked(_) => "=1G",
                _ => "",
            };
            let pairs = ["", "suid,dev", "ro,user,nosymfollow,noatime,sync"]
                .map(|before| (parse(before.into()), parse(format!("{before},{name}{value}"))));
            let reaches_client = pairs.iter().any(|(old, new)| of_client(old) != of_client(new));
            assert_eq!(reaches_client, *enforcer == Client, "{name}");
            let reaches_kernel =
                pairs.iter().any(|(old, new)| old.flags != new.flags || !new.contexts.is_empty());
            assert!(reaches_kernel || *enforcer != Kernel, "{name}");
        }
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

    #[test]
    fn fsync_dir_is_all_or_names() {
        let parse = |text: &str| Options::parse(&[text.to_owned()], true);
        assert!(parse("fsync_dir=names").unwrap().view.fsyncs_only_names);
        assert_eq!(parse("fsync_dir=names,fsync_dir=all").unwrap(), Options::default());
        for text in ["fsync_dir", "fsync_dir=", "fsync_dir=name"] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains("fsync_dir=names"), "{error}");
        }
    }

    /// The list is that of mount(8), "filesystem-independent mount options".
    #[test]
    fn filesystem_independent_mount_options_are_accepted() {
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
        assert_eq!(options.view.snapshot.as_deref(), Some("a,b"));
        assert_eq!(options.view.snapdir, Snapdir::Off);
        assert!(options.flags.is_read_only());
        for text in ["snapshot", "snapshot=", "snapdir=..", "snapdir=a/b"] {
            parse(text).expect_err(text);
        }
    }

    #[test]
    fn values_that_were_probably_not_meant_cause_a_warning() {
        let count =
            |text: &str| Options::parse(&[text.to_owned()], false).unwrap().warnings().len();
        for name in ["no", "none", "false", "OFF", "0", "on", "hidden"] {
            assert_eq!(count(&format!("snapdir={name}")), 1, "{name}");
        }
        assert_eq!(
            ["memory=512T", "snapdir=off,memory=256M", "snapdir=.zfs"].map(count),
            [1, 0, 0]
        );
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
