//! Cluster membership and trust: the certificate authority's encrypted key, join tokens, the
//! members' public keys, and client permissions.
//!
//! **Tokens.** When an administrator creates a token, the state stores a hash of its secret, its
//! grant and its expiry. A joining machine shows the secret to a monitor, which proposes to redeem
//! it. If two machines do so at the same time, the first in the log gets the token, its name and
//! its policy in one command, and the other is told which machine won. The certificates are signed
//! afterwards, outside the state machine, because signing needs randomness. If the reply is lost,
//! the same machine asks again with the same keys and gets the same result. A token that can no
//! longer be used is deleted after some days. A reusable token is never marked as used.
//!
//! A node's token may also grant a monitor, and the first three machines of a cluster get one
//! automatically. That is decided here, because the log orders machines that join at the same time.
//!
//! **Members.** The public keys that a member joined with are stored under its name, and its
//! certificate is renewed only for the same key. A revoked member stays on record forever, so that
//! its name is never reused. Members that `okapifs init` created from the authority's backup are
//! recorded at their first renewal.

pub(super) mod action;

use std::time::Duration;

pub(crate) use self::action::{Fact, TrustAction, TrustOutcome};
pub use self::action::{Founding, MemberKey};
use super::command::Outcome;
use super::inodes::At;
use super::keys;
use super::machines;
use super::monitors;
use super::query::client_policy;
use super::records::{Authority, Client, Member, Server, Token, TokenTerms, VolumeHome};
use super::subtrees;
use super::txn::{Txn, exists, get, scan};
use crate::store::StoreError;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{
    KeyHash, MonitorGrant, MonitorId, Timestamp, TokenGrant, TokenHash, TokenRole, TokenUse,
};
use okapifs_protocol::wire::trust::{Enrolling, TokenRefusal, monitor_name, server_name};

/// How long a token that can no longer be used is remembered.
const REMEMBERED: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// Three monitors are the fewest that tolerate a failure.
const FEW_MONITORS: usize = 3;
/// Maximum number of old tokens that one command deletes.
const FORGOTTEN_MAX: usize = 64;

/// Returns the certificates that a machine with this role and name gets. A node may omit the last
/// one, which is its monitor's.
pub(crate) fn certificates(role: TokenRole, name: &str) -> Vec<(Role, String)> {
    match role {
        TokenRole::Node => vec![
            (Role::Agent, name.to_owned()),
            (Role::Server, server_name(name)),
            (Role::Client, name.to_owned()),
            (Role::Monitor, monitor_name(name)),
        ],
        TokenRole::Client => vec![(Role::Client, name.to_owned())],
    }
}

/// Applies a trust action.
pub(super) fn apply(
    txn: &mut Txn<'_>,
    at: At,
    action: &TrustAction,
) -> Result<Outcome, StoreError> {
    let outcome = match action {
        TrustAction::Found(founding) => found(txn, at, founding)?,
        TrustAction::AddToken { hash, lifetime_s, grant } => {
            add_token(txn, at, *hash, *lifetime_s, grant)?
        }
        TrustAction::AddTokenWith { hash, lifetime_s, grant, is_reusable, home } => {
            txn.put(
                &keys::token_terms(*hash),
                &TokenTerms { is_reusable: *is_reusable, home: *home },
            );
            add_token(txn, at, *hash, *lifetime_s, grant)?
        }
        TrustAction::RevokeToken(hash) => {
            let known = exists(txn, &keys::token(*hash))?;
            delete_token(txn, *hash)?;
            if known { TrustOutcome::Done } else { TrustOutcome::Unknown }
        }
        TrustAction::Redeem { hash, name, keys } => redeem(txn, at, *hash, name, keys)?,
        TrustAction::Enroll { what: Enrolling::Monitor { replaces }, name, key } => {
            enroll_monitor(txn, at, name, *key, *replaces)?
        }
        TrustAction::Enroll { what: Enrolling::Server, name, key } => {
            enroll_server(txn, at, name, *key)?
        }
        TrustAction::Renew(member) => renew(txn, at, member)?,
        TrustAction::SetClient { name, .. }
        | TrustAction::SetVolumes { name, .. }
        | TrustAction::ResolveSubtree { name }
            if get(txn, &keys::member(Role::Client, name))?.is_none_or(|member| member.revoked) =>
        {
            TrustOutcome::Unknown
        }
        TrustAction::SetClient { name, policy } => {
            let has_new_path = client_policy(txn, name)?.subtree != policy.subtree;
            txn.put(&keys::client(name), &Client { policy: policy.clone(), birth: at.op });
            if has_new_path {
                subtrees::resolve_again(txn, |client| client == name)?;
            }
            TrustOutcome::Done
        }
        TrustAction::ResolveSubtree { name } => {
            subtrees::resolve_again(txn, |client| client == name)?;
            TrustOutcome::Done
        }
        TrustAction::SetVolumes { name, directory } => {
            txn.put(&keys::volume_home(name), &VolumeHome { directory: *directory, birth: at.op });
            TrustOutcome::Done
        }
        TrustAction::Revoke { role, name } => revoke(txn, at, *role, name)?,
        TrustAction::By { machine, action } => return apply_by(txn, at, machine, action),
        TrustAction::Note { machine, fact } => note(txn, machine, fact)?,
    };
    Ok(Outcome::Trust(outcome))
}

fn apply_by(
    txn: &mut Txn<'_>,
    at: At,
    machine: &str,
    action: &TrustAction,
) -> Result<Outcome, StoreError> {
    // A request that was in flight when its machine was locked out must not leave a new secret.
    if get(txn, &keys::member(Role::Client, machine))?.is_some_and(|client| client.revoked) {
        return Ok(Outcome::Trust(TrustOutcome::Revoked));
    }
    let outcome = apply(txn, at, action)?;
    if let TrustAction::AddToken { hash, .. } | TrustAction::AddTokenWith { hash, .. } = action {
        machines::add_token(txn, machine, *hash)?;
    } else if let Outcome::Trust(TrustOutcome::Enrolled { name }) = &outcome {
        machines::assign(txn, machine, name, None)?;
    }
    Ok(outcome)
}

fn note(txn: &mut Txn<'_>, machine: &str, fact: &Fact) -> Result<TrustOutcome, StoreError> {
    match fact {
        Fact::Member(name) => {
            let server = super::servers::find(txn, name)?.map(|(_, server)| server);
            machines::assign(txn, machine, name, server.as_ref())?;
        }
        Fact::HostName(name) => {
            machines::change(txn, machine, |facts| facts.host_name = Some(name.clone()))?;
        }
        Fact::Token(hash) => machines::add_token(txn, machine, *hash)?,
    }
    Ok(TrustOutcome::Done)
}

fn found(txn: &mut Txn<'_>, at: At, founding: &Founding) -> Result<TrustOutcome, StoreError> {
    if exists(txn, &keys::authority())? {
        return Ok(TrustOutcome::Done);
    }
    let Founding { authority, sealed_key, members, token } = founding.clone();
    let authority = Authority { certificate: authority, sealed_key, birth: at.op };
    txn.put(&keys::authority(), &authority);
    for member in &members {
        put_member(txn, at, member, true);
    }
    if let Some((hash, grant, expires)) = token {
        txn.put(&keys::token(hash), &Token { grant, expires, used: None, birth: at.op });
    }
    Ok(TrustOutcome::Done)
}

fn add_token(
    txn: &mut Txn<'_>,
    at: At,
    hash: TokenHash,
    lifetime_s: u64,
    grant: &TokenGrant,
) -> Result<TrustOutcome, StoreError> {
    forget_tokens(txn, at.time)?;
    let expires = later(at.time, lifetime_s);
    txn.put(&keys::token(hash), &Token { grant: grant.clone(), expires, used: None, birth: at.op });
    Ok(TrustOutcome::Token { expires })
}

pub(super) fn delete_token(txn: &mut Txn<'_>, hash: TokenHash) -> Result<(), StoreError> {
    txn.delete(&keys::token(hash));
    if exists(txn, &keys::token_terms(hash))? {
        txn.delete(&keys::token_terms(hash));
    }
    Ok(())
}

fn redeem(
    txn: &mut Txn<'_>,
    at: At,
    hash: TokenHash,
    wanted: &str,
    keys: &[KeyHash],
) -> Result<TrustOutcome, StoreError> {
    let Some(mut token) = get(txn, &keys::token(hash))? else {
        return Ok(TrustOutcome::Refused(TokenRefusal::Unknown));
    };
    let role = token.grant.role;
    if let Some(used) = token.used {
        return Ok(match used.keys == keys {
            true => {
                let monitor = keys.get(3).copied();
                let monitor = monitor.is_some() && key_of_monitor(txn, &used.name)? == monitor;
                TrustOutcome::Redeemed { role, name: used.name, monitor }
            }
            false => TrustOutcome::Refused(TokenRefusal::Used(used)),
        });
    }
    if at.time > token.expires {
        return Ok(TrustOutcome::Refused(TokenRefusal::Expired(token.expires)));
    }
    let wanted = token.grant.name.as_deref().unwrap_or(wanted);
    let TokenTerms { is_reusable, home } = get(txn, &keys::token_terms(hash))?.unwrap_or_default();
    if let (true, [key]) = (is_reusable, keys)
        && let (name, true) = member_name(txn, Role::Client, wanted, *key, is_taken)?
    {
        return Ok(TrustOutcome::Redeemed { role, name, monitor: false });
    }
    let name = free_name(txn, wanted)?;
    let members = certificates(role, &name);
    let fewest = if role == TokenRole::Node { members.len() - 1 } else { members.len() };
    if !(fewest..=members.len()).contains(&keys.len()) {
        return Ok(TrustOutcome::Refused(TokenRefusal::OtherRole));
    }
    let grant = token.grant.monitor;
    let may_monitor = grant != MonitorGrant::Never;
    let gets_monitor = match grant {
        MonitorGrant::Never => false,
        MonitorGrant::WhileFew => monitors::wanted(txn)? < FEW_MONITORS,
        MonitorGrant::Always => true,
    };
    let mut monitor = false;
    for ((role, name), key) in members.into_iter().zip(keys) {
        if role == Role::Monitor {
            monitor = gets_monitor;
            if !gets_monitor {
                break;
            }
            monitors::expect(txn, at, &name);
        }
        put_member(txn, at, &MemberKey { role, name, key: *key }, may_monitor);
    }
    machines::change(txn, &name, |facts| {
        (facts.joined_with, facts.tokens) = (Some(hash), [hash].into());
        facts.members.extend((role == TokenRole::Node).then(|| server_name(&name)));
        facts.members.extend(monitor.then(|| monitor_name(&name)));
    })?;
    let client = Client { policy: token.grant.policy.clone(), birth: at.op };
    txn.put(&keys::client(&name), &client);
    if home.is_some() {
        txn.put(&keys::volume_home(&name), &VolumeHome { directory: home, birth: at.op });
    }
    if !is_reusable {
        token.used = Some(TokenUse { name: name.clone(), time: at.time, keys: keys.to_vec() });
        txn.put(&keys::token(hash), &token);
    }
    Ok(TrustOutcome::Redeemed { role, name, monitor })
}

/// Enrolls an additional server.
fn enroll_server(
    txn: &mut Txn<'_>,
    at: At,
    wanted: &str,
    key: KeyHash,
) -> Result<TrustOutcome, StoreError> {
    let (name, is_again) = member_name(txn, Role::Server, wanted, key, has_registered)?;
    if !is_again {
        put_member(txn, at, &MemberKey { role: Role::Server, name: name.clone(), key }, false);
    }
    Ok(TrustOutcome::Enrolled { name })
}

/// Enrolls an additional monitor, or a replacement for one.
fn enroll_monitor(
    txn: &mut Txn<'_>,
    at: At,
    wanted: &str,
    key: KeyHash,
    replaces: Option<MonitorId>,
) -> Result<TrustOutcome, StoreError> {
    let (name, is_again) = member_name(txn, Role::Monitor, wanted, key, monitors::is_taken)?;
    if is_again {
        return Ok(TrustOutcome::Enrolled { name });
    }
    if let Some(lost) = replaces
        && !monitors::give_up(txn, at, lost)?
    {
        return Ok(TrustOutcome::Unknown);
    }
    monitors::expect(txn, at, &name);
    let member = MemberKey { role: Role::Monitor, name: name.clone(), key };
    put_member(txn, at, &member, true);
    Ok(TrustOutcome::Enrolled { name })
}

/// Returns the name for a new member: the requested name, or the next free one. Also returns true
/// if the member already has it, because a request with the same key is a retry after a lost reply.
fn member_name(
    txn: &Txn<'_>,
    role: Role,
    wanted: &str,
    key: KeyHash,
    is_taken: fn(&Txn<'_>, &str) -> Result<bool, StoreError>,
) -> Result<(String, bool), StoreError> {
    let mut names = (1u64..).map(|number| numbered(wanted, number));
    loop {
        let name = names.next().expect("numbers do not end");
        match get(txn, &keys::member(role, &name))? {
            Some(member) if member.key == Some(key) && !member.revoked => return Ok((name, true)),
            None if !is_taken(txn, &name)? => return Ok((name, false)),
            _ => {}
        }
    }
}

fn key_of_monitor(txn: &Txn<'_>, node: &str) -> Result<Option<KeyHash>, StoreError> {
    let member = get(txn, &keys::member(Role::Monitor, &monitor_name(node)))?;
    Ok(member.and_then(|member| member.key))
}

/// Returns the requested name, with a number appended if it is taken.
fn free_name(txn: &Txn<'_>, wanted: &str) -> Result<String, StoreError> {
    let mut number = 1;
    while is_taken(txn, &numbered(wanted, number))? {
        number += 1;
    }
    Ok(numbered(wanted, number))
}

fn numbered(name: &str, number: u64) -> String {
    if number == 1 { name.to_owned() } else { format!("{name}-{number}") }
}

/// Returns true if any machine has that name in any role. A client with a node's name counts as
/// that node's own client, and the node's agent obeys it.
fn is_taken(txn: &Txn<'_>, name: &str) -> Result<bool, StoreError> {
    let roles = certificates(TokenRole::Node, name);
    for (role, name) in &roles {
        if exists(txn, &keys::member(*role, name))? {
            return Ok(true);
        }
    }
    // The certificates of servers and monitors may predate the member records. Finding them needs a
    // full scan, so it comes last: when many machines have the same name, the check above catches
    // most cases.
    for (role, name) in &roles {
        let is_known = match role {
            Role::Server => has_registered(txn, name)?,
            Role::Monitor => monitors::is_taken(txn, name)?,
            Role::Agent | Role::Client => false,
        };
        if is_known {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a server with that name has registered.
fn has_registered(txn: &Txn<'_>, name: &str) -> Result<bool, StoreError> {
    for server in scan(txn, &keys::all::<Server>()) {
        if server?.1.name == name {
            return Ok(true);
        }
    }
    Ok(false)
}

fn renew(txn: &mut Txn<'_>, at: At, member: &MemberKey) -> Result<TrustOutcome, StoreError> {
    let MemberKey { role, name, key } = member;
    match get(txn, &keys::member(*role, name))? {
        Some(known) if known.revoked || known.key != Some(*key) => Ok(TrustOutcome::Revoked),
        Some(_) => Ok(TrustOutcome::Done),
        None => {
            put_member(txn, at, member, true);
            Ok(TrustOutcome::Done)
        }
    }
}

/// Revokes a member permanently.
pub(super) fn revoke(
    txn: &mut Txn<'_>,
    at: At,
    role: Role,
    name: &str,
) -> Result<TrustOutcome, StoreError> {
    let known = get(txn, &keys::member(role, name))?;
    let key = known.and_then(|member| member.key);
    let member = Member { key, revoked: true, may_monitor: false, birth: at.op };
    txn.put(&keys::member(role, name), &member);
    Ok(TrustOutcome::Done)
}

fn put_member(txn: &mut Txn<'_>, at: At, member: &MemberKey, may_monitor: bool) {
    let MemberKey { role, name, key } = member;
    let may_monitor = may_monitor && *role == Role::Agent;
    let member = Member { key: Some(*key), revoked: false, may_monitor, birth: at.op };
    txn.put(&keys::member(*role, name), &member);
}

fn forget_tokens(txn: &mut Txn<'_>, now: Timestamp) -> Result<(), StoreError> {
    let mut old = Vec::new();
    for found in scan(txn, &keys::all::<Token>()) {
        let (hash, token) = found?;
        if later(token.expires, REMEMBERED.as_secs()) < now {
            old.push(hash);
        }
        if old.len() == FORGOTTEN_MAX {
            break;
        }
    }
    for hash in old {
        delete_token(txn, hash)?;
    }
    Ok(())
}

fn later(time: Timestamp, seconds: u64) -> Timestamp {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    Timestamp { seconds: time.seconds.saturating_add(seconds), ..time }
}
