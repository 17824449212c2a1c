//! `okapifs token`: creates, lists and revokes join tokens.

use anyhow::bail;
use serde_json::{Value, json};

use super::options::policy;
use okapifs_config::address::NodeAddress;
use okapifs_config::find;
use okapifs_protocol::types::{
    ClientPolicy, MonitorGrant, Timestamp, TokenGrant, TokenHash, TokenRole,
};
use okapifs_protocol::wire::trust::{FOREVER_S, NEVER_S, Request, Terms, TokenEntry};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::{duration, print, when, words};
use okapifs_tools::admin::tokens::{self, hex, id_of};
use okapifs_tools::admin::{self, Admin};

/// The default lifetime of a single-use token.
const LIFETIME_S: u64 = 3600;

/// Manage the tokens that machines use to join the cluster.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    New(New),
    /// List valid tokens, and recently used or expired ones.
    List {
        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
    /// Revoke a token. Machines that have already joined with it stay members.
    Revoke {
        /// The token's ID from `okapifs token list`, the token itself, or @FILE to read it from a
        /// file.
        id: String,
    },
}

/// Create a token with which one machine can join the cluster.
///
/// Prints only the token. On the new machine, run `okapifs join HOST TOKEN`. With `--role client`,
/// the options set the client's permissions. A node's client has all permissions unless the options
/// restrict them.
#[derive(clap::Args, Debug)]
pub(super) struct New {
    /// The machine's role: a node stores data, and a client only mounts the filesystem.
    #[arg(long, value_enum, ignore_case = true)]
    role: RoleName,

    /// The machine's name in the cluster [default: its host name].
    #[arg(long)]
    name: Option<String>,

    /// Whether the node may run a monitor. With `auto`, it gets one if the cluster has fewer than
    /// three, or later if a monitor is lost [default: auto for a node with admin permission,
    /// otherwise never].
    #[arg(long, value_enum, ignore_case = true)]
    monitor: Option<MonitorWish>,

    /// How long the token is valid, such as 90s, 15m, 2h or 1 week. The maximum is 30d [default:
    /// 1h, but a reusable token is valid until it is revoked].
    #[arg(long, value_parser = lifetime)]
    expires: Option<u64>,

    /// Let any number of clients join with this token, such as the nodes of a Kubernetes cluster.
    #[arg(long)]
    reusable: bool,

    #[command(flatten)]
    policy: policy::Arguments,
}

/// See [`TokenRole`].
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum RoleName {
    Node,
    Client,
}

/// See [`MonitorGrant`].
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum MonitorWish {
    Auto,
    Always,
    Never,
}

impl New {
    fn terms(&self) -> anyhow::Result<Terms> {
        Ok(Terms { is_reusable: self.reusable, volumes: self.policy.volumes()?.flatten() })
    }

    /// Decides whether the node may run a monitor. A monitor has full control, so a node without
    /// admin permission gets one only on explicit request.
    fn monitor(&self, role: TokenRole, policy: &ClientPolicy) -> anyhow::Result<MonitorGrant> {
        Ok(match (role, self.monitor) {
            (TokenRole::Client, None) => MonitorGrant::Never,
            (TokenRole::Client, Some(_)) => bail!("a client runs no monitor: leave out --monitor"),
            (TokenRole::Node, None) if policy.admin => MonitorGrant::WhileFew,
            (TokenRole::Node, None | Some(MonitorWish::Never)) => MonitorGrant::Never,
            (TokenRole::Node, Some(MonitorWish::Auto)) => MonitorGrant::WhileFew,
            (TokenRole::Node, Some(MonitorWish::Always)) => MonitorGrant::Always,
        })
    }
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::run(&cluster, async |admin| match command {
        Command::New(arguments) => new(arguments, &cluster, admin).await,
        Command::List { json } => list(admin, *json).await,
        Command::Revoke { id } => revoke(id, admin).await,
    })
}

async fn new(arguments: &New, cluster: &find::Cluster, admin: &Admin) -> anyhow::Result<()> {
    let (role, usual) = match arguments.role {
        RoleName::Node => (TokenRole::Node, ClientPolicy::default()),
        RoleName::Client => {
            (TokenRole::Client, ClientPolicy { admin: false, ..ClientPolicy::default() })
        }
    };
    let policy = arguments.policy.change(usual)?;
    let monitor = arguments.monitor(role, &policy)?;
    policy::warn_of_missing_subtree(admin, &policy).await?;
    let grant = TokenGrant { role, name: arguments.name.clone(), policy, monitor };
    let lifetime_s =
        arguments.expires.unwrap_or(if arguments.reusable { FOREVER_S } else { LIFETIME_S });
    let (token, expires) =
        tokens::make(admin, cluster, lifetime_s, grant, arguments.terms()?).await?;
    print::line(&token);
    let id = id_of(token.hash());
    print::note(match expires.seconds {
        NEVER_S => format!("token {id} is valid until you run `okapifs token revoke {id}`"),
        seconds => format!("token {id} expires at {}", when::printed(seconds)),
    });
    let is_local = |monitor: &String| NodeAddress::parse(monitor).is_ok_and(|it| it.is_loopback());
    if cluster.monitors.iter().all(is_local) {
        print::note(
            "warning: the monitors listen on a loopback address, so only this machine can use the token: run `okapifs up DIR --listen ADDRESS` to let other machines join",
        );
    }
    Ok(())
}

async fn list(admin: &Admin, json: bool) -> anyhow::Result<()> {
    let (tokens, mut terms) = (tokens::all(admin).await?, admin.terms().await?.tokens);
    let now = SystemClock::new().now();
    if json {
        return print::json(Value::from_iter(
            tokens
                .iter()
                .map(|token| object(token, &terms.remove(&token.hash).unwrap_or_default(), now)),
        ));
    }
    let heading = ["ID", "ROLE", "NAME", "STATE", "GRANTS"].map(str::to_owned).to_vec();
    let mut rows = vec![heading];
    rows.extend(tokens.into_iter().map(|token| {
        let expires = match token.expires.seconds {
            NEVER_S => "revoked".to_owned(),
            seconds => when::printed(seconds),
        };
        let state = match &token.used {
            Some(used) => format!("used by {} at {}", used.name, when::printed(used.time.seconds)),
            None if token.expires < now => format!("expired at {expires}"),
            None => format!("good until {expires}"),
        };
        vec![
            id_of(token.hash),
            role(&token.grant).to_owned(),
            token.grant.name.clone().unwrap_or_else(|| "-".to_owned()),
            state,
            describe(&token.grant, &terms.remove(&token.hash).unwrap_or_default()),
        ]
    }));
    print::table(&rows);
    Ok(())
}

/// Returns a token in the JSON format that `docs/reference/json.md` describes.
fn object(token: &TokenEntry, terms: &Terms, now: Timestamp) -> Value {
    let state = match token.used {
        Some(_) => "used",
        None if token.expires < now => "expired",
        None => "valid",
    };
    json!({
        "id": id_of(token.hash),
        "role": role(&token.grant),
        "name": token.grant.name,
        "state": state,
        "expires": Some(token.expires.seconds).filter(|seconds| *seconds != NEVER_S),
        "used": token.used.as_ref().map(|it| json!({ "name": it.name, "time": it.time.seconds })),
        "reusable": terms.is_reusable,
        "monitor": monitor(&token.grant),
        "permissions": policy::json(&token.grant.policy, terms.volumes.as_ref()),
    })
}

fn role(grant: &TokenGrant) -> &'static str {
    match grant.role {
        TokenRole::Node => "node",
        TokenRole::Client => "client",
    }
}

fn monitor(grant: &TokenGrant) -> &'static str {
    match grant.monitor {
        MonitorGrant::Never => "never",
        MonitorGrant::WhileFew => "auto",
        MonitorGrant::Always => "always",
    }
}

fn describe(grant: &TokenGrant, terms: &Terms) -> String {
    let monitor = match grant.monitor {
        MonitorGrant::Never => String::new(),
        _ => format!(" monitor={}", monitor(grant)),
    };
    let reusable = if terms.is_reusable { " reusable" } else { "" };
    format!("{}{monitor}{reusable}", policy::describe(&grant.policy, terms.volumes.as_ref()))
}

async fn revoke(id: &str, admin: &Admin) -> anyhow::Result<()> {
    let digits = words::tidy(id).to_lowercase();
    let hash = match digits.chars().all(|c| c.is_ascii_hexdigit()) {
        true => find_token(&tokens::all(admin).await?, &digits)?,
        false => tokens::read(id)?.hash(),
    };
    admin.ask_trust(Request::RevokeToken(hash)).await?;
    print::line(format_args!("revoked token {}", id_of(hash)));
    Ok(())
}

fn find_token(tokens: &[TokenEntry], id: &str) -> anyhow::Result<TokenHash> {
    let is_meant = |token: &&TokenEntry| !id.is_empty() && hex(token.hash).starts_with(id);
    let mut found = tokens.iter().filter(is_meant);
    match (found.next(), found.next()) {
        (Some(token), None) => Ok(token.hash),
        (Some(_), Some(_)) => {
            bail!("several tokens begin with {id}: give more characters of the id")
        }
        (None, _) => bail!("there is no token {id}; `okapifs token list` shows all"),
    }
}

/// Reads a token's lifetime in seconds.
fn lifetime(text: &str) -> Result<u64, String> {
    let seconds = Some(duration::seconds(text)?).filter(|s| (1..=30 * 86_400).contains(s));
    seconds.ok_or_else(|| "a token's lifetime must be from 1s to 30d".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_are_read() {
        assert_eq!(lifetime("90"), Ok(90));
        assert_eq!(lifetime("15m"), Ok(900));
        assert_eq!(lifetime("1 Week"), Ok(7 * 86_400));
        assert_eq!(lifetime("30d"), Ok(30 * 86_400));
        for text in ["", "0h", "31d", "h", "never", "-1h", "99999999999999999999d"] {
            lifetime(text).expect_err(text);
        }
    }
}
