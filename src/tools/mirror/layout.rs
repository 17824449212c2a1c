//! The file in which a mirror records its volumes, for a [restore](super::restore) (*format*).
//!
//! It is JSON, so that it can be read without OkapiFS: `version` is 1, and `volumes` maps each
//! volume's [quoted] path in the mirror to its [`Settings`].
//!
//! Until a run has copied everything, a volume's files may be at its old path or its new one. The
//! file then lists both, so that no encrypted file is ever restored in plain form.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::doubts::Rename;
use super::source::Source;
use crate::admin::{self, quotas, volumes};
use crate::survey::{Tree, Volume};
use okapifs_config::find::Cluster;
use okapifs_protocol::types::{Limit, Sealing, VolumeEntry, VolumeId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::quotas::{Account, Quota, QuotaChange, Row};
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_text::path::{quoted, unquoted};

const VERSION: u32 = 1;

/// The volumes by their relative paths, each before those inside it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Layout(pub(super) BTreeMap<PathBuf, Settings>);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) data: u8,
    pub(super) parity: u8,
    pub(super) min_copies: u8,
    pub(super) class: Option<String>,
    pub(super) encrypted: Option<Sealing>,
    /// `None` if the client was restricted to a subtree, and could not ask for them.
    pub(super) limits: Option<Limits>,
    pub(super) owner_quotas: Vec<OwnerQuota>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Limits {
    pub(super) history_days: u32,
    pub(super) protect_days: u32,
    pub(super) quota_bytes: Option<u64>,
    pub(super) quota_files: Option<u64>,
}

/// The quota of a user or group, with the ID that the mirror's files have. A figure is `None` if it
/// was not set, and `u64::MAX` if it exempts a user from the default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct OwnerQuota {
    #[serde(with = "StoredAccount")]
    pub(super) account: Account,
    bytes: Option<u64>,
    files: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Account", rename_all = "kebab-case")]
enum StoredAccount {
    EachUser,
    User(u32),
    Group(u32),
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    volumes: BTreeMap<String, Settings>,
}

impl Layout {
    /// Describes the volumes of a source. A source that is only a part of a volume counts
    /// if it is encrypted, but does not get that volume's quotas and protection.
    pub(super) fn of(
        cluster: &Cluster,
        tree: &Tree,
        source: &Source<'_>,
        volumes: &[Volume],
    ) -> anyhow::Result<Self> {
        let (map, all, rows) = admin::run(cluster, async |admin| {
            let all = match volumes::Volume::all(admin).await {
                Err(error) if error.downcast_ref() == Some(&Refusal::Forbidden) => Vec::new(),
                all => all?,
            };
            let rows = quotas::list(admin, admin.status().await?.level, tree.top).await?;
            Ok((admin.placement().await?, all, rows))
        })?;
        let (mut layout, mut of_owners) = (Self::default(), OwnerQuota::by_volume(rows, tree)?);
        for (path, id, dir) in source.volumes() {
            let is_encrypted = volumes.iter().any(|it| it.id == id && it.is_encrypted);
            let is_whole = path != Path::new("") || id == VolumeId::of(tree.top);
            let entry = map.volume(id).filter(|_| is_whole || is_encrypted);
            let Some(VolumeEntry { width, min_copies, class, .. }) = entry.copied() else {
                continue;
            };
            let listed = all.iter().find(|it| it.status.id == id);
            let encrypted = match listed.and_then(volumes::Volume::sealing) {
                None if is_encrypted => Some(sealing_of(dir)?),
                sealing => sealing,
            };
            let mut limits = listed.and_then(Limits::of);
            if let Some(limits) = limits.as_mut().filter(|_| !is_whole) {
                *limits = Limits { history_days: limits.history_days, ..Limits::default() };
            }
            let (data, parity, class) = (width.data, width.parity, class.name());
            let owner_quotas = of_owners.remove(&id).filter(|_| is_whole).unwrap_or_default();
            let settings =
                Settings { data, parity, min_copies, class, encrypted, limits, owner_quotas };
            layout.0.insert(path.to_owned(), settings);
        }
        Ok(layout)
    }

    /// Returns the layout that holds while any of the renames may or may not have been repeated.
    pub(super) fn while_changing(&self, earlier: &Self, renames: &[Rename]) -> Self {
        let forth = BTreeMap::from_iter(renames.iter().map(|it| (&*it.from, &it.to)));
        let mut both = self.clone();
        for (path, settings) in &earlier.0 {
            let taken = |above: &Path| {
                Some(forth.get(above)?.iter().chain(path.strip_prefix(above).ok()?).collect())
            };
            for place in path.ancestors().filter_map(taken).chain([path.clone()]) {
                let known = both.0.entry(place).or_insert_with(|| settings.clone());
                known.encrypted = known.encrypted.max(settings.encrypted);
            }
        }
        both
    }

    pub(super) fn lacks_limits(&self) -> bool {
        self.0.values().any(|settings| settings.limits.is_none())
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let volumes = self.0.iter().map(|(path, settings)| (quoted(path), settings.clone()));
        let stored = Stored { version: VERSION, volumes: volumes.collect() };
        serde_json::to_vec_pretty(&stored).expect("its keys are strings")
    }

    /// Returns `None` if the file is damaged, or has another version.
    pub(super) fn from_bytes(file: &[u8]) -> Option<Self> {
        let stored =
            serde_json::from_slice(file).ok().filter(|it: &Stored| it.version == VERSION)?;
        let volume = |(text, settings): (String, Settings)| {
            let path = unquoted(&text)?;
            let parts = path.components().filter(|part| *part != Component::CurDir);
            Some((parts.collect(), settings))
        };
        stored.volumes.into_iter().map(volume).collect::<Option<_>>().map(Self)
    }
}

/// Asks the mount which parts of an encrypted volume are encrypted.
fn sealing_of(dir: Option<&Dir>) -> Result<Sealing, PathError> {
    let told = dir.map(|dir| dir.attribute("", "user.okapifs.encryption")).transpose()?.flatten();
    Ok(if told.as_deref() == Some("names") { Sealing::ContentsAndNames } else { Sealing::Contents })
}

impl Limits {
    fn of(volume: &volumes::Volume) -> Option<Self> {
        Some(Self {
            history_days: volume.outlook.as_ref()?.history_days,
            protect_days: volume.protection.as_ref().map_or(0, |it| it.days),
            quota_bytes: volume.status.quota_bytes,
            quota_files: volume.status.quota_files,
        })
    }
}

impl OwnerQuota {
    fn by_volume(mut rows: Vec<Row>, tree: &Tree) -> anyhow::Result<BTreeMap<VolumeId, Vec<Self>>> {
        rows.retain(|row| row.quota != Quota::default());
        let mut all = BTreeMap::<VolumeId, Vec<Self>>::new();
        // An older mount has no such quotas, and cannot tell its policy.
        if rows.is_empty() {
            return Ok(all);
        }
        let policy = quotas::policy_at(&tree.dir.path_of(""))?;
        let figure = |limit| match limit {
            Limit::None => u64::MAX,
            Limit::AtMost(most) => most,
        };
        for Row { volume, account, quota, .. } in rows {
            let [bytes, files] = [quota.bytes, quota.files].map(|it| it.map(figure));
            all.entry(volume).or_default().push(Self {
                account: account.to_local(&policy),
                bytes,
                files,
            });
        }
        Ok(all)
    }

    pub(super) fn change(self) -> QuotaChange {
        let limit = |figure| quotas::limit(figure).map_or(Limit::None, Limit::AtMost);
        QuotaChange { bytes: Some(self.bytes.map(limit)), files: Some(self.files.map(limit)) }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    const FILE: &str = r#"{ "version": 1, "volumes": {
        ".": { "data": 2, "parity": 1, "min_copies": 2, "class": "ssd", "encrypted": null,
               "limits": { "history_days": 30, "protect_days": 7, "quota_bytes": 9, "quota_files": null },
               "owner_quotas": [{ "account": "each-user", "bytes": 5, "files": null },
                                { "account": { "user": 77 }, "bytes": null, "files": 6 },
                                { "account": { "group": 78 }, "bytes": 7, "files": 8 }] },
        "\"a/\\xFF\"": { "data": 1, "parity": 0, "min_copies": 1, "class": null,
                         "encrypted": "contents-and-names", "limits": null, "owner_quotas": [] } } }"#;

    #[test]
    fn the_first_version_is_read_and_written() {
        let layout = Layout::from_bytes(FILE.as_bytes()).unwrap();
        let paths = Vec::from_iter(layout.0.keys().map(|path| path.as_os_str()));
        assert_eq!(paths, [&b""[..], b"a/\xff"].map(OsStr::from_bytes));
        let json = |file: &[u8]| serde_json::from_slice::<serde_json::Value>(file).unwrap();
        assert_eq!(json(&layout.to_bytes()), json(FILE.as_bytes()));
        assert_eq!(Layout::from_bytes(FILE.replacen('1', "2", 1).as_bytes()), None);
    }

    #[test]
    fn volumes_that_swap_places_both_count_as_encrypted_meanwhile() {
        let [plain, secret] = [0, 1].map(|number| {
            Layout::from_bytes(FILE.as_bytes()).unwrap().0.into_values().nth(number).unwrap()
        });
        let layout = |all: [(&str, &Settings); 2]| {
            Layout(all.map(|(path, settings)| (path.into(), settings.clone())).into())
        };
        let renames =
            [("a", "b"), ("b", "a")].map(|(from, to)| Rename { from: from.into(), to: to.into() });
        let both = layout([("a/v", &plain), ("b/v", &secret)])
            .while_changing(&layout([("a/v", &secret), ("b/v", &plain)]), &renames);
        assert!(both.0.len() == 2 && both.0.values().all(|it| it.encrypted.is_some()));
    }
}
