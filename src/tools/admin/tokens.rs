//! Creates, lists and parses join tokens.

use std::path::Path;

use anyhow::Context;
use data_encoding::HEXLOWER;

use super::{Admin, payload, unexpected};
use okapifs_config::find;
use okapifs_protocol::crypto::Token;
use okapifs_protocol::types::{
    ClientPolicy, MonitorGrant, Timestamp, TokenGrant, TokenHash, TokenRole,
};
use okapifs_protocol::wire::trust::{Request, Response, Terms, TokenEntry};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::file;

/// The number of digits of a token's ID that are shown.
const ID_DIGITS: usize = 12;

/// How long the token that `okapifs init` prints may be redeemed, in seconds.
pub const FIRST_TOKEN_S: u64 = 24 * 60 * 60;

/// Returns the default grant of a node token.
pub fn node_grant() -> TokenGrant {
    TokenGrant {
        role: TokenRole::Node,
        name: None,
        policy: ClientPolicy::default(),
        monitor: MonitorGrant::WhileFew,
    }
}

/// Creates a token that can be redeemed for `lifetime_s` seconds. Also returns its expiry by the
/// monitors' clock, which is authoritative. The expiry inside the token is only informational.
pub async fn make(
    admin: &Admin,
    cluster: &find::Cluster,
    lifetime_s: u64,
    grant: TokenGrant,
    terms: Terms,
) -> anyhow::Result<(Token, Timestamp)> {
    let now = SystemClock::new().now();
    let seconds = now.seconds.saturating_add_unsigned(lifetime_s);
    let expires = Timestamp { seconds, ..now };
    let token = Token::new(grant.role, expires, cluster.credentials.authority());
    let request = match terms == Terms::default() {
        true => Request::AddToken { hash: token.hash(), lifetime_s, grant },
        false => Request::AddTokenWith { hash: token.hash(), lifetime_s, grant, terms },
    };
    match admin.ask_trust(request).await? {
        Response::TokenAdded { expires } => Ok((token, expires)),
        _ => Err(unexpected()),
    }
}

/// Reads a token from the command line, or from a file when it is written as `@FILE`.
pub fn read(text: &str) -> anyhow::Result<Token> {
    match text.trim_start().strip_prefix('@') {
        Some(path) => Token::parse(&file::read(Path::new(path))?).with_context(|| path.to_owned()),
        None => Ok(Token::parse(text)?),
    }
}

/// Returns the valid tokens, and those that were recently used or have expired.
pub async fn all(admin: &Admin) -> anyhow::Result<Vec<TokenEntry>> {
    payload!(admin.ask_trust(Request::Tokens).await?, Response::Tokens)
}

pub fn id_of(hash: TokenHash) -> String {
    hex(hash)[..ID_DIGITS].to_owned()
}

pub fn hex(hash: TokenHash) -> String {
    HEXLOWER.encode(&hash.0)
}
