//! Small helpers that the unit tests of the monitors and the servers share.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::fs;
use std::path::Path;
use std::time::Duration;

use okapifs_protocol::codec::shard::StripeIdent;
use okapifs_protocol::crypto::{Authority, Credentials, Role};
use okapifs_protocol::types::{ClusterId, Incarnation, ShardIndex, StripeId, Timestamp, Width};
use okapifs_protocol::wire::shards::ShardId;

/// A reading of a monotonic clock, in seconds.
pub fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A reading of a monotonic clock, in milliseconds.
pub fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The first shard of a stripe.
pub fn shard(stripe: u64) -> ShardId {
    ShardId { stripe: StripeId(stripe), index: ShardIndex(0) }
}

/// A stripe of the cluster's incarnation 0, with this many data and parity shards.
pub fn ident(cluster: ClusterId, stripe: u64, data: u8, parity: u8) -> StripeIdent {
    let width = Width { data, parity };
    StripeIdent { cluster, incarnation: Incarnation(0), stripe: StripeId(stripe), width }
}

/// A new key, with a certificate that is issued at `time`.
pub fn issue(ca: &Authority, role: Role, name: &str, time: Timestamp) -> Credentials {
    let issued = ca.issue(role, name, time).unwrap();
    Credentials::from_pem(ca.cert_pem(), &issued.cert_pem, &issued.key_pem).unwrap()
}

/// Copies a directory tree. The copy of a running store is the state that a kill would leave.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
