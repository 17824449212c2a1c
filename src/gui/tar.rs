//! Encodes the headers of a tar archive in the GNU format, which all common tools read.
//!
//! An archive is a sequence of 512-byte blocks. Each member has a header block, followed by its
//! content padded with zeros. Two blocks of zeros end the archive. Names and link targets are
//! stored as bytes, because they need not be UTF-8.
//!
//! | bytes | field | bytes | field |
//! |---|---|---|---|
//! | 0..100 | name | 136..148 | modification time |
//! | 100..108 | mode | 148..156 | checksum |
//! | 108..116 | user ID | 156 | type |
//! | 116..124 | group ID | 157..257 | link target |
//! | 124..136 | size | 257..265 | magic number |

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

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
        Kind::File => (b'0', path.to_vec(), found.len(), [].as_slice()),
        Kind::Folder => (b'5', [path, b"/"].concat(), 0, [].as_slice()),
        Kind::Link(to) => (b'2', path.to_vec(), 0, to.as_os_str().as_bytes()),
    };
    let mut blocks = Vec::new();
    for (flag, text) in [(b'L', name.as_slice()), (b'K', link)] {
        if text.len() > NAME_BYTES {
            let size = text.len() as u64 + 1;
            blocks.extend(Block { flag, name: b"././@LongLink", size, ..Block::default() }.bytes());
            blocks.extend([text, &[0], padding(size)].concat());
        }
    }
    let (mode, uid, gid, mtime) = (found.mode() & 0o7777, found.uid(), found.gid(), found.mtime());
    blocks.extend(Block { flag, name: &name, link, size, mode, uid, gid, mtime }.bytes());
    blocks
}

/// Returns the zeros that follow content of this size.
pub(super) fn padding(size: u64) -> &'static [u8] {
    &END[..(size.next_multiple_of(BLOCK_BYTES as u64) - size) as usize]
}

#[derive(Default)]
struct Block<'a> {
    flag: u8,
    name: &'a [u8],
    link: &'a [u8],
    size: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    mtime: i64,
}

impl Block<'_> {
    fn bytes(&self) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        for (start, text) in [(0, self.name), (157, self.link)] {
            let text = &text[..text.len().min(NAME_BYTES)];
            block[start..][..text.len()].copy_from_slice(text);
        }
        put_number(&mut block[100..108], self.mode.into());
        put_number(&mut block[108..116], self.uid.into());
        put_number(&mut block[116..124], self.gid.into());
        put_number(&mut block[124..136], self.size.into());
        put_number(&mut block[136..148], self.mtime.into());
        block[156] = self.flag;
        block[257..265].copy_from_slice(b"ustar  \0");
        // The checksum counts its own field as spaces.
        block[148..156].fill(b' ');
        let sum = block.iter().copied().map(i128::from).sum();
        put_number(&mut block[148..155], sum);
        block
    }
}

/// Writes octal digits and a NUL. A number that is negative or too large for that, such as a size
/// of 8 GiB, is written in big-endian two's complement with the top bit set.
fn put_number(field: &mut [u8], number: i128) {
    let digits = field.len() - 1;
    if (0..1 << (3 * digits)).contains(&number) {
        field.copy_from_slice(format!("{number:0digits$o}\0").as_bytes());
    } else {
        let bytes = number.to_be_bytes();
        field.copy_from_slice(&bytes[bytes.len() - 1 - digits..]);
        field[0] |= 0x80;
    }
}
