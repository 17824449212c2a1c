//! The consistency rules for each type of record.

use std::collections::BTreeSet;

use super::super::extents::overlapping;
use super::super::keys::{self, Fields, IdKind, Keyed};
use super::super::orphans::NOBODY;
use super::super::records::{
    Claim, ClaimSnapshot, ContainerVolume, Courtesy, Dead, DeadShard, EarlyDrop, Entry, Grant,
    Guard, HoldRecord, Holding, Inode, InodeReservation, LinkName, LockDelegation, Locks, Move,
    Old, Orphan, Piece, Protection, Range, Reference, Reservation, Session, Shard, SlotReply,
    Snapshot, Stripe, StripeState, Xattr,
};
use super::super::stripes::shards;
use super::super::txn::{exists, get, parse, scan};
use super::super::{gates, history, holdings, protection};
use super::references::{self, Windows};
use super::sums::Sums;
use crate::store::{Pair, Read, StoreError};
use okapifs_protocol::types::{
    Extent, FileKind, Ino, OpSeq, ServerId, SessionId, VolumeId, limits,
};
use okapifs_protocol::wire::shards::ShardId;

type Checked = Result<(), StoreError>;

/// Checks the records of one portion, in the order of their keys.
pub(super) struct Look<'a> {
    read: &'a dyn Read,
    sums: &'a mut Sums,
    pub(super) problems: Vec<String>,
    snapshots: Vec<(VolumeId, OpSeq)>,
    windows: Windows,
    /// The directories that are known to be below the root.
    rooted: BTreeSet<Ino>,
}

fn is<R: Keyed>(key: &[u8]) -> bool {
    Fields::of::<R>(key).is_some()
}

impl<'a> Look<'a> {
    pub(super) fn new(read: &'a dyn Read, sums: &'a mut Sums) -> Result<Self, StoreError> {
        let snapshots = scan(read, &keys::all::<Snapshot>()).map(|found| found.map(|(id, _)| id));
        let snapshots = snapshots.collect::<Result<_, _>>()?;
        Ok(Self {
            read,
            sums,
            problems: Vec::new(),
            snapshots,
            windows: Windows::default(),
            rooted: [Ino::ROOT].into(),
        })
    }

    /// Checks one record.
    pub(super) fn check(&mut self, pair: &Pair) -> Checked {
        let key = pair.0.as_slice();
        if !is::<Entry>(key) && !is::<Piece>(key) {
            self.sums.close(self.read, &mut self.problems)?;
        }
        match key {
            key if is::<Range>(key) => self.range(parse(pair)?),
            key if is::<Entry>(key) => self.entry(parse(pair)?),
            key if is::<Reference>(key) => {
                references::check_use(self.read, parse(pair)?, &mut self.problems)
            }
            key if is::<DeadShard>(key) => self.dead_shard(parse(pair)?),
            key if is::<Move>(key) => self.shard_move(parse(pair)?),
            key if is::<Old>(key) => self.old(parse(pair)?),
            key if is::<Guard>(key) => self.guard(&parse::<Guard>(pair)?.0),
            key if is::<Dead>(key) => self.dead(parse(pair)?),
            key if is::<Inode>(key) => self.inode(parse(pair)?),
            key if is::<Locks>(key) => self.locks(parse(pair)?),
            key if is::<Courtesy>(key) => parse(pair).map(|record| self.courtesy(record)),
            key if is::<LockDelegation>(key) => self.lock_delegation(parse(pair)?),
            key if is::<LinkName>(key) => self.link_name(parse(pair)?),
            key if is::<Holding>(key) => self.holding(parse(pair)?),
            key if is::<ContainerVolume>(key) => self.container_volume(parse(pair)?),
            key if is::<Claim>(key) => self.claimed(parse::<Claim>(pair)?.0),
            key if is::<HoldRecord>(key) => self.claimed(parse::<HoldRecord>(pair)?.0),
            key if is::<ClaimSnapshot>(key) => self.claimed(parse::<ClaimSnapshot>(pair)?.0.0),
            key if is::<EarlyDrop>(key) => self.early_drop(parse(pair)?),
            key if is::<Protection>(key) => self.protection(parse(pair)?),
            key if is::<Orphan>(key) => self.orphan(parse(pair)?),
            key if is::<Piece>(key) => self.piece(parse(pair)?),
            key if is::<SlotReply>(key) => self.slot(parse(pair)?),
            key if is::<Shard>(key) => self.shard(parse(pair)?),
            key if is::<Stripe>(key) => self.stripe(parse(pair)?),
            key if is::<Reservation>(key) => self.reservation(parse(pair)?),
            key if is::<InodeReservation>(key) => self.inode_reservation(parse(pair)?),
            key if is::<Grant>(key) => self.grant(parse(pair)?),
            key if is::<Xattr>(key) => self.xattr(parse(pair)?),
            _ => Ok(()),
        }
    }

    fn demand(&mut self, holds: bool, problem: impl FnOnce() -> String) {
        if !holds {
            self.problems.push(problem());
        }
    }

    fn has_session(&self, session: SessionId) -> Result<bool, StoreError> {
        exists(self.read, &keys::session(session))
    }

    fn range(&mut self, ((kind, start), range): ((IdKind, u64), Range)) -> Checked {
        let has_session = self.has_session(range.session)?
            || kind == IdKind::Inodes && exists(self.read, &keys::evicted(range.session))?;
        self.demand(has_session, || format!("range {start} of {kind:?} belongs to no session"));
        Ok(())
    }

    fn reservation(
        &mut self,
        ((session, volume), reservation): <Reservation as Pairs>::Parsed,
    ) -> Checked {
        self.sums.count_reservation(volume, reservation.bytes);
        let has_session = self.has_session(session)?;
        self.demand(has_session && reservation.bytes > 0, || {
            format!("a reservation in volume {volume} of session {session}: one of them is not")
        });
        Ok(())
    }

    fn inode_reservation(
        &mut self,
        ((volume, session), _): <InodeReservation as Pairs>::Parsed,
    ) -> Checked {
        let has_session = self.has_session(session)?;
        self.demand(has_session, || {
            format!("inodes of volume {volume} are reserved for session {session}, which has ended")
        });
        Ok(())
    }

    fn slot(&mut self, ((session, slot), _): <SlotReply as Pairs>::Parsed) -> Checked {
        let has_session = self.has_session(session)? || exists(self.read, &keys::evicted(session))?;
        self.demand(has_session, || {
            format!("slot {slot} of session {session}, which does not exist")
        });
        Ok(())
    }

    fn grant(&mut self, (ino, grant): (Ino, Grant)) -> Checked {
        let has_session = self.has_session(grant.session)?;
        let inode = get(self.read, &keys::inode(ino))?;
        let can_be_held = inode.is_some_and(|inode| {
            matches!(inode.kind, FileKind::Regular | FileKind::Directory) && !inode.is_doomed()
        });
        self.demand(has_session && can_be_held, || {
            format!("session {} holds inode {ino}: one of them is not", grant.session)
        });
        Ok(())
    }

    fn locks(&mut self, (ino, locks): (Ino, Locks)) -> Checked {
        let has_inode = exists(self.read, &keys::inode(ino))?;
        self.demand(has_inode, || format!("locks on inode {ino}, which does not exist"));
        for session in locks.holders.sessions() {
            let has_session = self.has_session(session)?;
            self.demand(has_session, || {
                format!("session {session} has locks on inode {ino} and does not exist")
            });
        }
        self.demand(locks.holders.is_sound(), || {
            format!("locks on inode {ino} exclude one another")
        });
        Ok(())
    }

    /// An entry may outlive both its file and its session.
    fn courtesy(&mut self, (ino, Courtesy { table }): (Ino, Courtesy)) {
        self.demand(table.is_sound(), || {
            format!("the courtesy record of inode {ino} is malformed")
        });
    }

    fn lock_delegation(
        &mut self,
        (ino, LockDelegation { session, .. }): (Ino, LockDelegation),
    ) -> Checked {
        let has_session = self.has_session(session)?;
        self.demand(has_session, || {
            format!("the locks of inode {ino} are delegated to session {session}, which has ended")
        });
        Ok(())
    }

    fn entry(&mut self, ((parent, hash, name), entry): <Entry as Pairs>::Parsed) -> Checked {
        let ino = entry.ino;
        let path = || format!("entry {} of directory {parent}", name.escape_ascii());
        self.demand(hash == keys::name_hash(&name), || format!("{} is in the wrong place", path()));
        self.sums.count_entry(self.read, parent, &entry, &mut self.problems)?;
        let Some(inode) = get(self.read, &keys::inode(ino))? else {
            self.problems.push(format!("{} leads to inode {ino}, which does not exist", path()));
            return Ok(());
        };
        let is_first = inode.parent == parent && inode.name == name;
        let is_known = is_first || exists(self.read, &keys::link_name(ino, parent, &name))?;
        self.demand(is_known && inode.kind == entry.kind && inode.nlink > 0, || {
            format!("{} and inode {ino} do not agree", path())
        });
        Ok(())
    }

    /// Returns true if that name in that directory refers to that inode.
    fn is_named(&self, ino: Ino, parent: Ino, name: &[u8]) -> Result<bool, StoreError> {
        let entry = get(self.read, &keys::entry(parent, name))?;
        Ok(entry.is_some_and(|entry| entry.ino == ino))
    }

    fn link_name(&mut self, ((ino, parent, name), _): <LinkName as Pairs>::Parsed) -> Checked {
        let is_named = self.is_named(ino, parent, &name)?;
        let inode = get(self.read, &keys::inode(ino))?;
        let is_several = inode.is_some_and(|inode| inode.nlink > 1);
        self.demand(is_named && is_several, || {
            format!("inode {ino} has no further name in directory {parent}")
        });
        Ok(())
    }

    fn inode(&mut self, (ino, inode): (Ino, Inode)) -> Checked {
        self.sums.count_inode(self.read, ino, &inode)?;
        self.names(ino, &inode)?;
        self.xattr_names(ino, &inode)?;
        if inode.nlink == 0 {
            self.nameless(ino, &inode)?;
        }
        if inode.is_directory() {
            self.directory(ino, &inode)?;
        }
        if inode.stored == 0 {
            let first = overlapping(self.read, ino, 0, u64::MAX)?.next();
            let is_empty = first.transpose()?.is_none();
            self.demand(is_empty, || format!("inode {ino} has extents and says none"));
        }
        Ok(())
    }

    fn names(&mut self, ino: Ino, inode: &Inode) -> Checked {
        let mut further = 0;
        for found in scan(self.read, &keys::link_names(ino)) {
            found?;
            further += 1;
        }
        let expected = match inode.kind {
            FileKind::Directory => 0,
            _ => inode.nlink.saturating_sub(1),
        };
        self.demand(further == expected, || {
            format!("inode {ino} has {further} further names, not {expected}")
        });
        let is_named = ino == Ino::ROOT
            || inode.nlink == 0
            || self.is_named(ino, inode.parent, &inode.name)?;
        self.demand(is_named, || format!("inode {ino} does not have its name"));
        Ok(())
    }

    fn xattr_names(&mut self, ino: Ino, inode: &Inode) -> Checked {
        let mut bytes = 0;
        for found in scan(self.read, &keys::xattrs(ino)) {
            let ((_, name), _) = found?;
            bytes += name.len() as u64 + 1;
        }
        self.demand(bytes == u64::from(inode.xattr_names), || {
            format!("inode {ino} has {bytes} bytes of attribute names and says otherwise")
        });
        Ok(())
    }

    fn nameless(&mut self, ino: Ino, inode: &Inode) -> Checked {
        let mut pins = 0;
        for found in scan(self.read, &keys::all::<Session>()) {
            let (session, _) = found?;
            pins += u32::from(exists(self.read, &keys::orphan(session, ino))?);
        }
        let is_being_freed = exists(self.read, &keys::orphan(NOBODY, ino))?;
        let is_shown = inode.volume.is_past() && history::is_kept(self.read, ino)?;
        let is_wanted = inode.pins > 0 || is_shown;
        // A file that snapshots show may be partway through `shelving::take_apart`.
        let has_reason = is_being_freed != is_wanted || is_shown && inode.pins == 0;
        self.demand(pins == inode.pins && has_reason, || {
            format!("inode {ino} has no name; {pins} sessions keep it, it says {}", inode.pins)
        });
        Ok(())
    }

    /// Checks a directory. Its entries are counted when the scan visits them.
    fn directory(&mut self, ino: Ino, inode: &Inode) -> Checked {
        let first = scan(self.read, &keys::entries(ino)).next().transpose()?;
        self.demand(first.is_some() == (inode.size > 0), || {
            format!("directory {ino} says it has {} entries", inode.size)
        });
        let is_below_root = inode.nlink == 0 || self.is_below_root(ino)?;
        self.demand(is_below_root, || format!("directory {ino} is not below the root"));
        Ok(())
    }

    fn is_below_root(&mut self, ino: Ino) -> Result<bool, StoreError> {
        let (mut at, mut passed) = (ino, BTreeSet::new());
        while !self.rooted.contains(&at) {
            match get(self.read, &keys::inode(at))? {
                Some(inode) if passed.insert(at) => at = inode.parent,
                _ => return Ok(false),
            }
        }
        self.rooted.extend(passed);
        Ok(true)
    }

    fn orphan(&mut self, ((session, ino), _): <Orphan as Pairs>::Parsed) -> Checked {
        let inode = get(self.read, &keys::inode(ino))?;
        let has_pinner = session == NOBODY || self.has_session(session)?;
        self.demand(has_pinner && inode.is_some_and(|inode| inode.nlink == 0), || {
            format!("session {session} keeps inode {ino} for no reason")
        });
        Ok(())
    }

    fn xattr(&mut self, ((ino, name), _): <Xattr as Pairs>::Parsed) -> Checked {
        let has_inode = exists(self.read, &keys::inode(ino))?;
        self.demand(has_inode, || {
            format!("attribute {} of inode {ino}, which does not exist", name.escape_ascii())
        });
        Ok(())
    }

    fn piece(&mut self, ((ino, offset), piece): <Piece as Pairs>::Parsed) -> Checked {
        let extent = piece.extent(offset);
        let Some(inode) = get(self.read, &keys::inode(ino))? else {
            self.problems.push(format!("an extent of inode {ino}, which does not exist"));
            return Ok(());
        };
        self.sums.count_extent(self.read, (ino, inode.volume), &extent, &mut self.problems)?;
        let block = limits::BLOCK;
        let is_aligned = offset % u64::from(block) == 0 && extent.stripe_offset % block == 0;
        self.demand(is_aligned && extent.length > 0 && extent.end() <= inode.size, || {
            format!("inode {ino}: the extent at {offset} is ragged or beyond the end")
        });
        self.extent_in_stripe(ino, &extent)
    }

    fn extent_in_stripe(&mut self, ino: Ino, extent: &Extent) -> Checked {
        let id = extent.stripe;
        let end = u64::from(extent.stripe_offset) + u64::from(extent.length);
        let stripe = get(self.read, &keys::stripe(id))?;
        let is_inside =
            stripe.is_some_and(|stripe| stripe.is_live() && end <= u64::from(stripe.record.length));
        self.demand(is_inside, || {
            format!("inode {ino}: the extent at {} is not in stripe {id}", extent.offset)
        });
        self.windows.check(self.read, ino, extent, &mut self.problems)
    }

    fn stripe(&mut self, (id, stripe): <Stripe as Pairs>::Parsed) -> Checked {
        let (mut references, mut parts, mut bytes) = (0, 0, 0);
        for found in scan(self.read, &keys::references(id)) {
            let (_, reference) = found?;
            references += 1;
            parts += reference.parts;
            bytes += reference.bytes;
        }
        let (mut held, mut dead) = (0, 0);
        for (shard, server) in shards(&stripe.record) {
            let record = get(self.read, &keys::shard(server, id))?;
            held += usize::from(record.is_some_and(|record| record.index == shard.index));
            dead += u16::from(exists(self.read, &keys::dead_shard(server, shard))?);
        }
        let total = stripe.record.width.total();
        self.demand(stripe.record.shards.len() == total, || {
            format!("stripe {id} does not have {total} shards")
        });
        let agrees = match stripe.state {
            StripeState::Live { .. } => {
                self.sums.count_stripe(stripe.volume, stripe.thin);
                let is = StripeState::Live { references, parts, bytes };
                stripe.state == is && references > 0 && held == total && dead == 0
            }
            StripeState::Dead { left } => references == 0 && held == 0 && dead == left,
        };
        self.demand(agrees, || {
            format!(
                "stripe {id} has {references} references, {held} shards and {dead} dead ones, and says {:?}",
                stripe.state
            )
        });
        Ok(())
    }

    fn old(&mut self, ((key, birth), old): <Old as Pairs>::Parsed) -> Checked {
        let showing = self.snapshots.iter().filter(|(_, op)| (birth..old.died).contains(op));
        let mut holders = 0;
        for volume in BTreeSet::from_iter(showing.map(|(volume, _)| *volume)) {
            holders += usize::from(exists(self.read, &keys::dead(volume, old.died, &key, birth))?);
        }
        self.demand(holders == usize::from(old.holders), || {
            format!(
                "{} of {birth} is kept for {} volumes, and {holders} have a snapshot of it",
                key.escape_ascii(),
                old.holders
            )
        });
        match history::extent_of(&key, &old)? {
            Some((ino, extent)) => self.extent_in_stripe(ino, &extent),
            None => Ok(()),
        }
    }

    fn guard(&mut self, key: &[u8]) -> Checked {
        let is_needed = match is::<Snapshot>(key) {
            true => self.read.get(key)?.is_some(),
            false => gates::has_old_version(self.read, key)?,
        };
        self.demand(is_needed, || {
            format!("{} has a guard, but no snapshot shows it", key.escape_ascii())
        });
        Ok(())
    }

    fn dead(&mut self, ((volume, died, key, birth), dead): <Dead as Pairs>::Parsed) -> Checked {
        self.sums.count_kept(volume, dead.bytes);
        let old = get(self.read, &keys::old(&key, birth))?;
        self.demand(old.is_some_and(|old| old.died == died), || {
            format!("{} of {birth} is said to be kept", key.escape_ascii())
        });
        Ok(())
    }

    fn holding(&mut self, ((volume, op), holding): <Holding as Pairs>::Parsed) -> Checked {
        let is_sound = holdings::is_sound(self.read, (volume, op), &holding)?;
        self.demand(is_sound, || {
            format!("snapshot {op} of volume {volume} is said to hold what it cannot show")
        });
        Ok(())
    }

    fn claimed(&mut self, volume: VolumeId) -> Checked {
        let has_volume = exists(self.read, &keys::container_volume(volume))?;
        self.demand(has_volume, || {
            format!("the deleted volume {volume} has a record of its claim")
        });
        Ok(())
    }

    fn container_volume(&mut self, (volume, _): <ContainerVolume as Pairs>::Parsed) -> Checked {
        let has_volume = exists(self.read, &keys::volume(volume))?;
        self.demand(has_volume, || format!("container volume {volume} is not a volume"));
        Ok(())
    }

    fn early_drop(&mut self, (volume, _): <EarlyDrop as Pairs>::Parsed) -> Checked {
        let has_volume = exists(self.read, &keys::volume(volume))?;
        self.demand(has_volume, || format!("volume {volume} lost history, but does not exist"));
        Ok(())
    }

    fn protection(&mut self, (volume, record): <Protection as Pairs>::Parsed) -> Checked {
        let is_sound = protection::is_sound(self.read, volume, &record)?;
        self.demand(is_sound, || {
            format!("volume {volume} is protected, but it or a protected snapshot does not exist")
        });
        Ok(())
    }

    fn shard(&mut self, ((server, id), shard): <Shard as Pairs>::Parsed) -> Checked {
        let stripe = get(self.read, &keys::stripe(id))?.filter(Stripe::is_live);
        let same = stripe.filter(|live| live.thin == shard.thin);
        let place =
            same.and_then(|live| live.record.shards.get(usize::from(shard.index.0)).copied());
        self.demand(place.is_some_and(|place| place.server == server), || {
            format!("server {server} is said to have a shard of stripe {id}")
        });
        Ok(())
    }

    fn dead_shard(&mut self, ((server, shard), dead): <DeadShard as Pairs>::Parsed) -> Checked {
        let id = shard.stripe;
        let stripe = get(self.read, &keys::stripe(id))?;
        let is_wanted = stripe.as_ref().is_some_and(|stripe| names(stripe, shard, server));
        let is_dead = stripe.is_some_and(|stripe| !stripe.is_live());
        self.demand(!is_wanted && (is_dead || !dead.of_dead), || {
            format!("server {server} is to delete a shard of stripe {id}, which is not dead")
        });
        Ok(())
    }

    fn shard_move(&mut self, (shard, to): <Move as Pairs>::Parsed) -> Checked {
        let (id, server) = (shard.stripe, to.to);
        let stripe = get(self.read, &keys::stripe(id))?.filter(Stripe::is_live);
        let is_awaited = stripe.is_some_and(|stripe| !names(&stripe, shard, server))
            && !exists(self.read, &keys::dead_shard(server, shard))?;
        self.demand(is_awaited, || {
            format!("a shard of stripe {id} is on its way to server {server} for no reason")
        });
        Ok(())
    }
}

/// Returns true if the stripe is live and places that shard on that server.
fn names(stripe: &Stripe, shard: ShardId, server: ServerId) -> bool {
    let place = stripe.record.shards.get(usize::from(shard.index.0));
    stripe.is_live() && place.is_some_and(|place| place.server == server)
}

/// A record together with its parsed key.
trait Pairs: Keyed + Sized {
    type Parsed;
}

impl<R: Keyed> Pairs for R {
    type Parsed = (R::Id, R);
}
