//! Keeps the monitors' record of a mirror up to date. It protects the mirror's base, and `status`
//! shows it.
//!
//! A mirror is the ID in its state, and its record belongs to one machine's client. Paths and host
//! names are only labels: disks take turns at one path, and two machines can have one name.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::destination::peek;
use super::doubts::Check;
use super::job::Job;
use super::state::State;
use super::trouble::Trouble;
use crate::admin::{self, Admin, payload};
use crate::survey::Tree;
use okapifs_config::find::Cluster;
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mirrors::{self, Mirror, OF_ANOTHER_MACHINE, TEXT_BYTES_MAX};
use okapifs_runtime::system::beneath::Dir;
use okapifs_runtime::system::node;
use okapifs_text::path::{quoted, unquoted};
use okapifs_text::print;

/// Stands for the encrypted names at the end of a source's path.
const HIDDEN: &str = "...";

/// Each change reads the record again, because a run can take days, and the user may end its
/// schedule or forget the mirror meanwhile.
pub(super) struct Record<'a> {
    cluster: &'a Cluster,
    job: &'a Job<'a>,
    /// The path under which the destination was recorded.
    pub(super) path: PathBuf,
    /// Whether a mirror should be at that path. A machine's host name counts here, because the
    /// machine may have been installed again.
    pub(super) is_expected: bool,
    /// The record with the destination's ID, if it belongs to another copy.
    of_original: Option<Mirror>,
}

impl<'a> Record<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        job: &'a Job<'a>,
        state: Option<&State>,
    ) -> anyhow::Result<Self> {
        let (all, own) =
            admin::run(cluster, async |admin| Ok((admin.mirrors().await?, own(admin).await?)))?;
        let (host, id) = (host()?, state.map(|state| state.id));
        let (found, shown) = (find(&own, &job.destination, id), label(&job.destination));
        let is_expected = found.is_some() || all.iter().any(|it| it.is_at(&host, &shown));
        let alias =
            found.filter(|it| it.destination != shown).and_then(|it| unquoted(&it.destination));
        // A cloned disk at the same path has a base that its record has given up.
        let is_continued = found
            .zip(state)
            .is_some_and(|(it, state)| it.id == state.id && it.bases.contains(&state.base));
        let of_original = all.into_iter().find(|it| Some(it.id) == id && !is_continued);
        let path = alias.unwrap_or_else(|| job.destination.clone());
        Ok(Self { cluster, job, path, is_expected, of_original })
    }

    /// Records that an existing mirror needs the snapshot `next` too. If its ID belongs to another
    /// copy, it first gets a new one, which `save` must make durable.
    pub(super) fn register_next(
        &self,
        mut state: State,
        next: &String,
        save: impl Fn(&State) -> anyhow::Result<()>,
    ) -> anyhow::Result<State> {
        let original = match &self.of_original {
            Some(Mirror { host, destination, .. }) => format!("at {host}:{destination}"),
            None => match self.update(&state, &[&state.base, next]) {
                // A restricted client cannot list the records of other machines.
                Err(error) if is_of_another_machine(&error) => "of another machine".to_owned(),
                updated => return updated.map(|()| state),
            },
        };
        let (shown, id) = (quoted(&self.job.destination), state.id);
        print::note(format_args!(
            "{shown} is a copy of the mirror {original}, and continues as a separate mirror; if the other one is gone, run `okapifs mirror --forget {id:08x}`"
        ));
        state.draw_new_id();
        // The copy may be incomplete.
        state.doubts.add_tree(Path::new(""), Check::Times);
        save(&state)?;
        self.update(&state, &[&state.base, next]).map(|()| state)
    }

    /// Records the mirror and the snapshots that it needs. The reason for an earlier failure stays.
    pub(super) fn update(&self, state: &State, bases: &[&String]) -> anyhow::Result<()> {
        let Job { source, destination, every_s, .. } = self.job;
        // The record must have the path that the schedule has.
        let path = if every_s.is_some() { destination } else { &self.path };
        let source = label(&public_part(source)?);
        admin::run(self.cluster, async |admin| {
            let (own, host) = (own(admin).await?, host()?);
            let known = find(&own, path, None);
            // The monitors end the other disk's schedule only if the host name is unchanged.
            let renamed = known.filter(|it| it.id != state.id && it.host != host && it.every_s > 0);
            if let Some(other) = renamed {
                store(admin, Mirror { host: host.clone(), ..other.clone() }).await?;
            }
            let mirror = Mirror {
                id: state.id,
                host,
                source,
                destination: label(path),
                every_s: every_s.or(known.map(|known| known.every_s)).unwrap_or(0),
                bases: bases.iter().map(|name| (*name).clone()).collect(),
                created: state.created,
                copied: state.copied,
                trouble: known.and_then(|known| known.trouble.clone()),
            };
            store(admin, mirror).await
        })
    }

    /// Records that a run has copied its whole snapshot, unless the mirror was forgotten meanwhile.
    pub(super) fn finish(&self, state: &State, trouble: Option<Trouble>) -> anyhow::Result<()> {
        let trouble = trouble.map(|it| it.to_string());
        admin::run(self.cluster, async |admin| match with_id(admin, state.id).await? {
            Some(own) => store(admin, Mirror { copied: state.copied, trouble, ..own }).await,
            None => Ok(()),
        })
    }
}

/// Adds the reason for a failed run to the record of its destination, if there is one.
pub(super) fn failure(job: &Job<'_>, trouble: Trouble) -> anyhow::Result<()> {
    let id = peek(&job.destination).map(|state| state.id);
    admin::run(&job.any_cluster()?, async |admin| {
        let mut own = own(admin).await?;
        own.retain(|mirror| is_of(mirror, &job.source));
        let Some(known) = find(&own, &job.destination, id).cloned() else { return Ok(()) };
        // The monitors keep only one schedule for each path, and must not lose it.
        let scheduled = find(&own, &job.destination, None).unwrap_or(&known).every_s;
        let every_s = job.every_s.filter(|_| job.is_scheduled).unwrap_or(scheduled);
        store(admin, Mirror { trouble: Some(trouble.to_string()), every_s, ..known }).await
    })
}

/// Returns this machine's record of a mirror with these paths. Touches neither path.
pub async fn recorded(
    admin: &Admin,
    source: &Path,
    destination: &Path,
) -> anyhow::Result<Option<Mirror>> {
    let mut own = own(admin).await?;
    own.retain(|mirror| is_of(mirror, source));
    Ok(find(&own, destination, None).cloned())
}

/// Returns the destinations of this machine's other mirrors, if the monitors answer.
pub(super) fn neighbours(job: &Job<'_>) -> Vec<PathBuf> {
    let own = job.any_cluster().and_then(|it| admin::run(&it, own));
    let own = own.inspect_err(|error| log::debug!("other mirrors are unknown: {error:#}"));
    let paths = own.into_iter().flatten().filter_map(|mirror| unquoted(&mirror.destination));
    paths.filter(|path| *path != job.destination).collect()
}

/// Records that the mirror at a destination of this machine has no schedule, and is never overdue.
/// Returns its earlier record.
pub fn unschedule(cluster: &Cluster, destination: &Path) -> anyhow::Result<Option<Mirror>> {
    admin::run(cluster, async |admin| {
        let own = own(admin).await?;
        // The disk may hang, so its ID is read only if the path is unknown.
        let known = find(&own, destination, None)
            .or_else(|| find(&own, destination, Some(peek(destination)?.id)));
        if let Some(known) = known.filter(|known| known.every_s > 0) {
            store(admin, Mirror { every_s: 0, ..known.clone() }).await?;
        }
        Ok(known.cloned())
    })
}

/// Removes the record of a mirror, which releases its base. Returns the record, and whether it
/// belongs to this machine.
pub fn forget(cluster: &Cluster, id: u32) -> anyhow::Result<(Mirror, bool)> {
    admin::run(cluster, async |admin| {
        let mirror = with_id(admin, id)
            .await?
            .with_context(|| format!("there is no mirror {id:08x}: `okapifs status` lists them"))?;
        let is_own = own(admin).await?.iter().any(|own| own.id == id);
        admin.have_done(&Request::Mirror(mirrors::Request::Forget { id })).await?;
        Ok((mirror, is_own))
    })
}

/// Finds a destination among this machine's records, by the ID in its state if that is known. Of
/// several disks that take turns at a path, it is otherwise the scheduled one, or the latest copy.
fn find<'a>(own: &'a [Mirror], destination: &Path, id: Option<u32>) -> Option<&'a Mirror> {
    let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let is_alias = |text: &str| unquoted(text).and_then(|path| inode(&path)) == inode(destination);
    let shown = label(destination);
    own.iter()
        .filter(|it| it.destination == shown || Some(it.id) == id && is_alias(&it.destination))
        .max_by_key(|it| (Some(it.id) == id, it.every_s, it.copied))
}

/// Returns this machine's records.
async fn own(admin: &Admin) -> anyhow::Result<Vec<Mirror>> {
    payload!(admin.ask(&Request::Mirror(mirrors::Request::ListOwn)).await?, Response::Mirrors)
}

fn is_of_another_machine(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Refusal::Malformed(why)) if why.starts_with(OF_ANOTHER_MACHINE))
}

fn is_of(mirror: &Mirror, source: &Path) -> bool {
    mirror.source == label(source)
        || source.ancestors().skip(1).any(|dir| mirror.source == label(&dir.join(HIDDEN)))
}

/// Ends a path at the first directory whose names are encrypted.
fn public_part(source: &Path) -> anyhow::Result<PathBuf> {
    for path in Vec::from_iter(source.ancestors().skip(1)).into_iter().rev() {
        let dir = Dir::open(path)?;
        // Other filesystems may refuse to answer.
        let is_on_mount = matches!(dir.number("", "user.okapifs.ino"), Ok(Some(_)));
        if is_on_mount && Tree::new(&dir)?.may_encrypt_names()? {
            return Ok(path.join(HIDDEN));
        }
    }
    Ok(source.to_owned())
}

fn label(path: &Path) -> String {
    text(&quoted(path))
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
