//! Stores this monitor's parts (secret shares) of the master key, in one file
//! `tls/part-TERM-NUMBER` for each dealing. The parts never appear in a log, store or backup.
//!
//! ```text
//! "OKAPIKP1"  the encoded Part  CRC32C of that, u32
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use okapifs_protocol::wire::keys::{Dealing, Part, PartsOrder};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::system::files::{sync_dir, write_atomic};
use okapifs_runtime::task;

const MAGIC: &[u8] = b"OKAPIKP1";

/// Carries out the leader's order, and returns the intact parts that are stored afterwards.
pub(super) async fn obey(dir: PathBuf, order: PartsOrder) -> io::Result<Vec<Part>> {
    task::blocking(move || {
        if let PartsOrder::Keep(part) = &order {
            write(&dir, part)?;
        }
        let mut parts = Vec::new();
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            let Some(dealing) = dealing_of(&path) else { continue };
            if matches!(order, PartsOrder::DropBefore(kept) if dealing < kept) {
                wipe(&path).and_then(|()| sync_dir(&dir))?;
            } else if path.extension().is_none() {
                parts.extend(read(&path));
            }
        }
        Ok(parts)
    })
    .await?
}

/// Wipes all parts, once this monitor is no longer a member.
pub(crate) async fn wipe_all(dir: PathBuf) -> io::Result<()> {
    let never = Dealing { term: u64::MAX, number: u64::MAX };
    obey(dir, PartsOrder::DropBefore(never)).await.map(drop)
}

/// Parses the dealing from a part's file name, including a temporary file left by a crash.
fn dealing_of(path: &Path) -> Option<Dealing> {
    let (term, number) = path.file_stem()?.to_str()?.strip_prefix("part-")?.split_once('-')?;
    Some(Dealing { term: term.parse().ok()?, number: number.parse().ok()? })
}

fn write(dir: &Path, part: &Part) -> io::Result<()> {
    let body = Zeroizing::new(encode(part));
    let all = Zeroizing::new([MAGIC, &body, &crc_fast::crc32_iscsi(&body).to_le_bytes()].concat());
    let Dealing { term, number } = part.dealing;
    write_atomic(&dir.join(format!("part-{term}-{number}")), &all, 0o600)
}

fn read(path: &Path) -> Option<Part> {
    let part = fs::read(path).ok().map(Zeroizing::new).and_then(|all| {
        let (body, crc) = all.strip_prefix(MAGIC)?.split_last_chunk()?;
        decode(body).ok().filter(|_| crc_fast::crc32_iscsi(body) == u32::from_le_bytes(*crc))
    });
    if part.is_none() {
        log::warn!("{} is damaged: the leader gives this monitor another part", path.display());
    }
    part
}

/// Overwrites a file and then removes it. Overwriting helps on filesystems that write in place.
fn wipe(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    file.write_all(&[0; 512]).and_then(|()| file.sync_all())?;
    fs::remove_file(path)
}
