//! The command-line options for a client's permissions, shared by `token new` and `client set`.

use anyhow::{Context, bail};
use serde_json::{Value, json};

use okapifs_protocol::types::{ClientPolicy, IdRange, Ino};
use okapifs_protocol::wire::activity;
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_text::print;
use okapifs_text::words::{self, yes_or_no};
use okapifs_tools::admin::{Admin, payload};

/// A client's permissions. Omitted options stay unchanged.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct Arguments {
    /// Give the client read-only access to the filesystem.
    #[arg(long, conflicts_with = "rw")]
    ro: bool,

    /// Give the client read and write access.
    #[arg(long)]
    rw: bool,

    /// Restrict the client to this directory, given as a path from the filesystem's root. `/`
    /// allows everything.
    #[arg(long, value_name = "PATH")]
    subtree: Option<String>,

    /// Map the client's user and group IDs to cluster IDs. A range is the first ID on the client,
    /// the first ID in the cluster, and a count. Separate ranges with commas, or use `none` for no
    /// mapping.
    #[arg(long, value_name = "THERE:CLUSTER:COUNT")]
    uid_map: Option<String>,

    /// Make files that root creates on the client belong to the user `nobody` (65534).
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes", value_parser = yes_or_no)]
    root_squash: Option<bool>,

    /// Let the client create and delete container volumes in this directory, given as a path from
    /// the filesystem's root. `none` withdraws that right.
    #[arg(long, value_name = "PATH")]
    volumes: Option<String>,

    /// Allow the client to administer the cluster: its tokens, clients and members.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, default_missing_value = "yes", value_parser = yes_or_no)]
    admin: Option<bool>,
}

impl Arguments {
    /// Returns the value of `--volumes`, if the option was given.
    pub(crate) fn volumes(&self) -> anyhow::Result<Option<Option<String>>> {
        match &self.volumes {
            None => Ok(None),
            Some(word) if words::is_off(word) => Ok(Some(None)),
            Some(path) => Ok(Some(Some(format!("/{}", below_root("--volumes", path)?)))),
        }
    }

    pub(crate) fn sets_subtree(&self) -> bool {
        self.subtree.is_some()
    }

    /// Returns the policy with the given options applied.
    pub(crate) fn change(&self, mut policy: ClientPolicy) -> anyhow::Result<ClientPolicy> {
        if self.ro || self.rw {
            policy.read_only = self.ro;
        }
        if let Some(path) = &self.subtree {
            policy.subtree = below_root("--subtree", path)?.into_bytes();
        }
        if let Some(map) = &self.uid_map {
            policy.id_map = id_map(map)?;
        }
        policy.root_squash = self.root_squash.unwrap_or(policy.root_squash);
        policy.admin = self.admin.unwrap_or(policy.admin);
        Ok(policy)
    }
}

/// Warns if the policy's subtree is not a directory. It is valid to create that directory later.
pub(crate) async fn warn_of_missing_subtree(
    admin: &Admin,
    policy: &ClientPolicy,
) -> anyhow::Result<()> {
    if policy.subtree.is_empty() {
        return Ok(());
    }
    let (path, mut dir) = (String::from_utf8_lossy(&policy.subtree), Ino::ROOT);
    for name in path.split('/').chain(["."]) {
        let lookup = Request::Activity(activity::Request::Lookup { dir, name: name.into() });
        let answer = payload!(admin.ask(&lookup).await?, Response::Activity)?;
        let Some(entry) = payload!(answer, activity::Response::Entry)? else {
            print::note(format_args!(
                "warning: the filesystem has no directory /{path}, so the client cannot use it: create it, or correct --subtree"
            ));
            break;
        };
        dir = entry.ino;
    }
    Ok(())
}

/// Describes a policy in a few words.
pub(crate) fn describe(policy: &ClientPolicy, volumes: Option<&String>) -> String {
    let mut words = vec![if policy.read_only { "ro" } else { "rw" }.to_owned()];
    if !policy.subtree.is_empty() {
        words.push(format!("subtree=/{}", String::from_utf8_lossy(&policy.subtree)));
    }
    if !policy.id_map.is_empty() {
        let range = |range: &IdRange| {
            let IdRange { local, cluster, count } = range;
            format!("{local}:{cluster}:{count}")
        };
        let ranges: Vec<String> = policy.id_map.iter().map(range).collect();
        words.push(format!("uid-map={}", ranges.join(",")));
    }
    if policy.root_squash {
        words.push("root-squash".to_owned());
    }
    if policy.admin {
        words.push("admin".to_owned());
    }
    words.extend(volumes.map(|path| format!("volumes={path}")));
    words.join(" ")
}

/// Returns a policy in the JSON format that `docs/reference/json.md` describes.
pub(crate) fn json(policy: &ClientPolicy, volumes: Option<&String>) -> Value {
    let range =
        |it: &IdRange| json!({ "local": it.local, "cluster": it.cluster, "count": it.count });
    json!({
        "read_only": policy.read_only,
        "subtree": format!("/{}", String::from_utf8_lossy(&policy.subtree)),
        "uid_map": Value::from_iter(policy.id_map.iter().map(range)),
        "root_squash": policy.root_squash,
        "admin": policy.admin,
        "volumes": volumes,
    })
}

fn below_root(option: &str, path: &str) -> anyhow::Result<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if !path.starts_with('/') || names.iter().any(|name| matches!(*name, "." | "..")) {
        bail!("{option} {path:?} is not a path from the root of the filesystem: write /DIR/…");
    }
    Ok(names.join("/"))
}

fn id_map(text: &str) -> anyhow::Result<Vec<IdRange>> {
    if words::is_off(text) {
        return Ok(Vec::new());
    }
    text.split(',').map(id_range).collect()
}

fn id_range(text: &str) -> anyhow::Result<IdRange> {
    let numbers: Result<Vec<u32>, _> =
        text.split(':').map(|number| number.trim().parse()).collect();
    let numbers = numbers.with_context(|| explain(text))?;
    let [local, cluster, count] = numbers[..] else { bail!(explain(text)) };
    let range = IdRange { local, cluster, count };
    if !range.is_valid() {
        bail!(explain(text));
    }
    Ok(range)
}

fn explain(text: &str) -> String {
    format!("--uid-map {text:?} is not a range of ids: write THERE:CLUSTER:COUNT, three numbers")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_options_change_a_policy() {
        let arguments = Arguments {
            ro: true,
            subtree: Some("/a//b/".to_owned()),
            uid_map: Some("1000:5000:10,0:70000:1".to_owned()),
            ..Arguments::default()
        };
        let policy = arguments.change(ClientPolicy::default()).expect("good");
        assert_eq!(describe(&policy, None), "ro subtree=/a/b uid-map=1000:5000:10,0:70000:1 admin");
        let back = Arguments {
            rw: true,
            subtree: Some("/".to_owned()),
            uid_map: Some("none".to_owned()),
            admin: Some(false),
            ..Arguments::default()
        };
        assert_eq!(describe(&back.change(policy).expect("good"), None), "rw");
    }

    #[test]
    fn invalid_subtrees_and_id_maps_are_refused() {
        for path in ["a", "", "/a/../b"] {
            below_root("--subtree", path).expect_err(path);
        }
        for map in ["1:2", "1:2:0", "a:b:c", "4294967295:0:1", "1:2:3:4"] {
            id_map(map).expect_err(map);
        }
    }
}
