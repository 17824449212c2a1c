//! The data for volume listings: each volume's settings and remaining capacity.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Admin, payload};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{PlacementMap, Sealing, ServerDuty, ServerId, VolumeId, Width};
use okapifs_protocol::wire::admin::{VolumeOutlook, VolumeStatus, counted, listed};
use okapifs_protocol::wire::claims;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::retention::{Protection, Weakening, time_left};
use okapifs_text::{print, when};

pub struct Volume {
    pub status: VolumeStatus,
    /// `None` for a volume that was deleted between the two queries.
    pub outlook: Option<VolumeOutlook>,
    pub protection: Option<Protection>,
    /// The `NAMESPACE/NAME` of its claim in Kubernetes.
    pub claim: Option<String>,
    /// The width of its large new stripes, if the failure domains are too few for its own width.
    pub narrowed: Option<Width>,
}

/// Returns the width of a volume's large new stripes, once all servers are up that are not being
/// drained or in `without`. Returns `None` if that leaves too few.
pub(super) fn stored_width(
    map: &PlacementMap,
    id: VolumeId,
    without: &[ServerId],
) -> Option<Width> {
    let volume = map.volume(id)?;
    let taking = map.servers.iter().filter(|it| {
        it.duty != ServerDuty::Drain && volume.class.takes(it.class) && !without.contains(&it.id)
    });
    volume.stripe_width(BTreeSet::from_iter(taking.map(|it| &it.domain)).len(), u32::MAX)
}

/// Returns what the user can do, if the stripes of some volumes do not fit on the machines that remain
/// without these servers.
pub(super) async fn too_wide_without(
    admin: &Admin,
    servers: &[String],
) -> anyhow::Result<Option<String>> {
    let (map, all) = (admin.placement().await?, admin.status().await?.servers);
    let leaving = all.iter().filter(|it| servers.contains(&it.name) && !it.is_lent());
    let leaving = Vec::from_iter(leaving.map(|it| it.id));
    // The servers may be draining already, and still have their stripes.
    let mut before = map.clone();
    for server in before.servers.iter_mut().filter(|it| leaving.contains(&it.id)) {
        server.duty = ServerDuty::Serve;
    }
    let (outlook, mut remedies) = (admin.outlook(&[]).await?, Vec::new());
    for volume in admin.volumes().await? {
        let kept = outlook.volumes.iter().find(|it| it.id == volume.id).map(|it| it.kept_bytes);
        if let Some(now) = stored_width(&before, volume.id, &[])
            && let Some(then) = stored_width(&map, volume.id, &leaving)
            && then.total() < now.total()
            && volume.used_bytes + kept.unwrap_or(0) > u64::from(then.data) * u64::from(BLOCK)
        {
            let (path, Width { data, parity }) = (volume.path, then);
            remedies
                .push(format!("`okapifs volume set MOUNT{path} --data {data} --parity {parity}`"));
        }
    }
    Ok((!remedies.is_empty())
        .then(|| format!("add a machine (okapifs join), or run {}", listed(&remedies))))
}

/// Returns true if no administrator is known to have had the master key.
pub async fn is_key_new(admin: &Admin) -> anyhow::Result<bool> {
    Ok(admin.events(0).await?.iter().all(|event| event.kind != EventKind::KeyGiven)
        && Volume::all(admin).await?.iter().all(|volume| volume.sealing().is_none()))
}

impl Volume {
    pub async fn all(admin: &Admin) -> anyhow::Result<Vec<Self>> {
        let volumes = admin.volumes().await?;
        let outlooks = admin.outlook(&[]).await?.volumes;
        let of = |id| outlooks.iter().find(|outlook| outlook.id == id).cloned();
        let protections = admin.protections().await?;
        let names = payload!(admin.claims(claims::Request::Names).await?, claims::Response::Names)?;
        let map = admin.placement().await?;
        let listed = |status: VolumeStatus| {
            let protection = protections.iter().find(|one| one.volume == status.id).cloned();
            let own = Width { data: status.data, parity: status.parity };
            Self {
                narrowed: stored_width(&map, status.id, &[]).filter(|stored| *stored != own),
                outlook: of(status.id),
                protection,
                claim: names.get(&status.id).cloned(),
                status,
            }
        };
        Ok(volumes.into_iter().map(listed).collect())
    }

    /// Returns the JSON form that docs/reference/json.md describes.
    pub fn json(&self) -> Value {
        let (mut told, outlook) = (json!(self.status), json!(self.outlook));
        for field in [
            "free_bytes",
            "takes_writes",
            "history_days",
            "kept_bytes",
            "history_since",
            "encrypted",
            "old_key_stripes",
        ] {
            told[field] = outlook[field].clone();
        }
        told["claim"] = json!(self.claim);
        told["protect_days"] = json!(self.protection.as_ref().map_or(0, |one| one.days));
        let pending = self.protection.iter().flat_map(|protection| &protection.pending);
        let change = |(change, seconds_left): &(Weakening, u64)| {
            let (field, value) = match *change {
                Weakening::Period(days) => ("protect_days", days),
                Weakening::HistoryOff => ("history_days", 0),
                Weakening::Parity(parity) => ("parity", parity.into()),
            };
            json!({ "field": field, "value": value, "seconds_left": seconds_left })
        };
        told["pending"] = pending.map(change).collect();
        told
    }

    /// Describes its protection: the period, and the pending changes.
    pub fn protected(&self) -> String {
        let Some(protection) = &self.protection else { return "no".to_owned() };
        let pending = protection.pending.iter();
        let pending =
            pending.map(|(change, left_s)| format!("; {change} in {}", time_left(*left_s)));
        std::iter::once(counted(protection.days.into(), "day")).chain(pending).collect()
    }

    /// Returns its width, and the narrower one that is stored.
    pub fn stripes(&self) -> String {
        let stored = self.narrowed.map(|stored| format!(", stored as {stored}"));
        format!("{}+{}{}", self.status.data, self.status.parity, stored.unwrap_or_default())
    }

    pub fn sealing(&self) -> Option<Sealing> {
        self.outlook.as_ref()?.encrypted
    }

    /// Says which parts of the volume are encrypted, and how many stripes still use an old key.
    pub fn encryption(&self) -> String {
        let what = match self.sealing() {
            None => "no",
            Some(Sealing::Contents) => "contents",
            Some(Sealing::ContentsAndNames) => "contents, names",
        };
        match self.outlook.as_ref().map_or(0, |outlook| outlook.old_key_stripes) {
            0 => what.to_owned(),
            left => format!("{what}; stripes under old keys: {left}"),
        }
    }

    /// Says how many of the configured days the history covers, and how much space it uses.
    pub fn history(&self) -> String {
        let Some(outlook) = &self.outlook else { return "-".to_owned() };
        match (outlook.history_days, outlook.kept_bytes) {
            (0, 0) => "off".to_owned(),
            (0, kept) => print::bytes(kept),
            (days, kept) => {
                let since = outlook.history_since.map(|since| when::after_epoch(since).elapsed());
                let reach = since.and_then(Result::ok).unwrap_or_default().as_secs() / (24 * 3600);
                format!("{reach} of {}, {}", counted(days.into(), "day"), print::bytes(kept))
            }
        }
    }
}
