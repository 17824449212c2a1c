//! Creates, lists and parses join tokens.

use std::path::Path;

use anyhow::Context;
use data_encoding::HEXLOWER;

use super::{Admin, payload, unexpected};
use crate::crypto::Token;
use crate::env::clock::{Clock, SystemClock};
use crate::host::config::find;
use crate::host::text::file;
use crate::types::{ClientPolicy, MonitorGrant, Timestamp, TokenGrant, TokenHash, TokenRole};
use crate::wire::trust::{Request, Response, Terms, TokenEntry};

/// The number of digits of a token's ID that are shown.
const ID_DIGITS: usize = 12;

/// How long the token that `okapifs init` prints may be redeemed, in seconds.
pub(crate) const FIRST_TOKEN_S: u64 = 24 * 60 * 60;

/// Returns the default grant of a node token.
pub(crate) fn node_grant() -> TokenGrant {
    TokenGrant {
        role: TokenRole::Node,
        name: None,
        policy: ClientPolicy::default(),
        monitor: MonitorGrant::WhileFew,
    }
}

/// Creates a token that can be redeemed for `lifetime_s` seconds. Also returns its expiry by the
/// monitors' clock, which is authoritative. The expiry inside the token is only informational.
pub(crate) async fn make(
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
pub(crate) fn read(text: &str) -> anyhow::Result<Token> {
    match text.trim_start().strip_prefix('@') {
        Some(path) => Token::parse(&file::read(Path::new(path))?).with_context(|| path.to_owned()),
        None => Ok(Token::parse(text)?),
    }
}

/// Returns the valid tokens, and those that were recently used or have expired.
pub(crate) async fn all(admin: &Admin) -> anyhow::Result<Vec<TokenEntry>> {
    payload!(admin.ask_trust(Request::Tokens).await?, Response::Tokens)
}

pub(crate) fn id_of(hash: TokenHash) -> String {
    hex(hash)[..ID_DIGITS].to_owned()
}

pub(crate) fn hex(hash: TokenHash) -> String {
    HEXLOWER.encode(&hash.0)
}
