//! Routes requests on the leader: decodes each one, checks the caller, dispatches it and encodes
//! the reply.

use std::future::Future;
use std::sync::Arc;

use super::Leadership;
use super::clients::glimpse::Glimpsed;
use crate::namespace::query;
use crate::service::origin::Origin;
use okapifs_protocol::crypto::{Identity, Role};
use okapifs_protocol::wire::metadata::{MUTATIONS_MAX, Refusal, Request, Response};
use okapifs_protocol::wire::{decode, encode, try_encode};

impl Leadership {
    /// Answers an encoded call with an encoded reply. Refuses the call as soon as the leadership
    /// ends.
    pub(crate) async fn serve(self: &Arc<Self>, caller: &Origin, call: &[u8]) -> Vec<u8> {
        let answering = async {
            let request = understood(call)?;
            let shows_changes = shows_changes(&request);
            let response = self.answer(caller, request).await?;
            Ok(match shows_changes && self.has_second_place()? {
                true => Response::Uncopied(Box::new(response)),
                false => response,
            })
        };
        encoded(self.while_it_lasts(answering).await)
    }

    /// Like [`Self::serve`], for a caller without a valid certificate. `guest` is the identity in
    /// its expired certificate, if it has one.
    pub(crate) async fn serve_guest(&self, guest: Option<&Identity>, call: &[u8]) -> Vec<u8> {
        let answering = async { self.answer_guest(guest, understood(call)?).await };
        let answer = self.while_it_lasts(answering).await;
        if let Err(refusal) = &answer {
            log::warn!("a guest ({guest:?}) was refused: {refusal}");
        }
        encoded(answer)
    }

    async fn while_it_lasts<T>(
        &self,
        answering: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        tokio::select! {
            biased;
            answer = answering => answer,
            () = self.ended() => Err(Refusal::NoLeader),
        }
    }

    async fn answer(
        self: &Arc<Self>,
        caller: &Origin,
        request: Request,
    ) -> Result<Response, Refusal> {
        authorize(caller.identity().role, &request)?;
        self.check_not_revoked(caller.identity(), &request)?;
        if matches!(request, Request::Mutate { .. } | Request::Chain { .. }) {
            self.wait_for_followers().await?;
        }
        match request {
            Request::OpenSession { client, nonce } => {
                self.open_session(caller, client, nonce, None).await
            }
            Request::OpenHolding { client, nonce, hold } => {
                self.open_session(caller, client, nonce, Some(hold)).await
            }
            Request::Attach(attach) => self.attach(caller, attach, None).await,
            Request::Reattach { attach, detached } => {
                self.attach(caller, attach, Some(detached)).await
            }
            Request::CloseSession(session) => self.close_own_session(caller, session).await,
            Request::TakeOver(take_over) => self.take_over(caller, take_over).await,
            Request::Succeed { session, earlier } => self.succeed(caller, session, earlier).await,
            Request::MountTroubles { session, troubles } => {
                self.note_troubles(caller, session, troubles).await
            }
            Request::Renew(renew) => self.renew(caller, &renew).await.map(Response::Renewed),
            Request::TimedRenew { renew, skew_s, writers } => {
                let renewed = self.renew(caller, &renew).await?;
                self.state.lock().sessions.note_skew(renew.session, skew_s);
                let remainders = self.remainders(renew.session, &writers)?;
                Ok(Response::TimedRenewed(renewed, self.clock.now(), remainders))
            }
            Request::Mutate { session, mutations } => {
                self.check_attached(caller, session).await?;
                check_batch(mutations.len())?;
                while_connected(caller, self.mutate(session, mutations, None)).await
            }
            Request::RenameAfter { session, mutations, piece } => {
                self.check_attached(caller, session).await?;
                check_batch(mutations.len())?;
                while_connected(caller, self.mutate(session, mutations, Some(piece))).await
            }
            Request::Chain { session, mutations } => {
                self.check_attached(caller, session).await?;
                while_connected(caller, self.chain(session, mutations.into())).await
            }
            Request::OldReplies { session, evicted, operations } => {
                self.check_attached(caller, session).await?;
                check_batch(operations.len())?;
                self.old_replies(session, evicted, &operations).await
            }
            Request::Query { session, queries } => {
                self.check_attached(caller, session).await?;
                check_batch(queries.len())?;
                let glimpsed = Glimpsed::default();
                while_connected(caller, self.ask_all(session, &queries, &glimpsed)).await
            }
            Request::Glimpse { session, queries } => {
                self.check_attached(caller, session).await?;
                check_batch(queries.len())?;
                while_connected(caller, self.glimpse_all(session, &queries)).await
            }
            Request::Glimpsed { session, glimpse, files } => {
                self.check_attached(caller, session).await?;
                self.take_growth(session, glimpse, files);
                Ok(Response::Done)
            }
            Request::Unpin { session, pins } => {
                self.check_attached(caller, session).await?;
                self.unpin(session, pins).await
            }
            Request::GiveBack(back) => {
                self.check_attached(caller, back.session).await?;
                self.given_back(back)
            }
            Request::AwaitLocks { session, waits } => {
                self.check_attached(caller, session).await?;
                self.await_locks(session, &waits).await
            }
            Request::ForgetLocks { session, tickets } => {
                self.check_attached(caller, session).await?;
                self.forget_locks(session, &tickets)
            }
            Request::LocksLookedAt { session, doubt } => {
                self.check_attached(caller, session).await?;
                self.locks_looked_at(session, doubt);
                Ok(Response::Done)
            }
            Request::LastLockers { .. } | Request::NodeHeartbeat(_) => {
                Err(Refusal::Malformed("no supported release sends this request".to_owned()))
            }
            Request::Report { session, report } => {
                self.take_report(caller, session, report).map(|()| Response::Done)
            }
            Request::SessionsOfNode { node } => self.sessions_of_node(caller, &node).await,
            Request::EvictDead { session, node } => self.evict_dead(caller, session, &node).await,
            Request::Compaction => self.find_compaction(caller).await,
            Request::Register(register) => self.register(caller, register, false).await,
            Request::RegisterFast(register) => self.register(caller, register, true).await,
            Request::Heartbeat(heartbeat) => self.heartbeat(caller, heartbeat, None).await,
            Request::FastHeartbeat { heartbeat, packs } => {
                self.heartbeat(caller, heartbeat, Some(packs)).await
            }
            Request::Inventory(inventory) => self.inventory(caller, inventory).await,
            Request::Backup(ask) => self.back_up(caller, ask).await,
            Request::AwaitCopy => self.await_copy().await.map(|()| Response::Done),
            Request::Admin(request) => {
                self.administer(caller, None, request).await.map(Response::Admin)
            }
            Request::AdminOnce { id, request } => {
                self.administer(caller, Some(id), request).await.map(Response::Admin)
            }
            // Every monitor answers pings itself, before they get here.
            Request::Ping => Ok(Response::Alive(self.group().room)),
            Request::RenewCertificate { request } => {
                self.renew_certificate(caller.identity(), &request).await
            }
            Request::Enroll(enroll) => self.enroll(caller.identity(), enroll).await,
            Request::AgentHeartbeat(heartbeat) => {
                self.agent_heartbeat(caller.identity(), heartbeat)
            }
            Request::AgentReport(report) => self.agent_report(caller.identity(), report).await,
            Request::Agents => self.agent_addresses().map(Response::Agents),
            Request::Servers => {
                let servers = query::servers(&*self.store)?.into_iter();
                Ok(Response::Servers(
                    servers.map(|(id, server)| (id, server.info.address)).collect(),
                ))
            }
            Request::MoveServer { name, request } => {
                self.move_server(caller.identity(), name, &request).await
            }
            Request::EnrollLent { request } => self.enroll_lent(caller.identity(), &request).await,
            Request::Lending(said) => self.lending(caller.identity(), said).await,
            Request::Describe { server, description } => {
                self.describe(caller, server, description).await
            }
            Request::DescribeDrive { server, epoch, drive } => {
                self.describe_drive(caller, server, epoch, drive).await
            }
            // A caller with a certificate is a member already. The dispatcher answers `Recovery`.
            Request::Join(_) | Request::Readmit(_) | Request::Recovery(_) => {
                Err(Refusal::Forbidden)
            }
        }
    }
}

fn understood(call: &[u8]) -> Result<Request, Refusal> {
    decode(call).map_err(|error| Refusal::Malformed(error.to_string()))
}

/// Returns true if a program's fsync may rely on the reply to this request. An attachment stands
/// for the replies that a mount's previous process got.
fn shows_changes(request: &Request) -> bool {
    matches!(
        request,
        Request::Mutate { .. }
            | Request::Chain { .. }
            | Request::RenameAfter { .. }
            | Request::Query { .. }
            | Request::Glimpse { .. }
            | Request::OldReplies { .. }
            | Request::Attach(_)
            | Request::Reattach { .. }
    )
}

fn encoded(answer: Result<Response, Refusal>) -> Vec<u8> {
    try_encode(&answer.unwrap_or_else(Response::Refused)).unwrap_or_else(|| {
        let why = "the response is too long: request less at a time".to_owned();
        encode(&Response::Refused(Refusal::Malformed(why)))
    })
}

/// Abandons a call when its caller disconnects, because it might wait a long time for a holder or a
/// fence. Commands already in the log are still applied, and a caller that reconnects retries.
async fn while_connected<T>(
    caller: &Origin,
    answer: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    tokio::select! {
        answer = answer => answer,
        () = caller.closed() => Err(Refusal::NoLeader),
    }
}

/// Refuses a request that the caller's role may not make.
fn authorize(role: Role, request: &Request) -> Result<(), Refusal> {
    let allowed = match request {
        Request::Register(_)
        | Request::Heartbeat(_)
        | Request::RegisterFast(_)
        | Request::FastHeartbeat { .. }
        | Request::Inventory(_)
        | Request::Lending(_)
        | Request::Describe { .. }
        | Request::DescribeDrive { .. }
        | Request::Servers
        | Request::Backup(_) => role == Role::Server,
        Request::Ping | Request::RenewCertificate { .. } => true,
        Request::AgentHeartbeat(_)
        | Request::NodeHeartbeat(_)
        | Request::AgentReport(_)
        | Request::Agents => role == Role::Agent,
        Request::Enroll(_) => matches!(role, Role::Agent | Role::Client),
        _ => role == Role::Client,
    };
    allowed.then_some(()).ok_or(Refusal::Forbidden)
}

fn check_batch(length: usize) -> Result<(), Refusal> {
    if length <= MUTATIONS_MAX {
        Ok(())
    } else {
        Err(Refusal::Malformed(format!(
            "{length} operations in one request, {MUTATIONS_MAX} are allowed"
        )))
    }
}
