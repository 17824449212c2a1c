//! Turns a surviving state into the first state of a new group of monitors, and decides when that
//! group may change files.
//!
//! [`refound`] runs once, inside `okapifs recover`, before the new monitor starts. The new group is
//! read-only until most servers follow it ([`followed`]). An old majority that still runs somewhere
//! then has at most a minority of the servers, and a server that returns with a newer backup can
//! still be taken into account by repeating the recovery.
//!
//! The new state takes over every revocation that any surviving state has. It ends all tokens and
//! sessions, and replaces the ticket keys.

use std::collections::BTreeSet;

use super::inodes::At;
use super::keys::{self, IdKind, Keyed};
use super::records::{
    Authority, Client, Cluster, Counter, Master, Member, Monitor, MonitorState, Origin, Recovery,
    Server, Token, VolumeHome,
};
use super::trust::MemberKey;
use super::txn::{Txn, exists, get, scan, take};
use super::{events, incarnations, servers};
use crate::store::{Batch, Read, StoreError, prefix_end};
use okapifs_protocol::crypto::{Certified, Identity, Role};
use okapifs_protocol::types::{
    ClientPolicy, Incarnation, MonitorId, OpSeq, ServerId, SignedNotice, StorageClass, TicketKey,
};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::recovery::{Following, Roster};

/// The key prefixes of a [`Roster`].
pub const ROSTER: [&str; 8] = [
    Authority::TAG,
    Client::TAG,
    Master::TAG,
    Member::TAG,
    VolumeHome::TAG,
    Monitor::TAG,
    Server::TAG,
    "meta/",
];

/// Everything that a recovery adds to the surviving state.
pub struct Refounding<'a> {
    pub signed: &'a SignedNotice,
    pub origin: Origin,
    pub accepted: OpSeq,
    /// The servers that the operator has named as lost.
    pub lost: BTreeSet<ServerId>,
    /// The servers that were not reached.
    pub unsurveyed: BTreeSet<ServerId>,
    /// `host:port` of all earlier monitors.
    pub retired: Vec<String>,
    /// The rosters of all states that were found.
    pub rosters: Vec<&'a dyn Read>,
    /// The authority's certificate, and its key sealed for the new monitor.
    pub authority: (String, Vec<u8>),
    pub monitor: (MemberKey, Profile),
    /// The other members on the new monitor's machine.
    pub neighbours: &'a [MemberKey],
    pub new_ticket_key: fn() -> TicketKey,
}

/// Returns the recovery from which this state comes.
pub fn recovery(read: &dyn Read) -> Result<Option<Recovery>, StoreError> {
    get(read, &keys::recovery())
}

pub fn roster(read: &dyn Read) -> Result<Roster, StoreError> {
    let pairs =
        ROSTER.iter().flat_map(|tag| read.scan(tag.as_bytes(), &prefix_end(tag.as_bytes())));
    pairs.map(|pair| pair.map(|(key, value)| (key.to_vec(), value.to_vec()))).collect()
}

/// Returns the incarnation from which a state takes its inode numbers.
pub fn inode_incarnation(read: &dyn Read) -> Result<Incarnation, StoreError> {
    let next = get(read, &keys::next_id(IdKind::Inodes))?;
    Ok(OpSeq(next.map_or(0, |next| next.value)).incarnation())
}

/// Returns false for a certificate whose holder a recovered state does not know. Its holder joined
/// in the time that was lost, so its permissions are unknown, and its name may have gone to another
/// member.
pub(crate) fn knows(
    read: &dyn Read,
    holder: &Identity,
    certified: Certified,
) -> Result<bool, StoreError> {
    // `up` and `recover` issue certificates without the monitors. A client's date proves nothing,
    // because the old monitors may have issued it later, and a client without a record may
    // administer.
    let is_exempt = |one: Recovery| {
        matches!(holder.role, Role::Server | Role::Monitor)
            && certified.issued >= one.signed.notice.time.seconds
    };
    if recovery(read)?.is_none_or(is_exempt) {
        return Ok(true);
    }
    Ok(match get(read, &keys::member(holder.role, &holder.name))? {
        Some(member) => member.revoked || member.key == Some(certified.key),
        // An old state has no key for a server that `okapifs up` has added, until its first renewal.
        None => holder.role == Role::Server && servers::find(read, &holder.name)?.is_some(),
    })
}

/// Returns the changes that make `read` the first state of the new group, and the ID of its
/// monitor.
pub fn refound(read: &dyn Read, new: &Refounding<'_>) -> Result<(Batch, MonitorId), StoreError> {
    let notice = &new.signed.notice;
    let mut changed = Txn::new(read);
    let (txn, at) = (&mut changed, At { op: notice.first_state(), time: notice.time });
    txn.put(&keys::op_seq(), &Counter { value: at.op.0 });
    txn.put(&keys::cluster(), &Cluster { id: notice.cluster, incarnation: notice.incarnation });
    incarnations::begin(txn, at)?;
    if let Some(value) = notice.inodes.first_number()
        && inode_incarnation(read)? < notice.inodes
    {
        txn.put(&keys::next_id(IdKind::Inodes), &Counter { value });
    }

    let own = recovery(read)?.map(|own| own.signed.notice);
    let is_rival = |other: &Recovery| {
        let id = other.signed.notice.id;
        own.as_ref().is_none_or(|own| own.id != id && !own.retires.contains(&id))
    };
    for roster in &new.rosters {
        // All decisions of a rival group count as new, even if their numbers are lower.
        let fork = recovery(*roster)?.filter(is_rival).map(|rival| rival.origin.state);
        merge_members(txn, *roster, fork.unwrap_or(new.origin.state).min(new.origin.state))?;
    }
    renew_trust(txn, at, new)?;
    let id = replace_monitors(txn, at, &new.monitor)?;

    let mut awaited = BTreeSet::new();
    for (id, server) in take(txn, &keys::all::<Server>(), usize::MAX)? {
        awaited.extend((server.class != StorageClass::LENT).then_some(id));
        // With a new key, the old monitors' tickets are worthless on servers that follow.
        txn.put(&keys::server(id), &Server { key: (new.new_ticket_key)(), ..server });
    }
    let mut recovery = Recovery {
        signed: new.signed.clone(),
        origin: new.origin,
        accepted: new.accepted,
        retired: new.retired.clone(),
        servers: u32::try_from(without_fast(txn, &awaited)?.len()).unwrap_or(u32::MAX),
        awaited,
        lost: new.lost.clone(),
        unsurveyed: new.unsurveyed.clone(),
        ahead: BTreeSet::new(),
        is_open: false,
        awaits_key: exists(txn, &keys::master())?,
    };
    recovery.is_open = recovery.may_open(txn)?;
    txn.put(&keys::recovery(), &recovery);
    let text = "`okapifs recover` has made it the cluster's only monitor";
    events::add(txn, at, EventKind::Recovery, &new.monitor.0.name, text)?;
    Ok((changed.into_changes(), id))
}

/// Takes over what another state has decided about members after `recovered`. Where the two states
/// disagree, the stricter decision stands.
fn merge_members(txn: &mut Txn<'_>, other: &dyn Read, recovered: OpSeq) -> Result<(), StoreError> {
    for found in scan(other, &keys::all::<Member>()) {
        let ((role, name), theirs) = found?;
        let ours = get(txn, &keys::member(role, &name))?;
        let is_later =
            theirs.birth > recovered && ours.as_ref().is_none_or(|ours| theirs.birth > ours.birth);
        if (theirs.revoked || is_later) && !ours.is_some_and(|ours| ours.revoked) {
            txn.put(&keys::member(role, &name), &theirs);
        }
    }
    for found in scan(other, &keys::all::<Client>()) {
        let (name, theirs) = found?;
        let policy = match get(txn, &keys::client(&name))? {
            _ if theirs.birth <= recovered => continue,
            Some(ours) => stricter(ours.policy, theirs.policy),
            None => theirs.policy,
        };
        txn.put(&keys::client(&name), &Client { policy, birth: theirs.birth });
    }
    for found in scan(other, &keys::all::<VolumeHome>()) {
        let (name, theirs) = found?;
        let ours = get(txn, &keys::volume_home(&name))?;
        if theirs.birth > recovered && ours.is_none_or(|ours| ours.directory.is_some()) {
            txn.put(&keys::volume_home(&name), &theirs);
        }
    }
    Ok(())
}

/// If the two subtrees do not overlap, the later decision (`theirs`) wins.
fn stricter(ours: ClientPolicy, theirs: ClientPolicy) -> ClientPolicy {
    let rest = ours.subtree.strip_prefix(&theirs.subtree[..]);
    let is_within = theirs.subtree.is_empty() || rest.is_some_and(|rest| rest.starts_with(b"/"));
    ClientPolicy {
        admin: ours.admin && theirs.admin,
        read_only: ours.read_only || theirs.read_only,
        subtree: if is_within { ours.subtree } else { theirs.subtree },
        id_map: if ours.id_map.is_empty() { theirs.id_map } else { ours.id_map },
        root_squash: ours.root_squash || theirs.root_squash,
    }
}

/// Ends all tokens, and records the authority and the members of the recovering machine.
fn renew_trust(txn: &mut Txn<'_>, at: At, new: &Refounding<'_>) -> Result<(), StoreError> {
    for (hash, _) in take(txn, &keys::all::<Token>(), usize::MAX)? {
        super::trust::delete_token(txn, hash)?;
    }
    let (certificate, sealed_key) = new.authority.clone();
    txn.put(&keys::authority(), &Authority { certificate, sealed_key, birth: at.op });
    for MemberKey { role, name, key } in new.neighbours {
        if get(txn, &keys::member(*role, name))?.is_some_and(|member| member.revoked) {
            continue;
        }
        let member = Member {
            key: Some(*key),
            revoked: false,
            may_monitor: *role == Role::Agent,
            birth: at.op,
        };
        txn.put(&keys::member(*role, name), &member);
        // The machine holds the authority's key, and all other administrators may be lost.
        if *role == Role::Client
            && let Some(client) = get(txn, &keys::client(name))?
        {
            let policy = ClientPolicy { admin: true, ..client.policy };
            txn.put(&keys::client(name), &Client { policy, birth: at.op });
        }
    }
    Ok(())
}

fn replace_monitors(
    txn: &mut Txn<'_>,
    at: At,
    (new, profile): &(MemberKey, Profile),
) -> Result<MonitorId, StoreError> {
    for (id, old) in take(txn, &keys::all::<Monitor>(), usize::MAX)? {
        if old.state != MonitorState::Gone {
            txn.put(
                &keys::monitor(id),
                &Monitor { state: MonitorState::Gone, birth: at.op, ..old },
            );
        }
    }
    // Without a record, the certificate of a monitor that never started cannot be used to join.
    for ((role, name), _) in take(txn, &keys::members(Role::Monitor), usize::MAX)? {
        txn.delete(&keys::member(role, &name));
    }
    let (id, name, profile) = (MonitorId(at.op.0), new.name.clone(), profile.clone());
    let member = Member { key: Some(new.key), revoked: false, may_monitor: false, birth: at.op };
    txn.put(&keys::member(Role::Monitor, &name), &member);
    txn.put(
        &keys::monitor(id),
        &Monitor { name, profile, state: MonitorState::Member, birth: at.op },
    );
    Ok(id)
}

/// Counts a server that follows a recovery, if that is this group's.
pub(super) fn followed(
    txn: &mut Txn<'_>,
    at: At,
    (server, name): (ServerId, &str),
    following: Following,
) -> Result<(), StoreError> {
    let Some(mut recovery) = recovery(txn)? else { return Ok(()) };
    if following.recovery != recovery.signed.notice.id || !recovery.awaited.remove(&server) {
        return Ok(());
    }
    if recovery.unsurveyed.contains(&server) && following.latest > recovery.accepted {
        recovery.ahead.insert(server);
        let text = "it has seen changes that the recovered state lacks";
        events::add(txn, at, EventKind::Recovery, name, text)?;
    }
    recovery.is_open |= recovery.may_open(txn)?;
    txn.put(&keys::recovery(), &recovery);
    Ok(())
}

/// The leader has the master key again, so it can deal parts of it.
pub(super) fn key_is_loaded(txn: &mut Txn<'_>) -> Result<(), StoreError> {
    if let Some(recovery) = recovery(txn)?.filter(|recovery| recovery.awaits_key) {
        txn.put(&keys::recovery(), &Recovery { awaits_key: false, ..recovery });
    }
    Ok(())
}

impl Recovery {
    /// Fast servers do not count, because they are usually lost together with the monitors.
    fn may_open(&self, read: &dyn Read) -> Result<bool, StoreError> {
        let awaited = without_fast(read, &self.awaited)?;
        let most_follow = 2 * awaited.len() < self.servers as usize;
        Ok(self.ahead.is_empty() && (most_follow || awaited.is_subset(&self.lost)))
    }
}

fn without_fast(
    read: &dyn Read,
    servers: &BTreeSet<ServerId>,
) -> Result<BTreeSet<ServerId>, StoreError> {
    let mut others = BTreeSet::new();
    for &id in servers {
        if get(read, &keys::server(id))?.is_none_or(|it| it.class != StorageClass::FAST) {
            others.insert(id);
        }
    }
    Ok(others)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::store::memory::MemoryStore;
    use okapifs_protocol::types::{ClusterId, KeyHash, Position, RecoveryNotice, Timestamp};

    #[test]
    fn the_narrower_or_later_subtree_stands() {
        let policy =
            |subtree: &str| ClientPolicy { subtree: subtree.into(), ..ClientPolicy::default() };
        let cases = [
            ("a/b", "", "a/b"),
            ("a/b", "a", "a/b"),
            ("a", "a/b", "a/b"),
            ("secret", "pub", "pub"),
            ("ab", "a", "a"),
        ];
        for (ours, later, expected) in cases {
            assert_eq!(stricter(policy(ours), policy(later)), policy(expected));
        }
    }

    pub(crate) fn sample() -> Recovery {
        let (cluster, none) = (ClusterId(1), BTreeSet::new);
        let (incarnation, inodes, time) = (Incarnation(2), Incarnation(2), Timestamp::default());
        let notice = RecoveryNotice {
            cluster,
            id: 1,
            incarnation,
            inodes,
            monitor: String::new(),
            retires: Vec::new(),
            time,
        };
        Recovery {
            signed: SignedNotice { notice, signature: Vec::new() },
            origin: Origin {
                recovery: None,
                position: Position { term: 1, index: 1 },
                state: OpSeq(1),
            },
            accepted: OpSeq(1),
            retired: Vec::new(),
            servers: 0,
            awaited: none(),
            lost: none(),
            unsurveyed: none(),
            ahead: none(),
            is_open: true,
            awaits_key: false,
        }
    }

    #[test]
    fn a_client_without_a_record_is_a_stranger_even_with_a_recent_certificate() {
        let (store, recovery) = (MemoryStore::new(), sample());
        let cluster = recovery.signed.notice.cluster;
        let mut state = Txn::new(&store);
        state.put(&keys::recovery(), &recovery);
        let is_known = |role, issued| {
            let holder = Identity { cluster, role, name: "new".to_owned() };
            knows(&state, &holder, Certified { key: KeyHash([0; 32]), issued }).unwrap()
        };
        assert!(!is_known(Role::Client, 5) && !is_known(Role::Agent, 5));
        assert!(is_known(Role::Server, 5) && !is_known(Role::Server, -5));
    }
}
