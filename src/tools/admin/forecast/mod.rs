//! Says how much space a command's work will leave, before that work starts.
//!
//! A forecast is only advice. It never refuses a command or makes it fail, because scripts and
//! failing disks cannot wait for more space. The background work itself pauses at the floor.

mod estimate;
#[cfg(test)]
mod tests;

use std::fmt;

use self::estimate::{Estimate, Stored};
use super::Admin;
use okapifs_config::find::Cluster;
use okapifs_protocol::types::space::{floor, low_threshold, severe_threshold};
use okapifs_protocol::types::{ServerChanges, StorageClass, VolumeChanges, VolumeId};
use okapifs_text::print;

/// The work that a command starts.
#[derive(Clone, Copy)]
pub enum Work<'a> {
    /// These servers get another duty, weight or class.
    Servers(&'a [String], ServerChanges),
    /// Data is rebalanced onto this server, which is new or has come from another machine.
    Arrival { server: &'a str, domain: &'a str },
    /// A volume's data is rewritten with these settings.
    Rewrite(VolumeId, VolumeChanges),
    /// The command writes this many bytes to a volume.
    Write(VolumeId, u64),
}

/// One sentence for each kind of space that the work affects.
#[derive(Default)]
pub struct Forecast {
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

impl Forecast {
    pub async fn of(admin: &Admin, work: Work<'_>) -> Self {
        match estimates(admin, work).await {
            Ok(estimates) => Self::new(&estimates, work),
            Err(error) => Self::failed(&error),
        }
    }

    /// Like [`Self::of`], for a command that has no connection of its own as a client.
    pub async fn in_cluster(cluster: &Cluster, work: Work<'_>) -> Self {
        match Admin::connect(cluster).await {
            Ok(admin) => Self::of(&admin, work).await,
            Err(error) => Self::failed(&error),
        }
    }

    pub fn failed(error: &anyhow::Error) -> Self {
        let note =
            format!("the remaining space cannot be estimated ({error:#}): watch it with `df`");
        Self { notes: vec![note], warnings: Vec::new() }
    }

    fn new(estimates: &[Estimate], work: Work<'_>) -> Self {
        let mut forecast = Self::default();
        for estimate in estimates {
            match warning(estimate, work) {
                Some(warning) => forecast.warnings.push(warning),
                None => forecast.notes.push(estimate.to_string()),
            }
        }
        forecast
    }

    /// Prints to standard error, because scripts read the standard output.
    pub fn print(&self) {
        self.notes.iter().chain(&self.warnings).for_each(print::note);
    }
}

async fn estimates(admin: &Admin, work: Work<'_>) -> anyhow::Result<Vec<Estimate>> {
    let (servers, placement) = (admin.status().await?.servers, admin.placement().await?);
    let outlooks = match work {
        Work::Rewrite(..) => admin.outlook(&[]).await?.volumes,
        _ => Vec::new(),
    };
    let volumes = admin.volumes().await?.into_iter().filter_map(|volume| {
        let kept = outlooks.iter().find(|it| it.id == volume.id).map_or(0, |it| it.kept_bytes);
        let entry = *placement.volume(volume.id)?;
        Some(Stored { entry, path: volume.path, bytes: volume.used_bytes + kept })
    });
    Ok(estimate::all(&servers, &Vec::from_iter(volumes), work))
}

fn warning(estimate: &Estimate, work: Work<'_>) -> Option<String> {
    let Estimate { path, class, capacity, room_now, room_left, missing, .. } = estimate;
    let add = match *class {
        StorageClass::LENT => "lend more space (okapifs lend SIZE)".to_owned(),
        StorageClass::NONE => "add a disk (okapifs server add --disk DIR)".to_owned(),
        class => format!("give the class {class} to more servers (okapifs server class)"),
    };
    let shrinks = room_left < room_now;
    let lack = print::bytes(*missing);
    let is_severe = *room_left < severe_threshold(*capacity);
    let cost =
        if is_severe { "writes may fail, and all history" } else { "and history older than a day" };
    Some(match work {
        Work::Arrival { .. } if *room_left < floor(*capacity) => format!(
            "{estimate}, because data needs free space on several machines: {add} on another machine too"
        ),
        Work::Arrival { .. } => return None,
        Work::Servers(..) | Work::Rewrite(..) if *missing > 0 => format!(
            "the servers of the volume {path} lack about {lack} for this, so the work will pause, {cost} may be dropped: {add}, or delete files and shorten their history (okapifs volume set DIR --history DAYS)"
        ),
        _ if is_severe && shrinks => format!(
            "{estimate}, so writes may fail and all history may be dropped: {add}, or delete files"
        ),
        _ if *room_left < low_threshold(*capacity) && shrinks => {
            format!("{estimate}, so history older than a day will be dropped: {add} to keep it")
        }
        _ => return None,
    })
}

impl fmt::Display for Estimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let free = print::bytes(self.free_bytes);
        write!(f, "this leaves about {free} free on the servers of the volume {}", self.path)
    }
}
