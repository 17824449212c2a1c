//! Warnings about old versions: history was dropped early, its protection is about to be weakened
//! or keeps a deleted claim's volume, or a mirror is overdue.

use super::{Reason, Snapshot};
use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire::admin::{counted, listed};
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::retention::{Protection, Weakening, time_left};
use okapifs_runtime::steady::Aging;

/// The warning about dropped history ends this many seconds after the last drop.
const DROP_WARNING_S: i64 = 24 * 3600;
/// At most this many volumes are named for one kind of problem.
const NAMED_MAX: usize = 5;

/// A volume whose history was recently dropped early.
#[derive(Clone, Debug)]
pub(crate) struct Dropped {
    pub(crate) path: String,
    /// The configured length of its history.
    pub(crate) days: u32,
    pub(crate) complete_since: Timestamp,
}

/// Returns true if a drop at that time still deserves a warning.
pub(crate) fn is_recent_drop(time: Timestamp, ages: Aging) -> bool {
    // For a time in the past, `Aging::of` would bring an old warning back after every restart.
    let age_s = match ages.is_future(time.seconds) {
        true => ages.of(time.seconds),
        false => ages.now.seconds.saturating_sub(time.seconds),
    };
    age_s < DROP_WARNING_S
}

pub(super) fn reasons(snapshot: &Snapshot) -> Vec<Reason> {
    let (named, rest) = snapshot.dropped.split_at(snapshot.dropped.len().min(NAMED_MAX));
    let warning = |one: &Dropped| Reason::warn("history-dropped", dropped(one)).about([&one.path]);
    let mut reasons = Vec::from_iter(named.iter().map(warning));
    if !rest.is_empty() {
        let count = counted(rest.len() as u64, "more volume");
        let text = format!("{count} lost history too: `okapifs events` names them");
        reasons.push(Reason::warn("history-dropped", text).about(rest.iter().map(|one| &one.path)));
    }
    if !snapshot.freeing_nothing.is_empty() {
        let names = Vec::from_iter(snapshot.freeing_nothing.iter().map(String::as_str));
        let text = format!(
            "space is short, but deleting data has freed none on {}, so history is kept: exclude the servers' directories from ZFS and btrfs snapshots and delete the existing ones, or find the program that fills these disks",
            listed(&names)
        );
        reasons.push(Reason::warn("frees-nothing", text).about(names));
    }
    let (mut full, mut unclaimed) = (Vec::new(), Vec::new());
    for protection in &snapshot.protections {
        let found = snapshot.volumes.iter().find(|volume| volume.entry.id == protection.volume);
        let Some(volume) = found else { continue };
        reasons.extend(pending(&volume.path, protection, volume.entry.width.parity));
        full.extend(volume.is_full.then_some(volume.path.as_str()));
        let is_ending = protection.pending.iter().any(|(it, _)| *it == Weakening::Period(0));
        if snapshot.released_claims.contains(&protection.volume) && !is_ending {
            unclaimed.push(volume.path.as_str());
        }
    }
    reasons.extend((!unclaimed.is_empty()).then(|| kept_without_claim(&unclaimed)));
    if !full.is_empty() {
        let text = format!(
            "the protected snapshots of {} are not dropped early, so deleting files that they show frees no space: add a server, or run `okapifs volume unprotect VOLUME` as root on a majority of the monitors' machines",
            listed(&full)
        );
        reasons.push(Reason::warn("protected-full", text).about(full));
    }
    reasons.extend(snapshot.overdue_mirrors.iter().map(overdue));
    reasons.extend(snapshot.abandoned_mirrors.iter().map(abandoned));
    reasons
}

fn kept_without_claim(paths: &[&str]) -> Reason {
    let text = format!(
        "protection keeps the files of {}{} in {}: release each volume with `okapifs volume set MOUNT/VOLUME --protect off`, and give the temporary claims of backups a StorageClass without `protect`",
        counted(paths.len() as u64, "deleted Kubernetes claim"),
        if paths.len() > NAMED_MAX { ", for example" } else { "" },
        listed(&paths[..paths.len().min(NAMED_MAX)])
    );
    Reason::warn("protected-unclaimed", text).about(paths)
}

fn overdue(mirror: &Mirror) -> Reason {
    let Mirror { id, host, destination, copied, trouble, .. } = mirror;
    let state = match *copied {
        Some(seconds) => {
            format!("its last complete copy is from {}", Timestamp { seconds, nanos: 0 })
        }
        None => "it has no complete copy yet".to_owned(),
    };
    let advice = match trouble {
        Some(trouble) => format!("the last run failed: {trouble}"),
        None => format!("see logs/mirror.log on that machine, {}", mirror.how_to_continue()),
    };
    let text = format!("the mirror at {host}:{destination} is overdue, and {state}; {advice}");
    Reason::warn("mirror-overdue", text).about([id])
}

fn abandoned(mirror: &Mirror) -> Reason {
    let Mirror { id, host, destination, .. } = mirror;
    let text = format!(
        "the mirror at {host}:{destination} is overdue, because its machine was removed: {}",
        mirror.how_to_continue()
    );
    Reason::warn("mirror-overdue", text).about([id])
}

fn dropped(Dropped { path, days, complete_since }: &Dropped) -> String {
    format!(
        "history of the volume {path} was dropped early because space was short, and is complete only back to {complete_since}: add a server or remove files; `okapifs volume set MOUNT{path} --history {days}d` dismisses this warning, which otherwise ends after a day"
    )
}

fn pending(path: &str, protection: &Protection, parity: u8) -> impl Iterator<Item = Reason> {
    protection.pending.iter().map(move |(change, left_s)| {
        let undo = match change {
            Weakening::Period(_) => Weakening::Period(protection.days).to_string(),
            Weakening::HistoryOff => "--history DAYS".to_owned(),
            Weakening::Parity(_) => Weakening::Parity(parity).to_string(),
        };
        let left = time_left(*left_s);
        let text = format!(
            "`{change}` is pending for the protected volume {path}, and takes effect in {left}: `okapifs volume set MOUNT{path} {undo}` cancels it"
        );
        Reason::warn("protection-pending", text).about([format!("{path} {change}")])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_ends_after_a_day_even_if_the_clock_was_ahead() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let is_recent =
            |time, now, steady_s| is_recent_drop(at(time), Aging { now: at(now), steady_s });
        assert!(is_recent(0, DROP_WARNING_S - 1, 0));
        assert!(!is_recent(0, DROP_WARNING_S, 0), "a leader that has just started");
        assert!(is_recent(1 << 40, 0, 5) && !is_recent(1 << 40, 0, DROP_WARNING_S));
    }

    #[test]
    fn many_volumes_do_not_flood_the_status() {
        let one = Dropped { path: "/v".to_owned(), days: 30, complete_since: Timestamp::default() };
        let found = reasons(&Snapshot { dropped: vec![one; 900], ..Snapshot::default() });
        assert_eq!(found.len(), NAMED_MAX + 1);
        assert!(
            found[0].text.contains("/v was dropped early") && found[0].text.contains("1970-01-01")
        );
        assert!(found[NAMED_MAX].text.starts_with("895 more volumes"));
    }
}
