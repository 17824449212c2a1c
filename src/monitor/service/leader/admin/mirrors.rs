//! Carries out the requests of `okapifs diff` and `okapifs mirror`.
//!
//! A machine that makes backups should not need the right to administer the cluster. So any client
//! may take temporary snapshots of the directories that it can read, and record its own mirrors.

use crate::namespace::command::Action;
use crate::namespace::query;
use crate::service::leader::Leadership;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::wire::admin::Response;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mirrors::{
    Mirror, OF_ANOTHER_MACHINE, Request, TEMPORARY, TOO_MANY_SNAPSHOTS,
};
use okapifs_protocol::wire::queries::Query;

/// The shares of the cluster's limits that clients without the right to administer may use. They
/// can then never block an administrator's backups.
const MIRRORS_PER_CLIENT: usize = 20;
const TEMPORARY_PER_VOLUME: usize = 500;

impl Leadership {
    pub(super) async fn serve_mirror(
        &self,
        by: &Identity,
        once: Option<u128>,
        request: Request,
    ) -> Result<Response, Refusal> {
        let policy = self.policy_of(&by.name)?;
        let mut records = query::mirrors(&*self.store)?;
        let action = match request {
            Request::List | Request::ListOwn => {
                let sees_all =
                    request == Request::List && (policy.admin || policy.subtree.is_empty());
                records.retain(|record| sees_all || record.owner == by.name);
                return Ok(Response::Mirrors(records.into_iter().map(|it| it.mirror).collect()));
            }
            Request::Snapshot { directory, name } => {
                if self.is_hidden_from(&by.name, &Query::Snapshots { ino: directory })? {
                    return Err(Refusal::Forbidden);
                }
                let volumes = query::volumes_under(&*self.store, directory)?;
                for volume in volumes.iter().filter(|_| !policy.admin) {
                    let all = query::snapshots(&*self.store, *volume)?.into_iter();
                    if all.filter(|it| it.name.starts_with(TEMPORARY)).count()
                        >= TEMPORARY_PER_VOLUME
                    {
                        return Err(Refusal::Malformed(TOO_MANY_SNAPSHOTS.to_owned()));
                    }
                }
                let absent_mounts = self.create_temporary(once, (directory, volumes), name).await?;
                return Ok(Response::SnapshotCreated { absent_mounts });
            }
            Request::Record(Mirror { id, .. }) | Request::Forget { id }
                if !policy.admin
                    && records.iter().any(|it| it.mirror.id == id && it.owner != by.name) =>
            {
                return Err(Refusal::Malformed(format!(
                    "{OF_ANOTHER_MACHINE}: run `okapifs mirror --forget {id:08x}` there, or as an administrator"
                )));
            }
            Request::Record(Mirror { id, .. })
                if !policy.admin
                    && records
                        .iter()
                        .filter(|it| it.owner == by.name && it.mirror.id != id)
                        .count()
                        >= MIRRORS_PER_CLIENT =>
            {
                return Err(Refusal::Malformed(format!(
                    "this client has {MIRRORS_PER_CLIENT} mirrors already: remove one with `okapifs mirror --forget ID`"
                )));
            }
            Request::Record(mirror) => {
                // A machine that was installed again takes over the schedule from its old identity.
                for old in records.iter().filter(|it| is_continued_by(&it.mirror, &mirror)) {
                    if query::is_abandoned(&*self.store, old)? {
                        self.submit(Action::ForgetMirror { id: old.mirror.id }).await?;
                    }
                }
                Action::RecordMirror { owner: by.name.clone(), mirror }
            }
            Request::Forget { id } => Action::ForgetMirror { id },
        };
        self.submit_about(action.once(once)).await.map(|()| Response::Done)
    }
}

fn is_continued_by(old: &Mirror, new: &Mirror) -> bool {
    new.every_s > 0 && old.is_at(&new.host, &new.destination)
}
