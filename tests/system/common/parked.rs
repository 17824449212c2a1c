//! Reads the data that mounts have parked, without needing their cluster.

use std::path::Path;

use okapifs_client::parked::entry::Entry;

/// Returns each parked copy of a file's bytes, with zeros in its gaps.
pub(crate) fn copies(spool: &Path, ino: u64) -> Vec<Vec<u8>> {
    let entries = Entry::all(spool).expect("the spool can be read");
    // A mount may take a journal away at any moment.
    let files = entries.iter().flat_map(|entry| entry.files(None).unwrap_or_default());
    let content = |pieces: Vec<(u64, Vec<u8>)>| {
        let mut content = Vec::new();
        for (offset, bytes) in pieces {
            let range = offset as usize..offset as usize + bytes.len();
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(&bytes);
        }
        content
    };
    files.filter(|file| file.ino.0 == ino).map(|file| content(file.pieces)).collect()
}
