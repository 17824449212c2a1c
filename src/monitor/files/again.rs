//! Rewrites the newest log file at start-up, in case a sync failed in the previous process.
//!
//! The kernel reports a failed page write once, and then treats the page as clean. The process that
//! received the error stops. The next process reads the intended content from the page cache and
//! syncs it successfully, but the next power cut loses the page, leaving a hole below entries that
//! have been acknowledged since. Such pages cannot be told from others, so the newest file is
//! always copied. The copy replaces the original only once it is durable. So whenever the machine
//! crashes, there is one complete file, and the old file was never modified. Older files were
//! durable before their successor was started.
//!
//! If there is no space for a copy, the file's pages are dropped from the page cache instead. Reads
//! then return the content on disk, which includes everything that was ever acknowledged.

use std::io;
use std::path::Path;

use super::Files;
use okapifs_runtime::disk::is_full;

/// The copy's temporary name, until it replaces the original.
const NAME: &str = "again";

/// Ensures that a file's content on disk matches the content that reads return. With `lays_out`,
/// trailing zeros are written too if there is space, instead of becoming a hole.
pub(crate) fn write_again(files: &Files, name: &str, lays_out: bool) -> io::Result<()> {
    let bytes = files.read(name)?;
    let written = without_zeros(&bytes);
    if written.is_empty() {
        return Ok(());
    }
    let laid_out = lays_out.then_some(&bytes[..]);
    for content in laid_out.into_iter().chain([written]) {
        match replace(files, name, content, bytes.len() as u64) {
            Err(error) if is_full(&error) => {}
            replaced => return replaced,
        }
    }
    log::warn!(
        "{name} is not copied, because the disk is full: entries that are not on the disk are discarded"
    );
    files.remove_left(NAME)?;
    files.forget_pages(name)
}

/// Like [`write_again`], for a file in any directory. Trailing zeros become a hole.
pub(crate) fn write_file_again(path: &Path) -> io::Result<()> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    write_again(&Files::open(dir)?, &name.to_string_lossy(), false)
}

/// Strips trailing zeros. They make up most of a preallocated file, so they are compared a block at
/// a time.
fn without_zeros(bytes: &[u8]) -> &[u8] {
    const ZEROS: [u8; 4096] = [0; 4096];
    let blocks = bytes.rchunks(ZEROS.len()).take_while(|block| **block == ZEROS[..block.len()]);
    let bytes = &bytes[..bytes.len() - blocks.map(<[u8]>::len).sum::<usize>()];
    let last = bytes.iter().rposition(|byte| *byte != 0);
    last.map_or(&[], |last| &bytes[..=last])
}

fn replace(files: &Files, name: &str, content: &[u8], length: u64) -> io::Result<()> {
    files.remove_left(NAME)?;
    files.write_at(NAME, 0, content)?;
    files.truncate(NAME, length)?;
    files.sync(NAME)?;
    files.rename(NAME, name)?;
    files.sync_dir()
}
