//! Finds the configuration files with which a process of a node could not start.

use std::path::Path;

use okapifs_config::node_dir::NodeDir;
use okapifs_config::{
    AgentFile, ClientFile, ConfigFile, MonitorFile, MountsFile, ServerFile, member_disk,
};

/// Returns the path of each such file, with a sentence about its mistake.
pub(crate) fn invalid_files(node: &NodeDir) -> Vec<(String, String)> {
    let mut found = vec![
        invalid(&node.agent(), AgentFile::load_valid),
        invalid(&node.client(), ClientFile::load),
        invalid(node.root(), MountsFile::load),
    ];
    for name in [node.servers(), node.monitors()].into_iter().flatten().flatten() {
        let home = node.of(&name);
        found.extend([invalid(&home, ServerFile::load), invalid(&home, MonitorFile::load)]);
    }
    found.into_iter().flatten().collect()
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
