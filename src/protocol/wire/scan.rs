//! The progress of the scan with which a server starts.
//!
//! A server reports it as text in the heartbeat's `trouble`, whose format has no other field for it.
//! The monitors and commands recognize the text, and show it as a scan instead of a disk's failure.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

const PREFIX: &str = "it is still scanning the disk (";

/// The stages of a scan, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScanStage {
    /// Reads the pack segments.
    Packs,
    /// Lists the directories of the large shards.
    Directories,
    /// Loads the cache of heads.
    Cache,
    /// Compares random entries of the cache with their files.
    Sample,
    /// Reads the heads that the cache did not have.
    Heads,
}

/// The progress of a scan. The numbers refer to its current stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanProgress {
    pub stage: ScanStage,
    pub done: u64,
    pub total: u64,
    /// `None` until the stage's rate is known.
    pub seconds_left: Option<u64>,
}

impl ScanStage {
    const ALL: [Self; 5] = [Self::Packs, Self::Directories, Self::Cache, Self::Sample, Self::Heads];

    /// Names the things that the stage counts.
    pub fn unit(self) -> &'static str {
        match self {
            Self::Packs => "packs",
            Self::Directories => "directories",
            Self::Cache => "bytes of its cache",
            Self::Sample => "sampled shards",
            Self::Heads => "shards",
        }
    }
}

impl ScanProgress {
    pub fn to_trouble(self) -> String {
        let Self { stage, done, total, seconds_left } = self;
        let left = seconds_left.map(|left| format!(", {left} s left")).unwrap_or_default();
        format!("{PREFIX}{done} of {total} {}{left})", stage.unit())
    }

    /// Returns the progress in a server's `trouble`, or `None` if that is a disk's failure.
    pub fn from_trouble(trouble: &str) -> Option<Self> {
        let text = trouble.strip_prefix(PREFIX)?.strip_suffix(')')?;
        let (counts, seconds_left) = match text.split_once(", ") {
            Some((counts, left)) => (counts, Some(left.strip_suffix(" s left")?.parse().ok()?)),
            None => (text, None),
        };
        let (done, rest) = counts.split_once(" of ")?;
        let (total, unit) = rest.split_once(' ')?;
        let stage = ScanStage::ALL.into_iter().find(|stage| stage.unit() == unit)?;
        Some(Self { stage, done: done.parse().ok()?, total: total.parse().ok()?, seconds_left })
    }
}

/// The JSON form of a server's `trouble`, in which a scan has its own field.
#[derive(Serialize, Deserialize)]
pub(super) struct TroubleJson {
    trouble: Option<String>,
    scan: Option<ScanProgress>,
}

impl TroubleJson {
    pub(super) fn serialize_from<S: Serializer>(
        trouble: &Option<String>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let scan = trouble.as_deref().and_then(ScanProgress::from_trouble);
        Self { trouble: trouble.clone().filter(|_| scan.is_none()), scan }.serialize(serializer)
    }

    pub(super) fn deserialize_into<'a, D: Deserializer<'a>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        let Self { trouble, scan } = Self::deserialize(deserializer)?;
        Ok(trouble.or_else(|| scan.map(ScanProgress::to_trouble)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::wire::admin::ServerStatus;
    use crate::wire::machines::samples::server;

    const PROGRESS: ScanProgress =
        ScanProgress { stage: ScanStage::Heads, done: 12, total: 34, seconds_left: Some(56) };

    #[test]
    fn progress_survives_as_text_and_a_failure_is_not_mistaken_for_it() {
        let text = "it is still scanning the disk (12 of 34 shards, 56 s left)";
        assert_eq!(PROGRESS.to_trouble(), text, "later releases must understand this text");
        for stage in ScanStage::ALL {
            for seconds_left in [None, Some(0)] {
                let progress = ScanProgress { stage, seconds_left, ..PROGRESS };
                assert_eq!(ScanProgress::from_trouble(&progress.to_trouble()), Some(progress));
            }
        }
        assert_eq!(ScanProgress::from_trouble("Read-only file system (os error 30)"), None);
    }

    #[test]
    fn json_shows_a_scan_and_a_failure_in_separate_fields() {
        let fields = |trouble: Option<String>| {
            let status = ServerStatus { trouble, ..server("a", 1) };
            let json = serde_json::to_value(&status).unwrap();
            assert_eq!(serde_json::from_value::<ServerStatus>(json.clone()).unwrap(), status);
            [json.get("trouble").cloned().unwrap(), json.get("scan").cloned().unwrap()]
        };
        let scan = json!({ "stage": "heads", "done": 12, "total": 34, "seconds_left": 56 });
        assert_eq!(fields(Some(PROGRESS.to_trouble())), [json!(null), scan]);
        assert_eq!(fields(Some("broken".to_owned())), [json!("broken"), json!(null)]);
        assert_eq!(fields(None), [json!(null), json!(null)]);
    }
}
