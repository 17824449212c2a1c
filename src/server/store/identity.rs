//! The identity file, which records the cluster and the server that a directory belongs to.
//!
//! ```text
//! okapifs server directory
//! cluster 0123456789abcdef0123456789abcdef
//! incarnation 0
//! server 17                  (or none, before the first registration)
//! epoch 3                    the epoch of the latest registration
//! state 123456               the latest metadata state that the monitors have reported
//! deleting allowed           (or held: the monitors had an older state, see `membership`)
//! crc 89abcdef               CRC32C of the preceding lines
//! ```
//!
//! The file is human-readable. If it is missing or damaged, it is recreated: the shards name their
//! cluster, and the monitors identify the server by the name in its certificate.

use std::io;

use super::notes::{self, sealed, unsealed};
use okapifs_protocol::types::{ClusterId, Epoch, Incarnation, OpSeq, ServerId};
use okapifs_runtime::disk::Disk;

pub(super) const PATH: &str = "identity";
const TITLE: &str = "okapifs server directory";

/// The contents of a server directory's identity file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster that the directory belongs to.
    pub cluster: ClusterId,
    /// The cluster's last known incarnation.
    pub incarnation: Incarnation,
    /// The server's id, once it has one.
    pub server: Option<ServerId>,
    /// The epoch of the server's latest registration.
    pub epoch: Epoch,
    /// The latest metadata state that the monitors have reported.
    pub state: OpSeq,
    /// True if deletions are suspended until an administrator allows them.
    pub deleting_held: bool,
}

impl Identity {
    /// The identity of a new directory.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            incarnation: Incarnation(0),
            server: None,
            epoch: Epoch(0),
            state: OpSeq(0),
            deleting_held: false,
        }
    }

    /// Reads the identity file. Returns `None` if it is missing or its content is damaged.
    pub(super) fn read(disk: &dyn Disk) -> io::Result<Option<Self>> {
        let Some(text) = notes::try_read(disk, PATH)? else { return Ok(None) };
        let identity = Self::parse(&text);
        if identity.is_none() {
            log::warn!("the file {PATH} is damaged and will be written again");
        }
        Ok(identity)
    }

    /// Writes the identity file durably.
    pub(super) fn write(&self, disk: &dyn Disk) -> io::Result<()> {
        notes::write(disk, PATH, &self.text())
    }

    fn text(&self) -> String {
        let server = self.server.map_or("none".into(), |id| id.to_string());
        let deleting = if self.deleting_held { "held" } else { "allowed" };
        sealed(format!(
            "{TITLE}\ncluster {}\nincarnation {}\nserver {server}\nepoch {}\nstate {}\ndeleting {deleting}\n",
            self.cluster, self.incarnation, self.epoch, self.state
        ))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut values = unsealed(text)?.lines().skip(1).map(|line| line.split_once(' '));
        let mut value = |name: &str| {
            let (found, value) = values.next()??;
            (found == name).then_some(value)
        };
        Some(Self {
            cluster: ClusterId::parse(value("cluster")?)?,
            incarnation: Incarnation(value("incarnation")?.parse().ok()?),
            server: match value("server")? {
                "none" => None,
                id => Some(ServerId(id.parse().ok()?)),
            },
            epoch: Epoch(value("epoch")?.parse().ok()?),
            state: OpSeq(value("state")?.parse().ok()?),
            deleting_held: value("deleting")? == "held",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_reads_back_and_notices_damage() {
        let identity = Identity {
            server: Some(ServerId(17)),
            epoch: Epoch(3),
            state: OpSeq(99),
            deleting_held: true,
            ..Identity::new(ClusterId(5))
        };
        let text = identity.text();
        assert_eq!(Identity::parse(&text), Some(identity));
        let other = Identity::new(ClusterId(6));
        assert_eq!(Identity::parse(&other.text()), Some(other));
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let flipped = String::from_utf8(bytes).unwrap();
            assert_eq!(Identity::parse(&flipped), None, "{flipped}");
            assert_eq!(Identity::parse(&text[..at]), None);
        }
    }
}
