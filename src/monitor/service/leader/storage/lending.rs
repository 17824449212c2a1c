//! Handles the enrollment, shutdown notices and removal of lent servers, none of which needs an
//! administrator.

use crate::namespace::command::Action;
use crate::namespace::query;
use crate::service::leader::Leadership;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::{ServerChanges, ServerDuty, StorageClass, VolumeId};
use okapifs_protocol::wire::lending::{self, Away, Lending};
use okapifs_protocol::wire::metadata::{Refusal, Response};
use okapifs_protocol::wire::trust::Enrolling;

impl Leadership {
    /// Enrolls a lent server for a client with full write access. Such a client gains no power by
    /// storing some of the data.
    pub(crate) async fn enroll_lent(
        &self,
        by: &Identity,
        request: &[u8],
    ) -> Result<Response, Refusal> {
        let policy = self.policy_of(&by.name)?;
        if policy.read_only || !policy.subtree.is_empty() {
            return Err(Refusal::Malformed(format!(
                "only a client with full write access may lend: okapifs client set {} --rw --subtree /",
                by.name
            )));
        }
        let name = format!("{}{}", lending::PREFIX, by.name);
        self.certify(by, Enrolling::Server, name, request).await
    }

    pub(crate) async fn lending(&self, by: &Identity, said: Lending) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let mut servers = query::servers(&*self.store)?.into_iter();
        let Some((server, record)) = servers.find(|(_, record)| record.name == by.name) else {
            // The server has never registered.
            return Ok(Response::Done);
        };
        if record.class != StorageClass::LENT {
            return Err(Refusal::Forbidden);
        }
        let assign = async |duty| {
            let changes = ServerChanges { duty: Some(duty), ..ServerChanges::default() };
            self.set_server(None, None, by.name.clone(), changes).await
        };
        match (said, record.duty == ServerDuty::Drain) {
            (Lending::Goodbye(epoch), _) => {
                self.submit(Action::ServerAway { server, epoch }).await?;
                // Read under the lock, so that a registration that has followed is not undone.
                let mut state = self.state.lock();
                if let Some(time) = query::goodbye(&*self.store, server)? {
                    state.servers.said_goodbye(server, epoch, time);
                }
            }
            (Lending::Stay, true) => assign(ServerDuty::Serve).await?,
            (Lending::Stay, false) => {}
            (Lending::End, is_draining) => {
                if !is_draining {
                    assign(ServerDuty::Drain).await?;
                }
                match self.shards_on([server].into()).await?[&server] {
                    0 => self.remove_server(None, record.name).await?,
                    left => return Ok(Response::ShardsLeft(left)),
                }
            }
        }
        Ok(Response::Done)
    }

    /// Refuses to change a volume's class to or from `lent`, so that no stripe has shards on both
    /// lent and ordinary servers.
    pub(crate) fn refuse_to_mix(
        &self,
        volume: VolumeId,
        class: Option<StorageClass>,
    ) -> Result<(), Refusal> {
        let is = self.state.lock().servers.placement().volume(volume).map(|entry| entry.class);
        let changes = is
            .zip(class)
            .is_some_and(|(is, new)| is != new && [is, new].contains(&StorageClass::LENT));
        // Without lent servers, `lent` is an ordinary class name from before lending existed.
        let servers = query::servers(&*self.store)?;
        if changes && servers.iter().any(|(_, server)| server.name.starts_with(lending::PREFIX)) {
            return Err(Refusal::Malformed(
                "the class lent can only be set when a volume is created, and cannot be changed: create another volume, and `mv` the files".to_owned(),
            ));
        }
        Ok(())
    }

    /// Returns the lent servers that are away, with the longest absence first.
    pub(crate) fn away(&self) -> Result<Vec<Away>, Refusal> {
        let servers = query::servers(&*self.store)?.into_iter();
        let (state, patience) = (self.state.lock(), self.seconds_away_max());
        let away = servers.filter_map(|(id, record)| {
            let since = state.servers.away_since(id)?.seconds;
            Some(Away { name: record.name, since, until: patience.map(|more| since + more) })
        });
        let mut away: Vec<Away> = away.collect();
        away.sort_by_key(|away| away.since);
        Ok(away)
    }

    pub(super) fn seconds_away_max(&self) -> Option<i64> {
        self.member.away_max.map(|time| time.as_secs().cast_signed())
    }
}
