//! Queries about members, tokens and clients.

use super::super::keys;
use super::super::records::{Authority, Member, Token, TokenTerms, VolumeHome};
use super::super::txn::{get, scan};
use crate::namespace::containers::path_of;
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{ClientPolicy, TokenHash};
use okapifs_protocol::wire::trust::{AllTerms, Terms};

/// Returns the certificate authority with its encrypted key, or `None` before the cluster is
/// founded.
pub fn authority(read: &dyn Read) -> Result<Option<Authority>, StoreError> {
    get(read, &keys::authority())
}

/// Returns a member, if it is known.
pub fn member(read: &dyn Read, role: Role, name: &str) -> Result<Option<Member>, StoreError> {
    get(read, &keys::member(role, name))
}

/// Returns true if that agent's node may run a monitor. An unknown node may, because `okapifs init`
/// created it. A node whose client was revoked may not, because it may have been stolen.
pub(crate) fn may_monitor(read: &dyn Read, agent: &str) -> Result<bool, StoreError> {
    let is_revoked = member(read, Role::Client, agent)?.is_some_and(|client| client.revoked);
    Ok(!is_revoked && member(read, Role::Agent, agent)?.is_none_or(|member| member.may_monitor))
}

/// Returns a client's permissions.
pub(crate) fn client_policy(read: &dyn Read, name: &str) -> Result<ClientPolicy, StoreError> {
    Ok(get(read, &keys::client(name))?.map_or_else(ClientPolicy::default, |client| client.policy))
}

/// Returns all tokens.
pub(crate) fn tokens(read: &dyn Read) -> Result<Vec<(TokenHash, Token)>, StoreError> {
    scan(read, &keys::all::<Token>()).collect()
}

/// Returns the name and permissions of each known client, and whether it was revoked.
pub(crate) fn clients(read: &dyn Read) -> Result<Vec<(String, ClientPolicy, bool)>, StoreError> {
    let mut clients = Vec::new();
    for found in scan(read, &keys::members(Role::Client)) {
        let ((_, name), member) = found?;
        let policy = client_policy(read, &name)?;
        clients.push((name, policy, member.revoked));
    }
    Ok(clients)
}

/// Returns the terms of all tokens and clients that have any.
pub(crate) fn terms(read: &dyn Read) -> Result<AllTerms, StoreError> {
    let mut all = AllTerms::default();
    for found in scan(read, &keys::all::<TokenTerms>()) {
        let (hash, TokenTerms { is_reusable, home }) = found?;
        all.tokens.insert(hash, Terms { is_reusable, volumes: path_of(read, home)? });
    }
    for found in scan(read, &keys::all::<VolumeHome>()) {
        let (name, home) = found?;
        all.volumes.extend(path_of(read, home.directory)?.map(|path| (name, path)));
    }
    Ok(all)
}
