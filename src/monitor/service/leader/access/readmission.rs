//! Gives a new certificate to a member that returns with its old key.
//!
//! A token or a node's certificate shows that the member is wanted, and the key shows that it is
//! the member which the state knows. The member keeps its name, its permissions and its shards.

use super::trust::malformed;
use crate::namespace::query;
use crate::namespace::trust::Fact;
use crate::service::leader::Leadership;
use okapifs_protocol::crypto::{self, Identity, Role};
use okapifs_protocol::types::{ServerState, TokenHash, TokenRole};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::lending;
use okapifs_protocol::wire::metadata::{Refusal, Response};
use okapifs_protocol::wire::registry::agent_of_machine;
use okapifs_protocol::wire::trust::{Enrolled, MemberKind, Readmit, TokenRefusal};

pub(super) fn role_of(kind: MemberKind) -> Role {
    match kind {
        MemberKind::Agent => Role::Agent,
        MemberKind::Server => Role::Server,
        MemberKind::Client => Role::Client,
    }
}

impl Leadership {
    pub(super) async fn readmit(&self, readmit: Readmit) -> Result<Response, Refusal> {
        let Readmit { secret, cluster, kind, name, request } = readmit;
        self.confirm_leadership().await?;
        let hash = TokenHash::of_secret(&secret);
        self.check_token(hash, kind == MemberKind::Client || name.starts_with(lending::PREFIX))?;
        if cluster != self.member.cluster {
            return Err(Refusal::NotOwner);
        }
        let readmitted = self.certify_again(kind, name.clone(), &request).await?;
        if kind == MemberKind::Client {
            self.note_fact(&name, Fact::Token(hash)).await?;
        }
        Ok(readmitted)
    }

    /// Gives a stopped server to the caller's machine.
    pub(crate) async fn move_server(
        &self,
        by: &Identity,
        name: String,
        request: &[u8],
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        if query::member(&*self.store, Role::Agent, agent_of_machine(&by.name))?.is_none() {
            self.check_administrator(by)?;
        }
        let readmitted = self.certify_again(MemberKind::Server, name.clone(), request).await?;
        self.note_fact(&by.name, Fact::Member(name)).await?;
        Ok(readmitted)
    }

    async fn certify_again(
        &self,
        kind: MemberKind,
        name: String,
        request: &[u8],
    ) -> Result<Response, Refusal> {
        let (role, request) =
            (role_of(kind), crypto::Request::from_der(request).map_err(malformed)?);
        match query::member(&*self.store, role, &name)? {
            Some(member) if member.revoked => return Err(Refusal::Revoked),
            Some(member) if member.key == Some(request.key_hash()) => {}
            _ => {
                return Err(Refusal::Malformed(format!(
                    "the cluster knows no {role} {name} with that key: move its directory away, and join again"
                )));
            }
        }
        if kind == MemberKind::Server && self.is_running(&name) {
            return Err(Refusal::Malformed(format!(
                "{name} is running, and a server must not run twice: stop it, then run this command again"
            )));
        }
        let authority = self.authority()?;
        let certificate =
            authority.sign(&request, role, &name, self.clock.now()).map_err(malformed)?;
        self.record(EventKind::ClientJoined, &name, &format!("this {role} has joined again"))
            .await?;
        let (authority, monitors) = (authority.cert_pem().to_owned(), self.monitors()?);
        let notice = query::recovery(&*self.store)?.map(|recovery| recovery.signed);
        Ok(Response::Readmitted(Enrolled { name, authority, certificate, monitors }, notice))
    }

    /// Checks that a token is valid. `is_of_client` is true if the returning member may belong to a
    /// machine that only mounts, so that a client token is enough.
    fn check_token(&self, hash: TokenHash, is_of_client: bool) -> Result<(), Refusal> {
        self.refuse_token_from_the_future(hash)?;
        let mut tokens = query::tokens(&*self.store)?.into_iter();
        let (_, token) = tokens.find(|(known, _)| *known == hash).ok_or(TokenRefusal::Unknown)?;
        let refusal = match token.used {
            Some(used) => TokenRefusal::Used(used),
            None if self.clock.now() > token.expires => TokenRefusal::Expired(token.expires),
            None if token.grant.role == TokenRole::Client && !is_of_client => {
                TokenRefusal::OtherRole
            }
            None => return Ok(()),
        };
        Err(refusal.into())
    }

    fn is_running(&self, name: &str) -> bool {
        self.server_named(name).is_ok_and(|id| {
            let servers = &self.state.lock().servers;
            servers.is_heard(id) && servers.state(id) == ServerState::Up
        })
    }
}
