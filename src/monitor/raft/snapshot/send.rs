//! The sending side of a snapshot transfer.

use std::time::Duration;

use super::super::network::{DELIVERY_TIMEOUT, Route};
use super::super::state;
use super::super::transport::Unreached;
use super::super::types::{self, Snapshot};
use super::spool::{Checksum, write_pair};
use super::{StateImage, Transfers};
use crate::store::{Read, StoreError, prefix_end};
use okapifs_protocol::wire::peers::{Answer, Ask, Chunk, Spooled, StateEnd, Vote};
use okapifs_runtime::knob;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::task;

/// Every chunk except the last holds at least this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// How many times a chunk is sent before the transfer is abandoned.
const TRIES_MAX: u32 = 5;
/// The delay between retries, and between checks of whether the snapshot is installed.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Sends a snapshot, and returns the receiver's vote once the receiver has installed it.
pub(in super::super) async fn send(
    route: Route,
    transfers: &Transfers,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<Vote, Unreached> {
    let applied = snapshot.meta.last_log_id.ok_or_else(|| failed("it is empty"))?;
    let end = StateEnd {
        applied: types::position(applied),
        members: state::encoded_members(&snapshot.meta.last_membership).to_vec(),
        crc: 0,
    };
    log::info!("sending the whole state up to entry {}", applied.index);
    let StateImage::Frozen(state) = snapshot.snapshot else {
        return Err(failed("it is not this member's own state"));
    };
    let mut reading = Some(task::blocking(move || read_chunk(state, Vec::new())));
    let mut transfer = Transfer { route, vote, id: SystemRandom.u64(), offset: 0 };
    let mut checksum = Checksum::new();
    while let Some(read) = reading {
        let (bytes, rest) = read.await.map_err(failed)?.map_err(failed)?;
        // The next chunk is read while this one is sent.
        reading = rest.map(|(state, from)| task::blocking(move || read_chunk(state, from)));
        checksum.update(&bytes);
        if let Some(vote) = transfer.send(bytes, None).await? {
            return Ok(vote);
        }
        transfers.advanced();
    }
    let end = StateEnd { crc: checksum.value(), ..end };
    loop {
        let installed = transfer.send(Vec::new(), Some(end.clone())).await?;
        transfers.advanced();
        if let Some(vote) = installed {
            return Ok(vote);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// A frozen state, and the first key that is still to be sent.
type Rest = (Box<dyn Read + Send>, Vec<u8>);

/// Reads one chunk of pairs, beginning at the key `from`.
fn read_chunk(
    state: Box<dyn Read + Send>,
    from: Vec<u8>,
) -> Result<(Vec<u8>, Option<Rest>), StoreError> {
    let (mut bytes, mut next) = (Vec::new(), None);
    for pair in state.scan(&from, &prefix_end(&[])) {
        let pair = pair?;
        if bytes.len() >= knob(CHUNK_BYTES, 1 << 10) {
            next = Some(pair.0.to_vec());
            break;
        }
        write_pair(&mut bytes, &pair);
    }
    Ok((bytes, next.map(|next| (state, next))))
}

/// An outgoing snapshot transfer.
struct Transfer {
    route: Route,
    vote: Vote,
    id: u64,
    offset: u64,
}

impl Transfer {
    /// Sends a chunk, with retries. Returns the receiver's vote if the transfer is finished.
    async fn send(
        &mut self,
        bytes: Vec<u8>,
        end: Option<StateEnd>,
    ) -> Result<Option<Vote>, Unreached> {
        let length = bytes.len() as u64;
        let chunk = Chunk { vote: self.vote, transfer: self.id, offset: self.offset, bytes, end };
        match self.insist(chunk).await? {
            Spooled::More | Spooled::Installing => {
                self.offset += length;
                Ok(None)
            }
            Spooled::Installed(vote) => Ok(Some(vote)),
            Spooled::Restart => Err(failed("the receiver has lost the data that was sent")),
        }
    }

    async fn insist(&self, chunk: Chunk) -> Result<Spooled, Unreached> {
        let mut tries = 1;
        loop {
            match self.route.ask(Ask::Chunk(chunk.clone()), DELIVERY_TIMEOUT).await {
                Ok(Answer::Spooled(spooled)) => return Ok(spooled),
                Ok(_) => return Err(self.route.nonsense()),
                Err(error) if tries == TRIES_MAX => return Err(error),
                Err(_) => tries += 1,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn failed(error: impl ToString) -> Unreached {
    Unreached(error.to_string())
}
