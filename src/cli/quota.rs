//! `okapifs quota`: shows and sets the quotas of users and groups.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::defaults;
use okapifs_config::find;
use okapifs_protocol::types::Limit;
use okapifs_protocol::wire::quotas::{Account, QuotaChange};
use okapifs_text::path::quoted;
use okapifs_text::{print, volume, words};
use okapifs_tools::admin::{self, quotas};
use okapifs_tools::owners;

/// Show or set the quotas of users and groups.
///
/// Root sees all quotas and the usage of every user. Other users see their own quotas and their
/// groups'. For the limit of a whole volume, see `okapifs volume set --quota`.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Arguments {
    /// A directory on a mount. The volumes below it are included [default: the current directory if
    /// it is on a mount, or else the only mountpoint].
    dir: Option<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    Set(Set),
}

/// Limit the files that a user or a group owns in a volume.
///
/// A limit that you omit stays unchanged. The first limit of a volume makes the monitors count its
/// files, which continues if you interrupt the command. Nested volumes have quotas of their own.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("owner").required(true))]
struct Set {
    /// The volume's directory on a mount.
    volume: PathBuf,

    /// Set the default for every user but root.
    #[arg(long, group = "owner")]
    each_user: bool,

    /// Set the quota of the user with this name or number.
    #[arg(long, group = "owner", value_name = "NAME")]
    user: Option<String>,

    /// Set the quota of the group with this name or number.
    #[arg(long, group = "owner", value_name = "NAME")]
    group: Option<String>,

    /// The total size of the files, excluding parity, holes and history: 200G (GiB), 1.5TB or `none`.
    /// With `default`, a user follows --each-user again.
    #[arg(value_name = "BYTES", value_parser = |text: &str| setting(text, volume::bytes))]
    bytes: Option<Setting>,

    /// The number of files and directories: 500k, 5M, `none` or `default`.
    #[arg(long, value_name = "FILES", value_parser = |text: &str| setting(text, volume::files))]
    files: Option<Setting>,
}

/// A limit, or `None` for the default.
#[derive(Clone, Copy, Debug)]
struct Setting(Option<Limit>);

fn setting(text: &str, limit: fn(&str) -> Result<Limit, String>) -> Result<Setting, String> {
    let is_default = words::tidy(text).eq_ignore_ascii_case("default");
    (!is_default).then(|| limit(text)).transpose().map(Setting)
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    if let Some(Command::Set(change)) = &arguments.command {
        return set(change, cluster);
    }
    let dir = arguments.dir.clone().map_or_else(defaults::directory, Ok)?;
    let rows = quotas::at(&dir, cluster)?;
    if arguments.json {
        print::json(Vec::from_iter(rows.iter().map(quotas::named_json)))?;
    } else if rows.is_empty() {
        print::note(format_args!(
            "{} has no quota for a user or a group that you may see",
            quoted(&dir)
        ));
    } else {
        print::table(&quotas::table(&rows));
    }
    Ok(())
}

fn set(set: &Set, cluster: Option<&str>) -> anyhow::Result<()> {
    let [bytes, files] = [set.bytes, set.files].map(|it| it.map(|Setting(limit)| limit));
    let account = match (&set.user, &set.group) {
        (Some(name), _) => owners::user(name)?,
        (_, Some(name)) => owners::group(name)?,
        _ => Account::EachUser,
    };
    ensure!(bytes.or(files).is_some(), "nothing to change: give a size such as 200G, or --files");
    let (path, directory) = (&set.volume, find::directory_of(&set.volume)?);
    refuse_below_top(path)?;
    let subject = (directory, account.to_cluster(&quotas::policy_at(path)?));
    admin::run(&find::cluster_of(path, cluster)?, async |admin| {
        let status = print::Status::default();
        let progress = |percent| status.show(format_args!("counting the files: {percent} %"));
        let change = QuotaChange { bytes, files };
        quotas::set(admin, subject, change, progress).await.with_context(|| quoted(path))
    })?;
    let mut rows = quotas::at(path, cluster)?;
    rows.retain(|row| row.volume.directory() == directory);
    // A new default may be below the use of some users.
    let is_over = |row: &_| account == Account::EachUser && quotas::percent(row) >= Some(100);
    rows.retain(|row| row.account == account || is_over(row));
    match rows.is_empty() {
        true => print::line(format_args!("no limit is set for {}", owners::described(account))),
        false => print::table(&quotas::table(&rows)),
    }
    Ok(())
}

fn refuse_below_top(dir: &Path) -> anyhow::Result<()> {
    let dir = dir.canonicalize().with_context(|| format!("{} cannot be read", quoted(dir)))?;
    let top = defaults::volume_of(&dir)?;
    if top != dir {
        bail!(
            "a quota covers a whole volume, and {} is a directory in the volume {}: name that volume instead",
            quoted(&dir),
            quoted(&top)
        );
    }
    Ok(())
}
