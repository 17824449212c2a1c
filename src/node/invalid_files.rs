//! Finds the configuration files with which a process of a node could not start, and the keys that
//! its disks expose.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Context;

use okapifs_config::node_dir::NodeDir;
use okapifs_config::{
    AgentFile, ClientFile, ConfigFile, MonitorFile, MountsFile, ServerFile, member_disk,
};
use okapifs_mount::options::Options;

/// Returns the path of each such file, with a sentence about its mistake.
pub fn invalid_files(node: &NodeDir) -> Vec<(String, String)> {
    let mut found = vec![
        invalid(&node.agent(), AgentFile::load_valid),
        invalid(&node.client(), ClientFile::load),
        invalid(node.root(), MountsFile::load)
            .map(|(path, why)| (path, format!("{why}; until then, none of its entries starts")))
            .or_else(|| invalid(node.root(), valid_mounts)),
    ];
    for name in [node.servers(), node.monitors()].into_iter().flatten().flatten() {
        let home = node.of(&name);
        found.extend([invalid(&home, ServerFile::load), invalid(&home, MonitorFile::load)]);
    }
    found.into_iter().flatten().collect()
}

/// Loads the `mounts.toml` in `dir`, and refuses options with which an entry could not be mounted.
pub fn valid_mounts(dir: &Path) -> anyhow::Result<MountsFile> {
    let file = MountsFile::load(dir)?;
    for (mount, number) in file.mount.iter().zip(1..) {
        Options::parse(std::slice::from_ref(&mount.options), false).with_context(|| {
            format!("{}, [[mount]] {number}", dir.join(MountsFile::NAME).display())
        })?;
    }
    Ok(file)
}

/// Returns the directory of each member whose key all users can read, with a sentence about it.
pub(crate) fn exposed_members(node: &NodeDir) -> impl Iterator<Item = (String, String)> {
    let is_open = |home: &Path| {
        let mode = |below: &str| home.join(below).metadata().map(|found| found.mode());
        Ok(mode("")? & 0o001 != 0 && mode("tls/node.key")? & 0o004 != 0)
    };
    let names = [node.servers(), node.monitors()].into_iter().flatten().flatten();
    let homes = names.map(|name| node.of(&name));
    // A disk that does not answer has a warning of its own.
    homes.filter(move |home| member_disk::visit(home, is_open).unwrap_or(false)).map(|home| {
        let shown = home.display();
        let why = format!(
            "all users can read the key and the data in {shown}: mount its disk with `-o umask=077` if that is exFAT or NTFS, or else run `chmod -R go= {shown}/`"
        );
        (shown.to_string(), why)
    })
}

/// Returns the path of a configuration file and a sentence, if the file exists but is invalid.
fn invalid<F: ConfigFile + 'static>(
    dir: &Path,
    load: fn(&Path) -> anyhow::Result<F>,
) -> Option<(String, String)> {
    let check =
        move |dir: &Path| if dir.join(F::NAME).exists() { load(dir).map(drop) } else { Ok(()) };
    let error = member_disk::visit(dir, check).err().filter(|it| !member_disk::is_to_blame(it))?;
    let path = dir.join(F::NAME);
    Some((path.display().to_string(), format!("a setting needs correcting: {error:#}")))
}
