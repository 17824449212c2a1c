//! Admits new members to the cluster, and renews the certificates of existing ones.
//!
//! Every monitor can issue certificates. The authority's key is stored encrypted in the replicated
//! state, and each monitor has the decryption key in a file (`service::issuer`). Commands in the
//! log decide what a token allows and which keys the members have (`namespace::trust`). This module
//! checks the caller and signs the certificates.
//!
//! At start-up a monitor renews its own certificate before it makes any connection. So monitors
//! that were off for months can reconnect to each other, and then issue new certificates to all
//! other members.

use std::sync::Arc;

use super::readmission::role_of;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::records::Token;
use crate::namespace::trust::{Fact, MemberKey, TrustAction, TrustOutcome, certificates};
use crate::namespace::{containers, query};
use crate::service::leader::Leadership;
use okapifs_protocol::crypto::{self, Authority, AuthorityError, Identity, Role};
use okapifs_protocol::types::{ClientPolicy, IdRange, Ino, TokenGrant, TokenHash, TokenRole};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::claims;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::quotas;
use okapifs_protocol::wire::registry::machine_of_agent;
use okapifs_protocol::wire::trust::{
    self, ClientEntry, Enroll, Enrolled, Enrolling, FOREVER_S, Join, Joined, MemberKind, NEVER_S,
    Terms, TokenEntry,
};

/// The maximum number of certificates that one join may ask for.
const REQUESTS_MAX: usize = 4;
/// The maximum lifetime of a token.
const LIFETIME_MAX_S: u64 = 30 * 24 * 60 * 60;

impl Leadership {
    /// Answers a caller without a valid certificate. `guest` is the identity in its expired
    /// certificate, if it has one.
    pub(crate) async fn answer_guest(
        &self,
        guest: Option<&Identity>,
        request: Request,
    ) -> Result<Response, Refusal> {
        match (guest, request) {
            (None, Request::Join(join)) => self.join(join).await,
            (None, Request::Readmit(readmit)) => self.readmit(readmit).await,
            (Some(member), Request::RenewCertificate { request }) => {
                self.renew_certificate(member, &request).await
            }
            (Some(_), _) => Err(Refusal::Expired),
            (None, _) => Err(Refusal::Forbidden),
        }
    }

    /// Redeems a token.
    async fn join(&self, join: Join) -> Result<Response, Refusal> {
        if join.requests.len() > REQUESTS_MAX {
            return Err(Refusal::Malformed("too many requests".to_owned()));
        }
        let requests: Result<Vec<_>, _> =
            join.requests.iter().map(|der| crypto::Request::from_der(der)).collect();
        let requests = requests.map_err(malformed)?;
        // A monitor that cannot sign must not use up the token.
        let authority = self.authority()?;
        let hash = TokenHash::of_secret(&join.secret);
        self.refuse_token_from_the_future(hash)?;
        let action = TrustAction::Redeem {
            hash,
            name: Identity::name_like(&join.name),
            keys: requests.iter().map(crypto::Request::key_hash).collect(),
        };
        let (role, name, monitor) = match self.submit_trust(None, action).await? {
            TrustOutcome::Redeemed { role, name, monitor } => (role, name, monitor),
            TrustOutcome::Refused(refusal) => return Err(refusal.into()),
            other => return Err(unexpected(&other)),
        };
        let now = self.clock.now();
        let mut issued = Vec::new();
        let granted = |(role, _): &(Role, String)| *role != Role::Monitor || monitor;
        let granted = certificates(role, &name).into_iter().filter(granted);
        for ((role, name), request) in granted.zip(&requests) {
            issued.push(authority.sign(request, role, &name, now).map_err(malformed)?);
        }
        let text = match (role, monitor) {
            (TokenRole::Client, _) => "it joined the cluster as a client",
            (TokenRole::Node, false) => "it joined the cluster as a node",
            (TokenRole::Node, true) => "it joined the cluster as a node with a monitor",
        };
        self.record(EventKind::ClientJoined, &name, text).await?;
        Ok(Response::Joined(Joined {
            cluster: self.member.cluster,
            name,
            authority: authority.cert_pem().to_owned(),
            certificates: issued,
            monitors: self.monitors()?,
        }))
    }

    /// Refuses a token that would outlive the longest lifetime. Either it was made while the clock
    /// was ahead, or the clock is behind now and would revive tokens that have expired.
    pub(super) fn refuse_token_from_the_future(&self, hash: TokenHash) -> Result<(), Refusal> {
        let ages = self.ages();
        let tokens = query::tokens(&*self.store)?;
        let Some((_, token)) = tokens.iter().find(|(known, _)| *known == hash) else {
            return Ok(());
        };
        if token.expires.seconds != NEVER_S
            && ages.is_future(token.expires.seconds.saturating_sub_unsigned(LIFETIME_MAX_S))
        {
            return Err(Refusal::Malformed(format!(
                "this token was created on a clock far ahead of the monitors' clock, which says {}: check their clock, then create another with `okapifs token new`",
                ages.now
            )));
        }
        Ok(())
    }

    /// Enrolls a new monitor or server on a node that is already a member.
    pub(crate) async fn enroll(&self, by: &Identity, enroll: Enroll) -> Result<Response, Refusal> {
        let Enroll { what, name, request } = enroll;
        match (what, by.role) {
            (Enrolling::Monitor { replaces }, Role::Agent) => {
                self.check_ordered(&by.name, replaces)?;
            }
            _ => self.check_administrator(by)?,
        }
        check_name(&name)?;
        self.certify(by, what, name, &request).await
    }

    /// Creates a member and signs its certificate. If the name is taken, uses the next free one.
    pub(crate) async fn certify(
        &self,
        by: &Identity,
        what: Enrolling,
        name: String,
        request: &[u8],
    ) -> Result<Response, Refusal> {
        let role = if what == Enrolling::Server { Role::Server } else { Role::Monitor };
        let request = crypto::Request::from_der(request).map_err(malformed)?;
        let authority = self.authority()?;
        let action = TrustAction::Enroll { what, name, key: request.key_hash() };
        let name = match self.submit_trust(None, Self::on_behalf_of(by, action)).await? {
            TrustOutcome::Enrolled { name } => name,
            TrustOutcome::Unknown => return Err(not_wanted()),
            other => return Err(unexpected(&other)),
        };
        let signed = authority.sign(&request, role, &name, self.clock.now());
        log::info!("{name} may become a {role}, as {by} asked");
        Ok(Response::Enrolled(Enrolled {
            name,
            authority: authority.cert_pem().to_owned(),
            certificate: signed.map_err(malformed)?,
            monitors: self.monitors()?,
        }))
    }

    /// Wraps an action so that its new member or token is recorded for the caller's machine.
    fn on_behalf_of(by: &Identity, action: TrustAction) -> TrustAction {
        let machine = if by.role == Role::Agent { machine_of_agent(&by.name) } else { &by.name };
        TrustAction::By { machine: machine.to_owned(), action: Box::new(action) }
    }

    /// Records a fact about a machine.
    pub(crate) async fn note_fact(&self, machine: &str, fact: Fact) -> Result<(), Refusal> {
        let note = TrustAction::Note { machine: machine.to_owned(), fact };
        self.submit_trust(None, note).await.map(drop)
    }

    /// A new certificate for a member whose current one was verified, expired or not.
    pub(crate) async fn renew_certificate(
        &self,
        member: &Identity,
        request: &[u8],
    ) -> Result<Response, Refusal> {
        let request = crypto::Request::from_der(request).map_err(malformed)?;
        let Identity { role, name, .. } = member;
        let key = MemberKey { role: *role, name: name.clone(), key: request.key_hash() };
        match self.submit_trust(None, TrustAction::Renew(key)).await? {
            TrustOutcome::Done => {}
            other => return Err(unexpected(&other)),
        }
        let signed = self.authority()?.sign(&request, *role, name, self.clock.now());
        log::info!("the certificate of {member} was renewed");
        signed.map(Response::Certificate).map_err(malformed)
    }

    /// Refuses a revoked member. The frequent requests within a session are not checked, because
    /// revoking a client closes its sessions.
    pub(crate) fn check_not_revoked(
        &self,
        member: &Identity,
        request: &Request,
    ) -> Result<(), Refusal> {
        let begins = matches!(
            request,
            Request::OpenSession { .. }
                | Request::OpenHolding { .. }
                | Request::Attach(_)
                | Request::Reattach { .. }
                | Request::Register(_)
                | Request::Heartbeat(_)
                | Request::RegisterFast(_)
                | Request::FastHeartbeat { .. }
                | Request::Backup(_)
                | Request::Admin(_)
                | Request::AdminOnce { .. }
                | Request::Enroll(_)
                | Request::EnrollLent { .. }
                | Request::AgentHeartbeat(_)
                | Request::AgentReport(_)
                | Request::Agents
                | Request::MoveServer { .. }
                | Request::DescribeDrive { .. }
        );
        let known = || query::member(&*self.store, member.role, &member.name);
        if begins && known()?.is_some_and(|member| member.revoked) {
            return Err(Refusal::Revoked);
        }
        Ok(())
    }

    /// Refuses a client that may not change the cluster.
    pub(crate) fn check_administrator(&self, client: &Identity) -> Result<(), Refusal> {
        let policy = self.policy_of(&client.name)?;
        policy.admin.then_some(()).ok_or(Refusal::Forbidden)
    }

    /// Refuses commands from a client that is not an administrator. If such a client is restricted
    /// to a subtree, also refuses its queries about files and stripes, because their answers are
    /// not limited to the subtree.
    pub(crate) fn check_may_ask(
        &self,
        client: &Identity,
        request: &admin::Request,
    ) -> Result<(), Refusal> {
        let policy = self.policy_of(&client.name)?;
        let may = match request {
            admin::Request::RemoveMonitor { .. }
            | admin::Request::ReplaceMonitor { .. }
            | admin::Request::SetServer { .. }
            | admin::Request::RemoveServer { .. }
            | admin::Request::AllowDeleting { .. }
            | admin::Request::CreateVolume { .. }
            | admin::Request::SetVolume { .. }
            | admin::Request::Quotas(quotas::Request::Set { .. })
            | admin::Request::CreateSnapshot { .. }
            | admin::Request::CreateNestedSnapshot { .. }
            | admin::Request::DeleteSnapshot { .. }
            | admin::Request::SetHistory { .. }
            | admin::Request::Protect { .. }
            | admin::Request::MasterKey
            | admin::Request::KeyIsSaved(_)
            | admin::Request::CreateEncrypted { .. }
            | admin::Request::Encrypt { .. }
            | admin::Request::NewKey { .. }
            | admin::Request::Activity(_)
            | admin::Request::Trust(_) => policy.admin,
            admin::Request::Status { .. }
            | admin::Request::Overview { .. }
            | admin::Request::Placement => true,
            // These requests check the policy themselves.
            admin::Request::Mirror(_)
            | admin::Request::Containers(_)
            | admin::Request::Quotas(_) => true,
            admin::Request::Claims(request) if *request != claims::Request::Names => true,
            _ => policy.admin || policy.subtree.is_empty(),
        };
        may.then_some(()).ok_or(Refusal::Forbidden)
    }

    /// Handles an administrator's request about tokens and clients.
    pub(crate) async fn administer_trust(
        &self,
        by: &Identity,
        id: Option<u128>,
        request: trust::Request,
    ) -> Result<trust::Response, Refusal> {
        let action = match request {
            trust::Request::Tokens => return self.tokens(),
            trust::Request::Clients => return self.clients(),
            trust::Request::AddToken { hash, lifetime_s, grant } => {
                check_grant(&grant)?;
                let lifetime_s = lifetime_s.min(LIFETIME_MAX_S);
                TrustAction::AddToken { hash, lifetime_s, grant }
            }
            trust::Request::AddTokenWith { hash, mut lifetime_s, grant, terms } => {
                let Terms { is_reusable, volumes } = terms;
                check_grant(&grant)?;
                if is_reusable && (grant.role != TokenRole::Client || grant.policy.admin) {
                    return Err(Refusal::Malformed(
                        "a reusable token is only for ordinary clients: pass --role client, and omit --admin".to_owned(),
                    ));
                }
                if !is_reusable || lifetime_s != FOREVER_S {
                    lifetime_s = lifetime_s.min(LIFETIME_MAX_S);
                }
                let home = self.volume_home(volumes)?;
                TrustAction::AddTokenWith { hash, lifetime_s, grant, is_reusable, home }
            }
            trust::Request::Terms => {
                return Ok(trust::Response::Terms(query::terms(&*self.store)?));
            }
            trust::Request::SetVolumes { name, path } => {
                let action = TrustAction::SetVolumes {
                    name: name.clone(),
                    directory: self.volume_home(path)?,
                };
                return self.set_client(id, &name, action).await;
            }
            trust::Request::ResolveSubtree { name } => {
                let action = TrustAction::ResolveSubtree { name: name.clone() };
                return self.set_client(id, &name, action).await;
            }
            trust::Request::RevokeToken(hash) => TrustAction::RevokeToken(hash),
            trust::Request::SetClient { name, policy } => {
                check_policy(&policy)?;
                if !policy.admin {
                    self.refuse_the_only_administrator(&name)?;
                }
                let stopped = match policy.read_only {
                    true => Some(self.stop_writers(&name).await?),
                    false => None,
                };
                if stopped.as_ref().is_some_and(|stopped| !stopped.have_saved) {
                    log::warn!(
                        "{name} becomes read-only before it has saved its changes: its mounts park their unsaved data, and their logs say where"
                    );
                }
                let action = TrustAction::SetClient { name: name.clone(), policy };
                return self.set_client(id, &name, action).await;
            }
            trust::Request::RevokeClient { name }
            | trust::Request::Revoke { kind: MemberKind::Client, name } => {
                self.refuse_the_only_administrator(&name)?;
                return self.revoke_client(id, name).await;
            }
            trust::Request::RetireClient { name } => {
                self.refuse_the_only_administrator(&name)?;
                let stopped = self.stop_writers(&name).await?;
                if !stopped.have_saved {
                    return Err(Refusal::Malformed(format!(
                        "a mount of {name} has not saved its changes, so its client stays: unmount it (okapifs umount), then run this command again. `okapifs client revoke id:{name}` gives those changes up"
                    )));
                }
                return self.revoke_client(id, name).await;
            }
            trust::Request::Revoke { kind, name } => {
                let action = TrustAction::Revoke { role: role_of(kind), name: name.clone() };
                self.submit_trust(id, action).await?;
                if kind == MemberKind::Server {
                    self.give_up_revoked(&name).await?;
                }
                return self.wait_for_backups().await.map(|()| trust::Response::Done);
            }
        };
        match self.submit_trust(id, Self::on_behalf_of(by, action)).await? {
            TrustOutcome::Done => Ok(trust::Response::Done),
            TrustOutcome::Token { expires } => Ok(trust::Response::TokenAdded { expires }),
            TrustOutcome::Unknown => Err(Refusal::Malformed("there is no such token".to_owned())),
            other => Err(unexpected(&other)),
        }
    }

    fn volume_home(&self, path: Option<String>) -> Result<Option<Ino>, Refusal> {
        let Some(path) = path else { return Ok(None) };
        containers::directory_at(&*self.store, &path)?.map(Some).ok_or_else(|| {
            Refusal::Malformed(format!(
                "the filesystem has no directory {path}: create it with `mkdir -m 700 MOUNT{path}`"
            ))
        })
    }

    fn tokens(&self) -> Result<trust::Response, Refusal> {
        let tokens = query::tokens(&*self.store)?;
        let entry = |(hash, token): (TokenHash, _)| {
            let Token { grant, expires, used, .. } = token;
            TokenEntry { hash, grant, expires, used }
        };
        Ok(trust::Response::Tokens(tokens.into_iter().map(entry).collect()))
    }

    fn clients(&self) -> Result<trust::Response, Refusal> {
        let clients = query::clients(&*self.store)?;
        let entry = |(name, policy, revoked)| ClientEntry { name, policy, revoked };
        Ok(trust::Response::Clients(clients.into_iter().map(entry).collect()))
    }

    /// Refuses to demote or revoke the last administrator, because no client could undo that.
    fn refuse_the_only_administrator(&self, name: &str) -> Result<(), Refusal> {
        let mut clients = query::clients(&*self.store)?;
        clients.retain(|(_, policy, revoked)| policy.admin && !revoked);
        match clients.as_slice() {
            [(only, ..)] if only == name => Err(Refusal::Malformed(format!(
                "{name} is the only client that may administer the cluster: make another client an administrator first (okapifs client set NAME --admin)"
            ))),
            _ => Ok(()),
        }
    }

    async fn set_client(
        &self,
        id: Option<u128>,
        name: &str,
        action: TrustAction,
    ) -> Result<trust::Response, Refusal> {
        match self.submit_trust(id, action).await? {
            TrustOutcome::Done => {}
            TrustOutcome::Unknown => return Err(no_client(name)),
            other => return Err(unexpected(&other)),
        }
        self.restrict_sessions_of(name)?;
        self.wait_for_backups().await?;
        Ok(trust::Response::Done)
    }

    /// A client that is revoked loses its sessions with everything that it has not committed.
    async fn revoke_client(
        &self,
        id: Option<u128>,
        name: String,
    ) -> Result<trust::Response, Refusal> {
        let known = query::member(&*self.store, Role::Client, &name)?;
        if known.is_none() {
            return Err(no_client(&name));
        }
        let action = TrustAction::Revoke { role: Role::Client, name: name.clone() };
        self.submit_trust(id, action).await?;
        for (session, _) in self.sessions_of_client(&name)? {
            log::warn!("session {session} is closed: client {name} was revoked");
            self.close_session(session, true).await?;
        }
        self.record(EventKind::ClientRevoked, &name, "its certificate was revoked").await?;
        self.wait_for_backups().await?;
        Ok(trust::Response::Done)
    }

    /// Writes an event before the caller is answered, so that no member comes or goes unrecorded.
    pub(crate) async fn record(
        &self,
        kind: EventKind,
        name: &str,
        text: &str,
    ) -> Result<(), Refusal> {
        log::info!("{name}: {text}");
        let (subject, text) = (name.to_owned(), text.to_owned());
        self.submit(Action::AddEvent { kind, subject, text }).await.map(drop)
    }

    async fn submit_trust(
        &self,
        id: Option<u128>,
        action: TrustAction,
    ) -> Result<TrustOutcome, Refusal> {
        match self.submit(Action::Trust(action).once(id)).await? {
            Outcome::Trust(TrustOutcome::Revoked) => Err(Refusal::Revoked),
            Outcome::Trust(outcome) => Ok(outcome),
            other => Err(Refusal::Malformed(format!(
                "unexpected response to a membership command: {other:?}"
            ))),
        }
    }

    pub(super) fn authority(&self) -> Result<Arc<Authority>, Refusal> {
        self.member.issuer.authority(&*self.store).map_err(|error| {
            log::error!("this monitor cannot issue certificates: {error}");
            Refusal::Malformed(format!(
                "monitor {} cannot issue certificates: {error}",
                self.member.id
            ))
        })
    }
}

fn check_grant(grant: &TokenGrant) -> Result<(), Refusal> {
    grant.name.as_deref().map_or(Ok(()), check_name)?;
    check_policy(&grant.policy)
}

fn check_name(name: &str) -> Result<(), Refusal> {
    if Identity::name_like(name) == name {
        return Ok(());
    }
    Err(Refusal::Malformed(format!(
        "{name:?} is not a valid member name: use up to 48 letters, digits, - and _"
    )))
}

fn check_policy(policy: &ClientPolicy) -> Result<(), Refusal> {
    const RANGES_MAX: usize = 64;
    let ranges = &policy.id_map;
    let overlap =
        |(at, range): (usize, &IdRange)| ranges[..at].iter().any(|other| range.overlaps(*other));
    let is_ambiguous = ranges.iter().enumerate().any(overlap);
    if ranges.len() > RANGES_MAX || is_ambiguous || ranges.iter().any(|range| !range.is_valid()) {
        return Err(Refusal::Malformed(
            "the ranges in --uid-map overlap, or one is empty".to_owned(),
        ));
    }
    Ok(())
}

fn no_client(name: &str) -> Refusal {
    Refusal::Malformed(format!("there is no client {name}; `okapifs client list` shows all"))
}

fn not_wanted() -> Refusal {
    Refusal::Malformed("no monitor is waiting to be replaced by this one".to_owned())
}

pub(super) fn malformed(error: AuthorityError) -> Refusal {
    Refusal::Malformed(error.to_string())
}

fn unexpected(outcome: &TrustOutcome) -> Refusal {
    Refusal::Malformed(format!("unexpected outcome of a membership command: {outcome:?}"))
}
