//! Encodes the headers of a tar archive in the GNU format, which all common tools read.
//!
//! An archive is a sequence of 512-byte blocks. Each member has a header block, followed by its
//! content padded with zeros. Two blocks of zeros end the archive.
//!
//! `tar::Builder` is not used, because it normalizes link targets and cuts long names as UTF-8. An
//! archive must keep the exact bytes of both.

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tar::{EntryType, Header};

const BLOCK_BYTES: usize = 512;
/// A longer name or link target is stored in an extra member before the header.
const NAME_BYTES: usize = 100;

pub(super) const END: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];

#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    File,
    Folder,
    Link(&'a Path),
}

/// Returns the blocks that precede a member's content.
pub(super) fn header(path: &Path, kind: Kind<'_>, found: &Metadata) -> Vec<u8> {
    let path = path.as_os_str().as_bytes();
    let (flag, name, size, link) = match kind {
        Kind::File => (EntryType::Regular, path.to_vec(), found.len(), [].as_slice()),
        Kind::Folder => (EntryType::Directory, [path, b"/"].concat(), 0, [].as_slice()),
        Kind::Link(to) => (EntryType::Symlink, path.to_vec(), 0, to.as_os_str().as_bytes()),
    };
    let mut blocks = Vec::new();
    for (flag, text) in [(EntryType::GNULongName, name.as_slice()), (EntryType::GNULongLink, link)]
    {
        if text.len() > NAME_BYTES {
            let size = text.len() as u64 + 1;
            blocks.extend(block(flag, [b"././@LongLink", b""], size, found));
            blocks.extend([text, &[0], padding(size)].concat());
        }
    }
    blocks.extend(block(flag, [&name, link], size, found));
    blocks
}

/// Returns the zeros that follow content of this size.
pub(super) fn padding(size: u64) -> &'static [u8] {
    &END[..(size.next_multiple_of(BLOCK_BYTES as u64) - size) as usize]
}

fn block(kind: EntryType, texts: [&[u8]; 2], size: u64, found: &Metadata) -> [u8; BLOCK_BYTES] {
    let mut header = Header::new_gnu();
    header.set_metadata(found);
    header.set_mode(found.mode() & 0o7777);
    header.set_entry_type(kind);
    header.set_size(size);
    let fields = header.as_old_mut();
    for (field, text) in [&mut fields.name, &mut fields.linkname].into_iter().zip(texts) {
        field.iter_mut().zip(text).for_each(|(to, from)| *to = *from);
    }
    // The crate has no times before 1970, which are stored in two's complement.
    if found.mtime() < 0 {
        fields.mtime.copy_from_slice(&i128::from(found.mtime()).to_be_bytes()[4..]);
    }
    header.set_cksum();
    *header.as_bytes()
}
