//! `okapifs du`: shows where the space went.

use std::path::PathBuf;

use serde_json::{Value, json};

use okapifs_protocol::wire::quotas::Account;
use okapifs_protocol::wire::survey::Total;
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::{path, print};
use okapifs_tools::owners;
use okapifs_tools::survey::usage::Usage;

/// Show the size of each directory, including what only its history holds.
///
/// The monitors walk the tree, which is much faster than du(1). Sizes are bytes of content, without
/// holes and without parity. The history of a deleted directory counts towards the nearest
/// directory that still exists. Only root can run this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A directory on a mount.
    #[arg(default_value = ".")]
    dir: PathBuf,

    /// List the directories down to this depth; 0 lists only the total.
    #[arg(long, short, value_name = "N", default_value_t = 1)]
    depth: usize,

    /// List the owners of the files instead of the directories.
    #[arg(long, conflicts_with = "depth")]
    by_user: bool,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let status = print::Status::default();
    let go_on = |files: u64| {
        status.show(format_args!("counted {files} files"));
        true
    };
    let usage = Usage::of(&Dir::open(&arguments.dir)?, arguments.depth, &go_on)?;
    drop(status);
    let of_user = |(uid, total): (u32, Total)| {
        let name = owners::name(Account::User(uid));
        let object = json!({ "uid": uid, "name": name });
        (name.unwrap_or_else(|| uid.to_string()), object, total)
    };
    let of_directory = |(dir, total): (PathBuf, Total)| {
        let mut object = json!({});
        path::insert(&mut object, "path", &dir);
        (path::quoted(&dir), object, total)
    };
    let (heading, lines): (&str, Vec<(String, Value, Total)>) = match arguments.by_user {
        true => ("USER", usage.users.into_iter().map(of_user).collect()),
        false => ("DIRECTORY", usage.directories.into_iter().map(of_directory).collect()),
    };
    if arguments.json {
        let object = |(_, mut object, total): (String, Value, Total)| {
            object["bytes"] = total.bytes.into();
            object["files"] = total.files.into();
            object["history_bytes"] = total.history_bytes.into();
            object
        };
        print::line(serde_json::to_string_pretty(&Vec::from_iter(lines.into_iter().map(object)))?);
        return Ok(());
    }
    let mut rows = vec![["SIZE", "HISTORY", "FILES", heading].map(str::to_owned).to_vec()];
    rows.extend(lines.into_iter().map(|(name, _, Total { bytes, files, history_bytes })| {
        vec![print::bytes(bytes), print::bytes(history_bytes), files.to_string(), name]
    }));
    print::table(&rows);
    Ok(())
}
