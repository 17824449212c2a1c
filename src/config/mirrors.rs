//! `mirrors.toml`: the mirrors that a node keeps up to date.
//!
//! The command, the agent and `okapifs config` all check it here. A mistake in one entry does not
//! stop the others.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use toml::{Table, Value};

use super::files::ConfigFile;
use super::overrides::Key;
use super::values;
use okapifs_runtime::system::files::SECRET;
use okapifs_text::duration::DAY_S;
use okapifs_text::file;
use okapifs_text::time_of_day::TimeOfDay;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorsFile {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    mirror: Vec<Table>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorEntry {
    /// Both paths are absolute.
    pub source: PathBuf,
    pub destination: PathBuf,
    /// The time between two runs.
    #[serde(deserialize_with = "period")]
    pub every_s: u64,
    /// The time of day of the runs, if the period is a whole number of days.
    #[serde(default, with = "time_of_day", skip_serializing_if = "Option::is_none")]
    pub at: Option<TimeOfDay>,
    /// The subtrees that are left out, relative to the source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<PathBuf>,
    #[serde(default)]
    pub in_place: bool,
}

impl ConfigFile for MirrorsFile {
    const NAME: &'static str = "mirrors.toml";
    const ABOUT: &'static str = "The mirrors that this machine's agent updates. `okapifs mirror --every` changes this file.";
    const ROLE: &'static str = "MIRRORS";
    const KEYS: &'static [Key] = &[];
    /// A source's path may contain encrypted names.
    const MODE: u32 = SECRET;
}

impl MirrorsFile {
    pub fn load_or_empty(node: &Path) -> anyhow::Result<Self> {
        if node.join(Self::NAME).exists() { Self::load(node) } else { Ok(Self::default()) }
    }

    /// Returns the entries that can still be read in a file with a syntax error or invalid bytes.
    pub fn salvage(node: &Path) -> Self {
        let (text, _) = file::read_lossy(&node.join(Self::NAME)).unwrap_or_default();
        let lines = Vec::from_iter(text.lines());
        let parts = lines.split(|line| line.trim_start().starts_with("[[mirror]]"));
        let tables = parts.filter_map(|part| part.join("\n").parse::<toml::Table>().ok());
        let is_intact =
            |table: &toml::Table| !table.to_string().contains(char::REPLACEMENT_CHARACTER);
        Self { mirror: tables.filter(is_intact).collect() }
    }

    /// Returns the entry with one of these destinations, even if others have mistakes.
    pub fn entry(node: &Path, is_meant: impl Fn(&Path) -> bool) -> Option<MirrorEntry> {
        let file = Self::load_or_empty(node).unwrap_or_else(|_| Self::salvage(node));
        file.validate().0.into_iter().find(|entry| is_meant(&entry.destination))
    }

    /// Returns the entries that can run, and a sentence for each mistake. The sentences name no
    /// source, because `status` shows them to all users.
    pub fn validate(&self) -> (Vec<MirrorEntry>, Vec<String>) {
        let (mut entries, mut mistakes) = (Vec::<MirrorEntry>::new(), Vec::new());
        for (table, number) in self.mirror.iter().zip(1..) {
            let mistake = match table.clone().try_into::<MirrorEntry>() {
                Err(error) => Some(format!("{}; this mirror is not updated", error.message())),
                Ok(entry) if entries.iter().any(|it| it.destination == entry.destination) => {
                    Some("an earlier entry has the same destination: remove one".to_owned())
                }
                Ok(entry) => entries.push_mut(entry).check().err().map(|it| it.to_string()),
            };
            mistakes.extend(mistake.map(|it| format!("[[mirror]] {number}: {it}")));
        }
        (entries, mistakes)
    }

    /// Removes the entries with these destinations. Returns true if there were any.
    pub fn remove(&mut self, is_removed: impl Fn(&Path) -> bool) -> bool {
        let is_meant = |table: &mut Table| {
            table
                .get("destination")
                .and_then(Value::as_str)
                .is_some_and(|it| is_removed(it.as_ref()))
        };
        self.mirror.extract_if(.., is_meant).count() > 0
    }

    pub fn add(&mut self, entry: &MirrorEntry) -> anyhow::Result<()> {
        self.mirror.push(entry.check()?);
        Ok(())
    }
}

impl MirrorEntry {
    /// Fails if the entry cannot work as intended. Returns its form in the file.
    pub fn check(&self) -> anyhow::Result<Table> {
        ensure!(
            self.every_s > 0,
            "`every_s = 0` starts a run every second: set a period such as \"1h\", or remove the entry"
        );
        ensure!(
            self.source.is_absolute() && self.destination.is_absolute(),
            "`source` and `destination` must be absolute paths of mounted directories"
        );
        ensure!(
            self.at.is_none() || self.every_s.is_multiple_of(DAY_S),
            "a time of day needs a period of whole days: set one such as \"1d\", or omit the time"
        );
        Table::try_from(self).context("a schedule needs paths in UTF-8, and a realistic period")
    }
}

/// Stored schedules may have the number 0, so that still runs. `"off"` must not mean the same.
fn period<'de, D: Deserializer<'de>>(file: D) -> Result<u64, D::Error> {
    let value = Value::deserialize(file)?;
    let is_number = value.is_integer();
    let seconds = values::seconds(value).map_err(|error| D::Error::custom(error.message()))?;
    let advice = "`every_s` must be a period such as \"1h\"";
    seconds.filter(|seconds| *seconds > 0 || is_number).ok_or_else(|| D::Error::custom(advice))
}

mod time_of_day {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::TimeOfDay;

    #[expect(clippy::ref_option, clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub(super) fn serialize<S: Serializer>(
        at: &Option<TimeOfDay>,
        file: S,
    ) -> Result<S::Ok, S::Error> {
        at.map(|at| at.to_string()).serialize(file)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        file: D,
    ) -> Result<Option<TimeOfDay>, D::Error> {
        String::deserialize(file)?.parse().map(Some).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_byte_stops_only_an_entry_that_has_it_in_a_value() {
        let dir = tempfile::tempdir().unwrap();
        let entry = |rest: &[u8]| [b"[[mirror]]\nsource = '/s'\nevery_s = 5\n", rest].concat();
        let text = [entry(b"destination = '/a' # caf\xe9\n"), entry(b"destination = '/caf\xe9'\n")];
        std::fs::write(dir.path().join(MirrorsFile::NAME), text.concat()).unwrap();
        let (entries, _) = MirrorsFile::salvage(dir.path()).validate();
        assert_eq!(Vec::from_iter(entries.iter().map(|it| &it.destination)), [Path::new("/a")]);
    }

    #[test]
    fn a_mistake_affects_only_its_own_entry() {
        let entry = |(destination, every)| {
            format!("[[mirror]]\nsource = '/s'\ndestination = '{destination}'\nevery_s = {every}\n")
        };
        let all =
            [("/a", "'1h'"), ("/b", "0"), ("/c", "'off'"), ("/d", "-1"), ("/a", "5"), ("e", "7")];
        let file: MirrorsFile = toml::from_str(&all.map(entry).concat()).unwrap();
        let (entries, mistakes) = file.validate();
        assert_eq!(Vec::from_iter(entries.iter().map(|it| it.every_s)), [3600, 0, 7]);
        assert_eq!(
            Vec::from_iter(mistakes.iter().map(|it| &it[11..12])),
            ["2", "3", "4", "5", "6"]
        );
    }
}
