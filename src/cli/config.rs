//! `okapifs config`: shows the effective configuration and the source of each value.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use serde_json::{Value, json};

use okapifs_config::node_dir::AGENT;
use okapifs_config::overrides::{Origin, Setting};
use okapifs_config::{
    AgentFile, ClientFile, ClusterFile, ConfigFile, MirrorsFile, MonitorFile, MountsFile,
    ServerFile, Warnings, find,
};
use okapifs_mount::options::Options;
use okapifs_node::invalid_files::valid_mounts;
use okapifs_text::print;

/// Show the effective configuration and the source of each value.
///
/// DIR is the directory of a monitor, server, client or agent, or a directory that contains several
/// of them, such as the one that `okapifs up` creates. Without DIR, the command shows this
/// machine's client configuration, agent, mounts and mirrors.
///
/// From lowest to highest precedence, a value comes from the default, the configuration file in
/// DIR, the environment (for example, OKAPIFS_SERVER_LISTEN sets a server's `listen`), or the
/// `--set KEY=VALUE` option of `monitor run` or `server run`.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The directory to show [default: the client configuration that other commands use].
    dir: Option<PathBuf>,

    /// Show the configuration that `monitor run` or `server run` would use with the same option.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let dir = match (&arguments.dir, cluster.map(Path::new).filter(|dir| dir.is_dir())) {
        (Some(dir), _) => dir.clone(),
        (None, Some(chosen)) => find::config_dir(chosen)?,
        (None, None) => find::default_config()?,
    };
    let mut homes = vec![dir.clone()];
    if let Ok(entries) = std::fs::read_dir(&dir) {
        let mut below: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        below.sort();
        homes.extend(below);
    }
    let node = dir.parent().filter(|_| arguments.dir.is_none());
    homes.extend(node.map(|node| node.join(AGENT)));
    let mut rows = vec![["FILE", "KEY", "VALUE", "FROM"].map(str::to_owned).to_vec()];
    for home in &homes {
        rows.extend(show::<MonitorFile>(home, &arguments.set)?);
        rows.extend(show::<ServerFile>(home, &arguments.set)?);
        rows.extend(show::<ClientFile>(home, &arguments.set)?);
        if home.join(AgentFile::NAME).exists() {
            AgentFile::load_valid(home)?;
        }
        rows.extend(show::<AgentFile>(home, &[])?);
        rows.extend(show::<ClusterFile>(home, &[])?);
        rows.extend(mounts(home)?);
        rows.extend(mirrors(home)?);
    }
    if let Some(node) = node {
        rows.extend(mounts(node)?);
        rows.extend(mirrors(node)?);
    }
    if rows.len() == 1 {
        bail!(
            "{} holds no configuration: no {}, {}, {} or {}",
            dir.display(),
            MonitorFile::NAME,
            ServerFile::NAME,
            ClientFile::NAME,
            AgentFile::NAME
        );
    }
    if arguments.json {
        return print::json(Value::from_iter(rows[1..].iter().map(|row| object(row))));
    }
    print::table(&rows);
    Ok(())
}

/// Converts a row to JSON. Its value is in TOML, unless it describes a default in words.
fn object(row: &[String]) -> Value {
    let value = row[2].parse::<toml::Value>().map_or_else(|_| json!(row[2]), |it| json!(it));
    json!({ "file": row[0], "key": row[1], "value": value, "from": row[3] })
}

/// Lists each mount of `mounts.toml`, and refuses options with which it could not be mounted.
fn mounts(home: &Path) -> anyhow::Result<Vec<Vec<String>>> {
    let path = home.join(MountsFile::NAME);
    if !path.exists() {
        return Ok(Vec::new());
    }
    let (mut rows, mut mountpoints) = (Vec::new(), BTreeSet::new());
    for (mount, number) in valid_mounts(home)?.mount.into_iter().zip(1..) {
        let from = format!("[[mount]] {number}");
        let mut warnings = Options::parse(std::slice::from_ref(&mount.options), false)?.warnings();
        if mount.subdir.split('/').any(|name| matches!(name, "." | "..")) {
            warnings.push("`subdir` must be written without . and ..".to_owned());
        }
        if !mountpoints.insert(mount.at.clone()) {
            warnings.push("an earlier entry has the same `at`: remove one".to_owned());
        }
        for warning in warnings {
            print::note(format_args!("warning: {}, {from}: {warning}", path.display()));
        }
        ensure!(
            mount.at.is_absolute(),
            "{}, {from}: `at` must be an absolute path",
            path.display()
        );
        let at = mount.at.display().to_string();
        let values = [("at", at), ("subdir", mount.subdir), ("options", mount.options)];
        for (key, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
            let file = path.display().to_string();
            rows.push(vec![file, key.to_owned(), format!("{value:?}"), from.clone()]);
        }
    }
    if rows.is_empty() {
        rows.push([&path.to_string_lossy(), "mount", "[]", "default"].map(str::to_owned).to_vec());
    }
    Ok(rows)
}

/// Lists the schedule of mirrors, if this user may read it, and refuses one with a mistake.
fn mirrors(home: &Path) -> anyhow::Result<Vec<Vec<String>>> {
    let (path, mut rows) = (home.join(MirrorsFile::NAME), Vec::new());
    if rustix::fs::access(&path, rustix::fs::Access::READ_OK).is_err() {
        return Ok(rows);
    }
    let (entries, mistakes) = MirrorsFile::load(home)?.validate();
    ensure!(mistakes.is_empty(), "{}, {}", path.display(), mistakes.join("; "));
    for (entry, number) in entries.iter().zip(1..) {
        for (key, value) in entry.check()? {
            let from = format!("[[mirror]] {number}");
            rows.push(vec![path.display().to_string(), key, value.to_string(), from]);
        }
    }
    Ok(rows)
}

fn show<F: Warnings>(home: &Path, set: &[String]) -> anyhow::Result<Vec<Vec<String>>> {
    let path = home.join(F::NAME);
    if !path.exists() {
        return Ok(Vec::new());
    }
    let (file, settings) = F::in_force(home, set)?;
    for warning in file.warnings() {
        print::note(format_args!("warning: {}: {warning}", path.display()));
    }
    let row = |setting: Setting| {
        let from = match setting.origin {
            Origin::Line(line) => format!("line {line}"),
            Origin::Environment(variable) => variable,
            Origin::Flag => "--set".to_owned(),
            Origin::Default => "default".to_owned(),
        };
        vec![path.display().to_string(), setting.key, setting.value, from]
    };
    Ok(settings.into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_shown_and_checked() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let with = |text: &str| {
            std::fs::write(dir.path().join(MountsFile::NAME), text).expect("written");
            let arguments =
                Arguments { dir: Some(dir.path().to_owned()), set: Vec::new(), json: false };
            run(&arguments, None).map_err(|error| format!("{error:#}"))
        };
        assert!(with("garbage").is_err_and(|error| error.contains("mounts.toml, line 1")));
        let mount = "[[mount]]\nat = \"/mnt/a\"\n";
        let mistyped = with(&format!("{mount}options = \"r0\"\n"));
        assert!(mistyped.is_err_and(|error| error.contains("[[mount]] 1")));
        assert_eq!(with(mount), Ok(()));
        assert_eq!(mounts(dir.path()).expect("read")[0][1..3], ["at", "\"/mnt/a\""]);
    }
}
