//! The basic types that all other layers share: identifiers, attributes, units, limits and the
//! errno table.
//!
//! This folder performs no I/O and makes no decisions. It lets parts of OkapiFS that never import
//! each other, such as the monitor and the server, use the same types, such as `StripeId`.

#![allow(missing_docs, reason = "a field that its name and type explain needs no sentence")]

pub mod acl;
mod attr;
mod class;
mod cluster;
mod errno;
pub mod gates;
mod ids;
pub mod level;
pub mod limits;
mod lock;
mod lock_table;
pub mod recovery;
pub mod scale;
pub mod sealed;
pub mod space;
mod stripe;
mod ticket;
pub mod timing;
mod trust;
mod volume;

pub use attr::{Attr, FileKind, Timestamp};
pub use class::StorageClass;
pub use cluster::{
    DiskRoom, Health, MonitorRole, PlacementMap, Position, ServerChanges, ServerDuty, ServerEntry,
    ServerState, Weight,
};
pub use errno::Errno;
pub use gates::{Gate, Gates};
pub use ids::{
    ClusterId, DataVersion, Epoch, Incarnation, Ino, LeaseStamp, LockOwner, MonitorId, OpSeq,
    ServerId, SessionId, ShardIndex, Slot, SlotSeq, StripeId, VolumeId,
};
pub use level::{Levels, Program};
pub use lock::{Conflict, HeldRanges, LockKind, LockMode, LockRange, LockRequest};
pub use lock_table::LockTable;
pub use recovery::{RecoveryNotice, SignedNotice};
pub use sealed::{KeyId, Seal, Sealing, Secret};
pub use stripe::{Codec, Extent, ShardHash, ShardPlace, StripePiece, StripeRecord, Width};
pub use ticket::{Operation, SignedTicket, TICKETS_MAX, Ticket, TicketKey};
pub use timing::TICKET_LIFE;
pub use trust::{
    ClientPolicy, IdRange, KeyHash, MonitorGrant, NOBODY, TokenGrant, TokenHash, TokenRole,
    TokenUse,
};
pub use volume::{Limit, RoomKind, VolumeChanges, VolumeEntry, VolumePolicy};
