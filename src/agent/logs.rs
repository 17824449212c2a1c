//! Rotates the daemons' log files, and reads their last lines.
//!
//! A daemon's log is its standard error, which several processes may share and none can reopen. So
//! a long `NAME.log` is copied to `NAME.log.1` and truncated, as logrotate's `copytruncate` does.
//! The processes append, so they continue at the start of the file.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use okapifs_runtime::system::files::remove_if_exists;
use okapifs_runtime::task;

/// A log is rotated when it exceeds this size.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// At most this much of a log's end is kept when it is rotated.
const KEPT_BYTES_MAX: u64 = 2 * LOG_BYTES_MAX;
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
        && let Err(error) = rotate(&log)
    {
        log::warn!("{} cannot be rotated, so truncate it by hand: {error}", log.display());
    }
}

/// Truncates the log only once its copy is complete.
fn rotate(log: &Path) -> io::Result<()> {
    let mut file = File::options().read(true).write(true).open(log)?;
    let (found, older) = (file.metadata()?, older(log));
    remove_if_exists(&older)?;
    let mut copy = File::options().write(true).create_new(true).mode(found.mode()).open(&older)?;
    file.seek(SeekFrom::Start(found.len().saturating_sub(KEPT_BYTES_MAX)))?;
    // This also copies the lines that arrive meanwhile, unless they never stop.
    match io::copy(&mut (&file).take(KEPT_BYTES_MAX + LOG_BYTES_MAX), &mut copy) {
        Ok(_) => file.set_len(0),
        // A partial copy would keep a full disk full.
        Err(error) => remove_if_exists(&older).and(Err(error)),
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

    /// Opens a private log for appending, as a daemon does. Extends it to `bytes` with a hole, and
    /// then writes one line.
    fn log_of(path: &Path, bytes: u64) -> File {
        let mut log = File::options().create(true).append(true).mode(0o600).open(path).unwrap();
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
    fn only_a_long_log_is_rotated_and_its_writer_continues() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("server-1.log");
        log_of(&path, LOG_BYTES_MAX / 2);
        look_after(path.clone());
        assert!(!older(&path).exists());

        fs::write(older(&path), "the previous copy").unwrap();
        let mut log = log_of(&path, 1 << 40);
        look_after(path.clone());
        let copy = fs::metadata(older(&path)).unwrap();
        assert_eq!((copy.len(), copy.mode() & 0o777), (KEPT_BYTES_MAX, 0o600));
        assert_eq!(last_line(&path).as_deref(), Some("the last words"));
        log.write_all(b"a new line\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "a new line\n");
    }
}
