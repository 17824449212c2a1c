//! Tests that the formats of the log and the store stay readable.

use crate::monitor::founding::Founding;
use crate::monitor::namespace::command::Command;
use crate::monitor::namespace::records::{
    Authority, Client, Cluster, ContainerVolume, Counter, Dead, DeadShard, Described, EarlyDrop,
    Encryption, Entry, EventRecord, Evicted, Goodbye, Grant, Guard, History, Holding, Inode,
    InodeReservation, LinkName, LockDelegation, Locks, MachineRecord, Master, Member, MirrorRecord,
    Monitor, Move, Old, Orphan, Piece, Protection, Range, Receipt, Recovery, Reference,
    Reservation, Server, Session, Shard, SlotReply, Snapshot, Stripe, Token, TokenTerms, Usage,
    Volume, VolumeHome, Xattr,
};
use crate::wire::formats::{check, formats};

#[test]
fn formats_of_commands_and_records_are_those_of_their_level() {
    let found = formats![
        Command,
        Founding,
        Authority,
        Client,
        Cluster,
        ContainerVolume,
        Counter,
        Dead,
        DeadShard,
        Described,
        EarlyDrop,
        Encryption,
        Entry,
        Evicted,
        Goodbye,
        Grant,
        Guard,
        EventRecord,
        History,
        Holding,
        Inode,
        InodeReservation,
        LinkName,
        LockDelegation,
        Locks,
        Master,
        Member,
        MirrorRecord,
        Monitor,
        Move,
        Old,
        Orphan,
        Piece,
        Protection,
        Range,
        Receipt,
        Recovery,
        Reference,
        Reservation,
        Server,
        Session,
        Shard,
        SlotReply,
        Snapshot,
        Stripe,
        Token,
        TokenTerms,
        Usage,
        Volume,
        VolumeHome,
        MachineRecord,
        Xattr,
    ];
    check("monitor/namespace/formats.table", &found);
}
