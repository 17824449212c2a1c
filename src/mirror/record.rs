//! Keeps the monitors' record of a mirror up to date. It protects the mirror's base, and `status`
//! shows it.

use std::path::Path;

use anyhow::Context;

use super::Job;
use super::state::State;
use crate::admin::{self, Admin};
use crate::config::find::{self, Cluster};
use crate::env::system::node;
use crate::text::path::quoted;
use crate::types::level::SURVEY_LEVEL;
use crate::wire::admin::Request;
use crate::wire::mirrors::{self, Mirror, TEXT_BYTES_MAX};

/// Each change reads the record again, because a run can take days, and the user may end its
/// schedule or forget the mirror meanwhile.
pub(super) struct Record<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) job: &'a Job<'a>,
}

impl Record<'_> {
    /// Returns true if the monitors have a record of a mirror at the destination's path.
    pub(super) fn exists(&self) -> anyhow::Result<bool> {
        admin::run_at(self.cluster, SURVEY_LEVEL, async |admin| {
            Ok(at(admin, &self.job.destination).await?.is_some())
        })
    }

    /// Records the mirror and the snapshots that it needs. The reason for an earlier failure stays.
    pub(super) fn update(&self, state: &State, bases: &[&String]) -> anyhow::Result<()> {
        let Job { source, destination, every_s, .. } = self.job;
        admin::run_at(self.cluster, SURVEY_LEVEL, async |admin| {
            let known = at(admin, destination).await?;
            let mirror = Mirror {
                id: state.id,
                host: host()?,
                source: text(&quoted(source)),
                destination: text(&quoted(destination)),
                every_s: every_s.or(known.as_ref().map(|known| known.every_s)).unwrap_or(0),
                bases: bases.iter().map(|name| (*name).clone()).collect(),
                created: state.created,
                copied: state.copied,
                trouble: known.and_then(|known| known.trouble),
            };
            store(admin, mirror).await
        })
    }

    /// Records a complete copy, unless the mirror was forgotten during the run.
    pub(super) fn complete(&self, state: &State) -> anyhow::Result<()> {
        admin::run_at(self.cluster, SURVEY_LEVEL, async |admin| {
            match with_id(admin, state.id).await? {
                Some(own) => {
                    store(admin, Mirror { copied: state.copied, trouble: None, ..own }).await
                }
                None => Ok(()),
            }
        })
    }
}

/// Adds the reason for a failed run to the record of its destination, if there is one.
pub(super) fn failure(job: &Job<'_>, error: &anyhow::Error) -> anyhow::Result<()> {
    let cluster =
        find::cluster_of(&job.source, job.cluster).or_else(|_| find::cluster(job.cluster))?;
    // The causes of the error may name files.
    let trouble = Some(text(&error.to_string()));
    admin::run_at(&cluster, SURVEY_LEVEL, async |admin| match at(admin, &job.destination).await? {
        Some(known) if known.source == text(&quoted(&job.source)) => {
            store(admin, Mirror { trouble, ..known }).await
        }
        _ => Ok(()),
    })
}

/// Records that the mirror at a destination of this machine has no schedule, and is never overdue.
pub(crate) fn unschedule(cluster: &Cluster, destination: &Path) -> anyhow::Result<()> {
    admin::run_at(cluster, SURVEY_LEVEL, async |admin| match at(admin, destination).await? {
        Some(known) => store(admin, Mirror { every_s: 0, ..known }).await,
        None => Ok(()),
    })
}

/// Removes the record of a mirror, which releases its base. Returns the record, and whether it
/// belongs to this machine.
pub(crate) fn forget(cluster: &Cluster, id: u32) -> anyhow::Result<(Mirror, bool)> {
    admin::run_at(cluster, SURVEY_LEVEL, async |admin| {
        let mirror = with_id(admin, id)
            .await?
            .with_context(|| format!("there is no mirror {id:08x}: `okapifs status` lists them"))?;
        admin.have_done(&Request::Mirror(mirrors::Request::Forget { id })).await?;
        let is_own = mirror.host == host()?;
        Ok((mirror, is_own))
    })
}

/// Returns the record of a destination on this machine. Of several disks that take turns there, it
/// is the one that has the schedule, or else the latest copy.
async fn at(admin: &Admin, destination: &Path) -> anyhow::Result<Option<Mirror>> {
    let (host, destination) = (host()?, text(&quoted(destination)));
    let here = admin.mirrors().await?.into_iter().filter(|it| it.is_at(&host, &destination));
    Ok(here.max_by_key(|mirror| (mirror.every_s, mirror.copied)))
}

async fn with_id(admin: &Admin, id: u32) -> anyhow::Result<Option<Mirror>> {
    Ok(admin.mirrors().await?.into_iter().find(|mirror| mirror.id == id))
}

async fn store(admin: &Admin, mirror: Mirror) -> anyhow::Result<()> {
    admin.have_done(&Request::Mirror(mirrors::Request::Record(mirror))).await
}

fn host() -> anyhow::Result<String> {
    Ok(text(&node().context("this machine has no id")?.host))
}

/// Makes a text fit into a record.
fn text(whole: &str) -> String {
    whole[..whole.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}
