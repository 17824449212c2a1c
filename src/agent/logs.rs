//! Rotates the daemons' log files, and reads their last lines.
//!
//! A daemon's log is its standard error, which several processes may share. A long `NAME.log` is
//! renamed to `NAME.log.1`, and each process [follows](okapifs_runtime::system::log_writer) to a
//! new file before its next line.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use okapifs_runtime::task;

/// A log is rotated when it exceeds this size.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// The number of bytes at the end of a log that are searched for its last line.
const TAIL_BYTES: u64 = 64 << 10;
const ROTATE_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps rotating all logs in a directory.
pub async fn rotate_all(dir: PathBuf) {
    repeat(move || {
        let listed = fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = listed.unwrap_or_else(|error| {
            log::warn!("no log is rotated: check the directory {}: {error}", dir.display());
            Vec::new()
        });
        let paths = entries.iter().map(fs::DirEntry::path);
        paths.filter(|path| path.extension().is_some_and(|is| is == "log")).for_each(look_after);
    })
    .await;
}

/// Keeps rotating one log, if it exists.
pub async fn rotate_one(log: PathBuf) {
    repeat(move || look_after(log.clone())).await;
}

async fn repeat(job: impl Fn() + Clone + Send + 'static) {
    while task::blocking(job.clone()).await.is_ok() {
        tokio::time::sleep(ROTATE_INTERVAL).await;
    }
}

fn look_after(log: PathBuf) {
    if fs::metadata(&log).is_ok_and(|file| file.len() > LOG_BYTES_MAX)
        && let Err(error) = fs::rename(&log, older(&log))
    {
        log::warn!("{} cannot be rotated, so truncate it by hand: {error}", log.display());
    }
}

fn older(log: &Path) -> PathBuf {
    log.with_extension("log.1")
}

/// Returns the last non-empty line of a log, without the `okapifs: ` prefix.
pub fn last_line(log: &Path) -> Option<String> {
    [log, &older(log)].into_iter().find_map(|path| {
        let tail = tail(path).ok()?;
        let text = String::from_utf8_lossy(&tail);
        let line = text.lines().rev().find(|line| !line.trim().is_empty())?;
        Some(line.strip_prefix("okapifs: ").unwrap_or(line).to_owned())
    })
}

fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut tail) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
    file.take(TAIL_BYTES).read_to_end(&mut tail)?;
    Ok(tail)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Opens a log for appending, as a daemon does. Extends it to `bytes` with a hole, and then
    /// writes one line.
    fn log_of(path: &Path, bytes: u64) -> File {
        let mut log = File::options().create(true).append(true).open(path).unwrap();
        log.set_len(bytes).unwrap();
        log.write_all(b"\nokapifs: the last words\n\n").unwrap();
        log
    }

    #[test]
    fn the_last_line_of_a_log_that_exceeds_the_memory_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server-1.log");
        assert_eq!(last_line(&path), None);
        log_of(&path, 1 << 40);
        assert_eq!(last_line(&path).as_deref(), Some("the last words"));
    }

    #[test]
    fn only_a_long_log_is_rotated_and_no_line_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server-1.log");
        log_of(&path, LOG_BYTES_MAX / 2);
        look_after(path.clone());
        assert!(!older(&path).exists());

        fs::write(older(&path), "the previous copy").unwrap();
        let mut log = log_of(&path, 1 << 40);
        look_after(path.clone());
        log.write_all(b"a line at that instant\n").unwrap();
        assert!(fs::metadata(older(&path)).unwrap().len() > 1 << 40);
        assert_eq!(last_line(&path).as_deref(), Some("a line at that instant"));
    }
}
