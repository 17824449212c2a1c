//! The handler for the monitor's port. It serves other monitors from the start, and all other
//! callers as soon as this monitor has a state.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::group::peers::Peers;
use super::monitor::Monitor;
use crate::namespace::query;
use crate::store::StoreError;
use okapifs_protocol::crypto::{Certified, Identity, Role};
use okapifs_protocol::types::Levels;
use okapifs_protocol::wire::metadata::{self, Refusal};
use okapifs_protocol::wire::peers::{Request, Response};
use okapifs_protocol::wire::{decode, encode, recovery};
use okapifs_runtime::net::rpc::{Answer, Caller, Guest, Service};

const STRANGER: &str = "this member joined after the state that `okapifs recover` has restored, so the cluster does not know it: move its directory away, and join again with a token from `okapifs token new`";

pub(crate) struct Dispatcher {
    peers: Arc<Peers>,
    /// The handler for callers other than peers. `None` until this monitor has a state.
    others: OnceLock<Arc<Monitor>>,
    /// Callers that connected before `others` was set and are still connected. The lock is held
    /// while setting `others`, so that no caller is missed.
    early: Mutex<HashMap<u64, Arc<Caller>>>,
}

impl Dispatcher {
    /// Creates a dispatcher that serves only peers.
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { peers, others: OnceLock::new(), early: Mutex::default() }
    }

    /// Starts serving all callers, including those that are already connected.
    pub(crate) fn open(&self, others: Arc<Monitor>) {
        let mut early = self.early.lock();
        early.drain().for_each(|(_, caller)| others.opened(&caller));
        // This runs only once in a process.
        drop(self.others.set(others));
    }

    /// Answers a question about recoveries, which even a stranger may ask. Returns `None` for any
    /// other call.
    fn answer_recovery(&self, caller: &Caller, header: &[u8]) -> Option<Vec<u8>> {
        let answer =
            |request: recovery::Request| self.peers.answer_recovery(&caller.identity, request);
        let sample = recovery::Request::Compare(None);
        // Comparing the variant's number saves decoding every other call twice.
        let is_like = |sample: Vec<u8>| header.starts_with(&sample[..size_of::<u32>()]);
        if caller.identity.role == Role::Monitor {
            is_like(encode(&Request::Recovery(sample))).then_some(())?;
            let Ok(Request::Recovery(request)) = decode(header) else { return None };
            return Some(encode(&Response::Recovery(Box::new(answer(request)))));
        }
        is_like(encode(&metadata::Request::Recovery(sample))).then_some(())?;
        let Ok(metadata::Request::Recovery(request)) = decode(header) else { return None };
        Some(encode(&metadata::Response::Recovery(answer(request))))
    }

    /// Returns whether the cluster knows the certificate's holder, or `None` if this monitor cannot
    /// tell, for example because it has no state yet.
    fn knows(
        &self,
        holder: &Identity,
        certified: Option<Certified>,
    ) -> Result<Option<bool>, StoreError> {
        let store = &*self.peers.store;
        let certified = query::cluster(store)?.and(certified);
        certified.map(|certified| query::knows(store, holder, certified)).transpose()
    }

    /// Returns the refusal for a member that a recovery has forgotten.
    fn refuse_stranger(&self, caller: &Caller) -> Option<Vec<u8>> {
        if caller.is_vetted.load(Ordering::Relaxed) {
            return None;
        }
        let is_monitor = caller.identity.role == Role::Monitor;
        match self.knows(&caller.identity, caller.certified) {
            Ok(Some(false)) if is_monitor => Some(encode(&Response::Refused(STRANGER.to_owned()))),
            Ok(Some(false)) => Some(refused(Refusal::Malformed(STRANGER.to_owned())).header),
            Ok(known) => {
                caller.is_vetted.store(known.is_some(), Ordering::Relaxed);
                None
            }
            Err(error) if is_monitor => Some(encode(&Response::Unable(error.to_string()))),
            Err(error) => Some(refused(error.into()).header),
        }
    }
}

impl Service for Dispatcher {
    async fn call(
        self: Arc<Self>,
        caller: Arc<Caller>,
        header: Vec<u8>,
        payload: bytes::Bytes,
    ) -> Answer {
        if let Some(header) =
            self.answer_recovery(&caller, &header).or_else(|| self.refuse_stranger(&caller))
        {
            return Answer { header, payload: Vec::new() };
        }
        let others = self.others.get();
        if caller.identity.role == Role::Monitor {
            let response = match (decode::<Request>(&header), others) {
                (
                    Ok(
                        Request::Forward(_)
                        | Request::ForwardClosed { .. }
                        | Request::ForwardGuest { .. },
                    ),
                    Some(others),
                ) if self.peers.links.gone(&caller.identity.name).is_none() => {
                    return Arc::clone(others).call(caller, header, payload).await;
                }
                (Ok(Request::ConnectedServers), Some(others)) => {
                    Response::ConnectedServers(others.connections.servers())
                }
                (Ok(request), _) => self.peers.answer(&caller.identity.name, request).await,
                (Err(error), _) => Response::Unable(error.to_string()),
            };
            return Answer { header: encode(&response), payload: Vec::new() };
        }
        match others {
            Some(others) => Arc::clone(others).call(caller, header, payload).await,
            // This monitor is still starting, and the caller asks again.
            None => refused(Refusal::NoLeader),
        }
    }

    async fn guest_call(self: Arc<Self>, guest: Arc<Guest>, header: Vec<u8>) -> Option<Answer> {
        let Some(others) = self.others.get() else { return Some(refused(Refusal::NoLeader)) };
        match guest.identity.as_ref().map(|holder| self.knows(holder, guest.certified)) {
            Some(Ok(Some(false))) => Some(refused(Refusal::Malformed(STRANGER.to_owned()))),
            Some(Err(error)) => Some(refused(error.into())),
            Some(Ok(_)) | None => Arc::clone(others).guest_call(guest, header).await,
        }
    }

    /// Accepts only the cluster's level, because a call may be forwarded to any monitor. Between
    /// themselves, monitors may use a newer level, but never an older one. Without a state the
    /// level is unknown, and all supported levels are accepted. A caller that gets the wrong level
    /// this way is later made to reconnect (`connections`).
    fn levels(&self, role: Option<Role>) -> Levels {
        match (query::cluster(&*self.peers.store), self.peers.level()) {
            (Ok(Some(_)), Ok(level)) if role == Some(Role::Monitor) => {
                Levels { oldest: level, ..Levels::OURS }
            }
            (Ok(Some(_)), Ok(level)) => Levels::only(level),
            _ => Levels::OURS,
        }
    }

    fn opened(&self, caller: &Arc<Caller>) {
        let mut early = self.early.lock();
        match self.others.get() {
            Some(others) => others.opened(caller),
            None => drop(early.insert(caller.id, Arc::clone(caller))),
        }
    }

    fn closed(&self, caller: &Caller) {
        let mut early = self.early.lock();
        match self.others.get() {
            Some(others) => others.closed(caller),
            None => drop(early.remove(&caller.id)),
        }
    }
}

fn refused(refusal: Refusal) -> Answer {
    Answer { header: encode(&metadata::Response::Refused(refusal)), payload: Vec::new() }
}
