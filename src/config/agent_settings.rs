//! Validates `agent.toml`, and keeps its last valid version, so that a typo cannot end the alerts.

use std::path::{Path, PathBuf};

use anyhow::bail;
use rustix::fs::{Access, access};

use super::{AgentFile, ConfigFile};

/// The directory, below the agent's, with the last valid version.
const LAST_VALID: &str = "last-valid";

impl AgentFile {
    /// Like [`ConfigFile::load`], but also fails if the notification program cannot be run.
    pub fn load_valid(dir: &Path) -> anyhow::Result<Self> {
        let file = Self::load(dir)?;
        match file.notify.as_deref().and_then(why_not_runnable) {
            Some(why) => bail!("`notify` in {} {why}", dir.join(Self::NAME).display()),
            None => Ok(file),
        }
    }

    /// Returns the settings, with the last valid values in place of invalid ones.
    pub fn last_valid(dir: &Path) -> Option<Self> {
        Self::load_valid(dir).ok().or_else(|| {
            let kept = Self::load(&dir.join(LAST_VALID)).ok();
            match Self::load(dir) {
                Ok(file) => Some(Self { notify: kept.and_then(|kept| kept.notify), ..file }),
                Err(_) => kept,
            }
        })
    }

    /// Saves these settings for [`Self::last_valid`].
    pub fn keep(&self, dir: &Path) -> anyhow::Result<()> {
        let home = dir.join(LAST_VALID);
        if Self::load(&home).ok().as_ref() != Some(self) {
            std::fs::create_dir_all(&home)?;
            self.save(&home)?;
        }
        Ok(())
    }
}

/// The result never quotes the value, which may be a URL with a secret: all users can read
/// `status`.
fn why_not_runnable(program: &Path) -> Option<&'static str> {
    let text = program.to_string_lossy();
    let search = std::env::var_os("PATH").unwrap_or_default();
    let mut places: Vec<PathBuf> = match text.contains('/') {
        true => vec![program.to_owned()],
        false => std::env::split_paths(&search).map(|dir| dir.join(program)).collect(),
    };
    places.retain(|path| path.is_file());
    Some(match &*text {
        _ if places.iter().any(|path| access(path, Access::EXEC_OK).is_ok()) => return None,
        _ if !places.is_empty() => "names a file that is not executable: run `chmod +x` on it",
        "" => "is empty: name a program, or remove the line",
        text if text.starts_with('~') => "begins with ~: write the program's full path",
        text if text.contains(' ') => {
            "names no program, and takes no arguments: put the command into a script, and name that"
        }
        text if text.contains("://") || text.contains('@') => {
            "is an address, but must name a program: docs/monitoring.md has scripts for mail and for a webhook"
        }
        _ => "names no program: write the full path of an executable file",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_setting_is_explained_and_the_last_valid_one_stays() {
        let dir = tempfile::tempdir().unwrap();
        let set = |value: &str| {
            let text = format!("listen = \"host:1\"\nnotify = {value}\n");
            std::fs::write(dir.path().join(AgentFile::NAME), text).unwrap();
            AgentFile::load_valid(dir.path())
        };
        set("'sh'").expect("it is in PATH").keep(dir.path()).unwrap();
        for (value, why) in [
            ("/bin/sh", "straight quotes"),
            ("'me@example.org'", "is an address"),
            ("'https://example.org/secret'", "is an address"),
            ("'~/tell.sh'", "begins with ~"),
            ("''", "is empty"),
            ("'/bin/sh -c true'", "no arguments"),
            ("'/etc/passwd'", "not executable"),
            ("'/bin'", "names no program"),
        ] {
            let error = set(value).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("secret"), "{value}: {error}");
            assert_eq!(AgentFile::last_valid(dir.path()).unwrap().notify, Some("sh".into()));
        }
    }
}
