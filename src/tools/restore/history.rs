//! Finds out whether a path has history, so that an error can say why a version is missing.

use std::fmt;
use std::path::{Path, PathBuf};

use super::place::{Open, Place};
use super::snapshots::{VOLUME, if_shown};
use okapifs_runtime::system::beneath::PathError;
use okapifs_text::path::for_shell;

/// The observed state of the history at a path.
#[derive(Debug)]
pub enum History {
    /// `dir` is the nearest existing directory.
    On {
        dir: PathBuf,
    },
    /// `volume` is the volume's directory, if this mount shows it.
    Off {
        volume: Option<PathBuf>,
    },
    /// The caller may not read the setting, or the monitors did not answer.
    Unknown,
    NotMounted,
}

impl History {
    pub(super) fn at(path: &Path, open: Open<'_>) -> Result<Self, PathError> {
        let places = Place::by_volume(path, open)?.into_iter().next().unwrap_or_default();
        let Some(nearest @ Place { dir, .. }) = places.last() else { return Ok(Self::Unknown) };
        let id = match if_shown(dir.number("", VOLUME))? {
            Some(Some(id)) => id,
            Some(None) => return Ok(Self::NotMounted),
            None => return Ok(Self::Unknown),
        };
        let path_of = |place: &Place| place.dir.path_of("").components().collect::<PathBuf>();
        let is_top = |place: &&Place| {
            place.dir.number("", "user.okapifs.ino").is_ok_and(|ino| ino == Some(id))
        };
        Ok(match dir.number("", "user.okapifs.history") {
            Ok(Some(0)) => Self::Off { volume: places.iter().find(is_top).map(path_of) },
            Ok(Some(_)) => Self::On { dir: path_of(nearest) },
            Ok(None) | Err(_) => Self::Unknown,
        })
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const RULE: &str =
            "a version that existed for less than ten seconds may not be kept, and others expire";
        match self {
            Self::On { dir } => write!(
                f,
                "history is on, but {RULE}; `okapifs history {}` lists deleted files",
                for_shell(dir)
            ),
            Self::Off { volume } => write!(
                f,
                "history is off; `okapifs volume set {} --history 30d` turns history on for later changes",
                volume.as_deref().map_or_else(|| "VOLUME".to_owned(), for_shell)
            ),
            Self::Unknown => write!(f, "history may be off; even with history, {RULE}"),
            Self::NotMounted => f.write_str("it is not on an OkapiFS mount"),
        }
    }
}
