//! `okapifs setup`: installs OkapiFS from the binary alone, without a source checkout.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use super::man;
use okapifs_config::find;
use okapifs_config::node_dir::make_dir;
use okapifs_node::{old_cluster, systemd};
use okapifs_runtime::system::files::{EXECUTABLE, PUBLIC, remove_if_exists, write_atomic};
use okapifs_text::print;

const MOUNT: &str = include_str!("../../mount-helpers/mount.okapifs");
const UMOUNT: &str = include_str!("../../mount-helpers/umount.okapifs");
const SLEEP: &str = include_str!("../../mount-helpers/okapifs-sleep.service");
const PLUGIN: &str = include_str!("../../mount-helpers/okapifs-plugin.service");
const PLUGIN_SOCKET: &str = include_str!("../../mount-helpers/okapifs-plugin.socket");
const WATCH: &str = include_str!("../../mount-helpers/okapifs-watch@.service");
const PRE_DOWN: &str = include_str!("../../mount-helpers/okapifs-pre-down");
/// The path of the binary in the Debian package.
const PACKAGED: &str = "usr/bin/okapifs";

/// Install okapifs on this machine.
///
/// Installs this program, the mount helpers, systemd units, manual pages and shell completions. The
/// mount helpers go to /sbin, a sleep hook goes to /etc/NetworkManager, and everything else goes to
/// /usr/local. It also adds OkapiFS to PRUNEFS in /etc/updatedb.conf. The command starts
/// and stops nothing, and the previous release can keep running.
/// It refuses to install beside a running cluster of an older release.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Uninstall these files. Data and configuration are kept, and so are the mount helpers if the
    /// Debian package is installed.
    #[arg(long)]
    remove: bool,

    /// Use this directory as the system root, for example to install into an image.
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,

    /// Change only updatedb.conf, as the Debian package does.
    #[arg(long, hide = true)]
    only_updatedb: bool,
}

struct Part {
    /// Relative to the system root.
    path: String,
    content: Content,
}

enum Content {
    File { bytes: Vec<u8>, mode: u32 },
    Link(String),
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (root, updatedb) = (&arguments.root, arguments.root.join("etc/updatedb.conf"));
    if arguments.only_updatedb {
        return prune(&updatedb, !arguments.remove);
    }
    // A machine that has not joined a cluster has no configuration.
    if let (false, true, Ok(cluster)) =
        (arguments.remove, root == Path::new("/"), find::cluster(None))
    {
        old_cluster::refuse_if_running(&cluster)?;
    }
    // /sbin is /usr/sbin on Debian, so the helpers there are the package's own.
    let keeps_helpers = arguments.remove
        && fs::symlink_metadata(root.join(PACKAGED)).is_ok_and(|program| program.is_file());
    for part in parts()? {
        if keeps_helpers && part.path.starts_with("sbin/") {
            continue;
        }
        let path = root.join(&part.path);
        let done = match arguments.remove {
            true => remove_if_exists(&path).map_err(anyhow::Error::from),
            false => install(&path, &part),
        };
        done.context("setup is incomplete; fix that, and run it again as root")?;
    }
    if root == Path::new("/") {
        systemd::reload()?;
    }
    let places =
        format!("{} and {}", root.join("usr/local").display(), root.join("sbin").display());
    print::line(match arguments.remove {
        true if keeps_helpers => format!(
            "removed from {}; the package's program and mount helpers, data and configuration stay",
            root.join("usr/local").display()
        ),
        true => format!("removed from {places}; data and configuration stay"),
        false => format!(
            "installed in {places}; next: okapifs up, init or join; where an older one runs, okapifs upgrade"
        ),
    });
    prune(&updatedb, !arguments.remove || keeps_helpers)
}

/// Changes whether updatedb(8) skips OkapiFS mounts. It would scan the cluster daily, and store
/// even the names of encrypted volumes. The file exists only where locate is installed.
fn prune(settings: &Path, is_pruned: bool) -> anyhow::Result<()> {
    let Ok(path) = settings.canonicalize() else { return Ok(()) };
    let edit = || {
        let (old, mode) = (fs::read(&path)?, fs::metadata(&path)?.mode() & 0o7777);
        let new = with_pruning(&old, is_pruned);
        if new == old { Ok(()) } else { write_atomic(&path, &new, mode) }
    };
    edit().with_context(|| format!("set fuse.okapifs in PRUNEFS in {} by hand", path.display()))
}

/// Returns an updatedb.conf(5) whose PRUNEFS has or lacks OkapiFS. All other bytes stay.
fn with_pruning(settings: &[u8], is_pruned: bool) -> Vec<u8> {
    const TYPE: &[u8] = b"fuse.okapifs";
    let mut lines = Vec::from_iter(settings.split(|byte| *byte == b'\n').map(<[u8]>::to_vec));
    let Some(line) = lines.iter_mut().find(|it| it.trim_ascii_start().starts_with(b"PRUNEFS"))
    else {
        let added: &[u8] = if is_pruned { b"\nPRUNEFS=\"fuse.okapifs\"\n" } else { b"" };
        return [settings, added].concat();
    };
    if let [before, types, after] = Vec::from_iter(line.splitn(3, |byte| *byte == b'"'))[..] {
        let mut types = Vec::from_iter(types.split(|byte| *byte == b' '));
        if !is_pruned {
            types.retain(|name| *name != TYPE);
        } else if !types.iter().any(|name| name.eq_ignore_ascii_case(TYPE)) {
            types.push(TYPE);
        }
        *line = [before, &types.join(&b' '), after].join(&b'"');
    }
    lines.join(&b'\n')
}

/// Returns the files to install. The binary comes last, so that a failed removal can be run again.
fn parts() -> anyhow::Result<Vec<Part>> {
    let file = |path, bytes, mode| Part { path, content: Content::File { bytes, mode } };
    let local = |path: &str, bytes, mode| file(format!("usr/local/{path}"), bytes, mode);
    let (generator, script) = systemd::GENERATOR;
    let mut parts = vec![
        local(&format!("lib/systemd/system/{}", systemd::NAME), systemd::UNIT.into(), PUBLIC),
        local(&format!("lib/systemd/{generator}"), script.into(), EXECUTABLE),
        local("lib/systemd/system/okapifs-sleep.service", SLEEP.into(), PUBLIC),
        local("lib/systemd/system/okapifs-plugin.service", PLUGIN.into(), PUBLIC),
        local("lib/systemd/system/okapifs-plugin.socket", PLUGIN_SOCKET.into(), PUBLIC),
        local("lib/systemd/system/okapifs-watch@.service", WATCH.into(), PUBLIC),
        // NetworkManager does not look below /usr/local.
        file(
            "etc/NetworkManager/dispatcher.d/pre-down.d/okapifs".to_owned(),
            PRE_DOWN.into(),
            EXECUTABLE,
        ),
        Part {
            path: "usr/local/lib/systemd/system/sleep.target.wants/okapifs-sleep.service"
                .to_owned(),
            content: Content::Link("../okapifs-sleep.service".to_owned()),
        },
    ];
    // mount(8) looks for the helpers by the type in fstab, or by the type that the kernel shows.
    for (verb, script) in [("mount", MOUNT), ("umount", UMOUNT)] {
        parts.push(file(format!("sbin/{verb}.okapifs"), script.into(), EXECUTABLE));
        let content = Content::Link(format!("{verb}.okapifs"));
        parts.push(Part { path: format!("sbin/{verb}.fuse.okapifs"), content });
    }
    for (name, page) in man::pages()? {
        parts.push(local(&format!("share/man/man1/{name}"), page, PUBLIC));
    }
    for (shell, path) in [
        (Shell::Bash, "share/bash-completion/completions/okapifs"),
        (Shell::Zsh, "share/zsh/site-functions/_okapifs"),
        (Shell::Fish, "share/fish/vendor_completions.d/okapifs.fish"),
    ] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut super::Arguments::command(), "okapifs", &mut script);
        parts.push(local(path, script, PUBLIC));
    }
    let program = fs::read("/proc/self/exe").context("/proc is not mounted")?;
    parts.push(local("bin/okapifs", program, EXECUTABLE));
    Ok(parts)
}

fn install(path: &Path, part: &Part) -> anyhow::Result<()> {
    make_dir(path.parent().expect("it is in a folder"), EXECUTABLE)?;
    match &part.content {
        // Leave an identical file alone, because an agent treats a new file as a new release and
        // replaces its mounts.
        Content::File { bytes, .. } if fs::read(path).is_ok_and(|there| there == *bytes) => Ok(()),
        Content::File { bytes, mode } => Ok(write_atomic(path, bytes, *mode)?),
        Content::Link(target) => {
            remove_if_exists(path)?;
            symlink(target, path).with_context(|| format!("{} cannot be created", path.display()))
        }
    }
}
