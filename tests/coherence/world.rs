//! The simulated system: clients, a leader, and the messages between them.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use okapifs::client::{DeferredOps, FillToken, MetadataCache};
use okapifs::monitor::leases::Leases;
use okapifs::monitor::namespace::command::{Action, Command, Outcome, Removal};
use okapifs::monitor::namespace::{apply, grants, query};
use okapifs::monitor::store::Store;
use okapifs::monitor::store::memory::MemoryStore;
use okapifs::types::{
    Attr, ClusterId, Errno, FileKind, Incarnation, Ino, LeaseStamp, Program, SessionId, Slot,
    SlotSeq, Timestamp, Width,
};
use okapifs::wire::deferred_ops::{DeferredOp, Named};
use okapifs::wire::leases::{Aftermath, Leased, left_by, names_told_by, told_of};
use okapifs::wire::metadata::ClientInfo;
use okapifs::wire::mutations::{Create, HeldAttrs, Mutation, Op, RenameMode, Reply};
use okapifs::wire::queries::{Answer, Query};

/// Where the numbers of inodes begin that clients give to what they make.
pub(crate) const FIRST: Ino = Ino(1 << 44);
/// Two directories that are there from the start.
pub(crate) const DIRS: [Ino; 2] = [FIRST, Ino(FIRST.0 + 1)];
const NOW: Duration = Duration::from_secs(1);
/// Nobody remembers recalls any more.
const LATER: Duration = Duration::from_secs(10);
/// A kernel that caches a name for longer may have to be waited for.
const LONG: Duration = Duration::from_millis(50);
const CLIENTS: usize = 3;
/// Calls that a client has under way at a time.
const AT_ONCE: usize = 3;

/// What a client does.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    /// Asks.
    Ask(Query),
    /// Changes.
    Change(Op),
    /// Takes a file exclusively, and gives it back: in between its attributes are what only the holder knows.
    Write(Ino),
    /// Another leader, who knows nothing of leases.
    Failover,
    /// Waits for its calls, as a program does that makes one after the other.
    Wait,
    /// Waits until the first client has no more than so many jobs left.
    Follow(usize),
}

/// Who does what.
#[derive(Clone, Debug)]
pub(crate) struct Task {
    /// Which client.
    pub(crate) client: usize,
    /// What.
    pub(crate) job: Job,
}

/// How often something happened that a run is about.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counts {
    /// Questions that nobody had to be asked.
    pub(crate) at_home: u64,
    pub(crate) steps: u64,
    /// Steps that took a name away.
    pub(crate) unnamings: u64,
    pub(crate) refused_holds: u64,
}

impl std::ops::Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            at_home: self.at_home + other.at_home,
            steps: self.steps + other.steps,
            unnamings: self.unnamings + other.unnamings,
            refused_holds: self.refused_holds + other.refused_holds,
        }
    }
}

struct Client {
    session: SessionId,
    cache: MetadataCache,
    /// What its kernel has cached under leases that were recalled, until it is invalidated.
    kernel: Vec<Attr>,
    is_attached: bool,
    jobs: VecDeque<Job>,
    calls: Vec<Call>,
    seq: u64,
    counts: Counts,
    steps: DeferredOps,
    /// The last step that is saved, and whether the next ones are on their way.
    saved: u64,
    is_sending: bool,
    /// Calls that go when that step is saved.
    behind: Vec<(u64, Call)>,
}

impl Client {
    fn call(&mut self, after: u64, call: Call) {
        self.behind.push((after, call));
        self.let_calls_go();
    }

    fn let_calls_go(&mut self) {
        let free = self.behind.extract_if(.., |(after, _)| *after <= self.saved);
        self.calls.extend(free.map(|(_, call)| call));
    }

    fn change(&mut self, op: Op) {
        let after = self.steps.begin(&op, self.session, NOW);
        let token = self.cache.begin_fill();
        self.call(after, Call::Sent { token, op });
    }

    /// Makes the change here, if it may be a step.
    fn step(&mut self, op: &Op) -> Option<()> {
        let may_change = |ino| self.steps.may_change(ino, self.session, NOW);
        let step = match op {
            Op::Create(create) if may_change(create.parent) => {
                let time = self.cache.make(create, Timestamp::default(), NOW)?.crtime;
                DeferredOp::Make { create: create.clone(), time }
            }
            Op::SetAttr { ino, changes } if may_change(*ino) => {
                let set =
                    HeldAttrs { ino: *ino, changes: *changes, ctime: self.cache.attr(*ino)?.ctime };
                self.cache.set(&set);
                DeferredOp::Set(set)
            }
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
                let entry = self.may_unname(*parent, name, matches!(op, Op::Rmdir { .. }))?;
                self.cache.remove(entry, Timestamp::default(), NOW)?
            }
            Op::Rename(to) if to.parent == to.new_parent && to.mode != RenameMode::Exchange => {
                let entry = self.may_unname(to.parent, &to.name, false)?;
                self.cache.rename(entry, &to.new_name, Timestamp::default(), NOW)?
            }
            _ => return None,
        };
        self.counts.steps += 1;
        self.counts.unnamings += u64::from(step.left().is_some());
        self.steps.push(step, None, self.session, NOW);
        Some(())
    }

    fn may_unname(&mut self, parent: Ino, name: &[u8], is_directory: bool) -> Option<Named> {
        let attr = self.cache.named_once(parent, name)?;
        let may = self.steps.may_unname(parent, &attr, self.session, NOW);
        (may && is_directory == (attr.kind == FileKind::Directory)).then(|| Named {
            parent,
            name: name.to_vec(),
            ino: attr.ino,
        })
    }

    /// Asks for the directory in which a change takes a name away, if that is worth it.
    fn hold(&mut self, op: &Op) -> Option<()> {
        let dir = *grants::directories(op).first().filter(|_| grants::names_anything(op))?;
        let asks = self.steps.asks_for(self.cache.attr(dir)?, self.session, NOW);
        asks.then(|| self.change(Op::Hold { dir }))
    }

    fn give_up(&mut self, ino: Ino) {
        if self.steps.recall(ino) {
            self.change(Op::Release { ino });
        }
    }
}

/// A call, and how far it is.
enum Call {
    Asked {
        token: FillToken,
        query: Query,
    },
    Read {
        token: FillToken,
        query: Query,
        answer: Result<Answer, Errno>,
        held: Vec<Ino>,
        since: LeaseStamp,
    },
    Answered {
        token: FillToken,
        query: Query,
        answer: Result<Answer, Errno>,
        leased: Leased,
        common: Vec<Ino>,
    },
    Sent {
        token: FillToken,
        op: Op,
    },
    Fenced {
        token: FillToken,
        op: Op,
        changed: Vec<Ino>,
        moves: Vec<Ino>,
        told: bool,
    },
    Applied {
        token: FillToken,
        op: Op,
        changed: Vec<Ino>,
        reply: Result<Reply, Errno>,
    },
    /// Its author is to be told how the inodes are that it leaves.
    Left {
        token: FillToken,
        op: Op,
        changed: Vec<Ino>,
        reply: Result<Reply, Errno>,
    },
    Looked {
        token: FillToken,
        op: Op,
        changed: Vec<Ino>,
        reply: Result<Reply, Errno>,
        attrs: Vec<Attr>,
        held: Vec<Ino>,
        since: LeaseStamp,
    },
    Replied {
        token: FillToken,
        op: Op,
        changed: Vec<Ino>,
        reply: Result<Reply, Errno>,
        after: Aftermath,
        common: Vec<Ino>,
    },
    /// Its author died with the leader: sent again it would get the same reply.
    Over,
}

/// A message that may overtake others.
enum Message {
    Recall { client: usize, stamp: LeaseStamp, ino: Ino },
    Invalidation { client: usize, stamp: LeaseStamp, ino: Ino },
    GiveBack { client: usize, ino: Ino, heard: LeaseStamp },
}

/// See the module.
pub(crate) struct World {
    store: MemoryStore,
    leases: Leases,
    term: u64,
    clients: Vec<Client>,
    messages: Vec<Message>,
    commands: i64,
    next_ino: u64,
    /// Whether directories are held by their makers. Then a client names only inodes that it can have heard of.
    holds: bool,
    /// Directories whose holder was told to give them back.
    recalled: Vec<Ino>,
}

/// Something that may happen next.
enum Choice {
    Begin(usize),
    Attach(usize),
    Move(usize, usize),
    Deliver(usize),
    SendSteps(usize),
    RecallDirectory(Ino),
}

impl World {
    /// Before anything has happened.
    pub(crate) fn new(tasks: &[Task], holds: bool) -> Self {
        let mut world = Self {
            store: MemoryStore::new(),
            leases: Leases::new(1),
            term: 1,
            clients: Vec::new(),
            messages: Vec::new(),
            commands: 0,
            next_ino: FIRST.0,
            holds,
            recalled: Vec::new(),
        };
        let (cluster, incarnation) = (ClusterId(1), Incarnation(1));
        let width = Width { data: 1, parity: 1 };
        world.act(Action::Bootstrap { cluster, incarnation, width, min_copies: 2 });
        for number in 0..CLIENTS {
            world.open_session(tasks, number);
        }
        for (name, ino) in [b"a", b"b"].into_iter().zip(DIRS) {
            let made = Create {
                parent: Ino::ROOT,
                name: name.to_vec(),
                ino,
                kind: FileKind::Directory,
                mode: 0o755,
                uid: 0,
                gid: 0,
                umask: 0,
                rdev: 0,
                target: Vec::new(),
                open: holds,
            };
            world.next_ino += 1;
            world.clients[0].change(Op::Create(made));
            while !world.clients[0].calls.is_empty() {
                world.move_call(0, 0);
            }
        }
        world
    }

    fn open_session(&mut self, tasks: &[Task], number: usize) {
        let info = ClientInfo {
            node: String::new(),
            boot: String::new(),
            run_lock: String::new(),
            host: String::new(),
            mountpoint: String::new(),
            pid: 1,
            program: Program::this(),
        };
        let Outcome::Session(session) = self.act(Action::OpenSession {
            owner: format!("client-{number}"),
            client: info,
            nonce: number as u128,
        }) else {
            panic!("no session");
        };
        let jobs = tasks.iter().filter(|task| task.client == number);
        self.clients.push(Client {
            session,
            cache: MetadataCache::default(),
            kernel: Vec::new(),
            is_attached: true,
            jobs: jobs.map(|task| task.job.clone()).collect(),
            calls: Vec::new(),
            seq: 0,
            counts: Counts::default(),
            steps: DeferredOps::default(),
            saved: 0,
            is_sending: false,
            behind: Vec::new(),
        });
        if number == 0 {
            self.mutate(0, &Op::LeaseInodes, Vec::new()).expect("applied").expect("leased");
        }
    }

    fn act(&mut self, action: Action) -> Outcome {
        self.commands += 1;
        let time = Timestamp { seconds: self.commands, nanos: 0 };
        let command = Command { term: 1, time, actions: vec![action] };
        let mut applied = apply(&self.store, &command).expect("a store in memory");
        self.store.write(&applied.batch).expect("a store in memory");
        applied.outcomes.remove(0)
    }

    /// `None`: something is in the way.
    fn mutate(&mut self, client: usize, op: &Op, moves: Vec<Ino>) -> Option<Result<Reply, Errno>> {
        let removed = grants::removed_by_op(&self.store, op).expect("read");
        let removes =
            removed.into_iter().map(|ino| Removal { ino, pinned_by: Vec::new() }).collect();
        let Client { session, seq, .. } = self.clients[client];
        let mutation = Mutation { slot: Slot(0), seq: SlotSeq(seq + 1), op: op.clone() };
        match self.act(Action::mutate(session, mutation, removes, moves)) {
            Outcome::Mutated(reply) => {
                self.clients[client].seq += 1;
                Some(reply)
            }
            Outcome::Held(_) => None,
            other => panic!("{other:?}"),
        }
    }

    fn enabled(&self) -> Vec<Choice> {
        let mut enabled = Vec::new();
        for (number, client) in self.clients.iter().enumerate() {
            if !client.is_attached {
                enabled.push(Choice::Attach(number));
                continue;
            }
            let under_way = client.calls.len() + client.behind.len();
            let may_begin = |job: &Job| match job {
                Job::Wait => under_way == usize::from(client.is_sending),
                Job::Follow(left) => self.clients[0].jobs.len() <= *left,
                _ => under_way < AT_ONCE,
            };
            if client.jobs.front().is_some_and(may_begin) {
                enabled.push(Choice::Begin(number));
            }
            if client.steps.unsaved() > 0 && !client.is_sending {
                enabled.push(Choice::SendSteps(number));
            }
            let wanted = client.calls.iter().flat_map(|call| self.in_the_way(client, call));
            let wanted =
                wanted.filter(|ino| self.is_directory(*ino) && !self.recalled.contains(ino));
            enabled.extend(wanted.map(Choice::RecallDirectory));
            let can_move = |(at, call)| self.can_move(client, call).then_some(at);
            let calls = client.calls.iter().enumerate().filter_map(can_move);
            enabled.extend(calls.map(|at| Choice::Move(number, at)));
        }
        enabled.extend((0..self.messages.len()).map(Choice::Deliver));
        enabled
    }

    /// What others hold of what a call waits to touch.
    fn in_the_way(&self, client: &Client, call: &Call) -> Vec<Ino> {
        let touched = match call {
            Call::Asked { query, .. } => grants::touched_by_query(&self.store, query),
            Call::Sent { op, .. } | Call::Fenced { op, .. } => {
                grants::touched_by_op(&self.store, op)
            }
            _ => Ok(Vec::new()),
        };
        let held = grants::held_by_others(&self.store, client.session, &touched.expect("read"));
        held.expect("read").into_iter().map(|(ino, _)| ino).collect()
    }

    fn is_directory(&self, ino: Ino) -> bool {
        let answer = query::answer(&self.store, &Query::Attr { ino }).expect("read");
        matches!(answer, Ok(Answer::Attr(Attr { kind: FileKind::Directory, .. })))
    }

    fn can_move(&self, client: &Client, call: &Call) -> bool {
        let is_free = || self.in_the_way(client, call).is_empty();
        match call {
            Call::Asked { .. } => is_free(),
            Call::Sent { .. } | Call::Left { op: Op::Hold { .. }, .. } => {
                self.clients.iter().all(|client| client.is_attached)
            }
            Call::Fenced { told: false, .. } => true,
            Call::Fenced { changed, .. } => {
                is_free() && self.leases.held_by_others(client.session, changed).is_empty()
            }
            _ => true,
        }
    }

    /// How many things may happen next; `None` when all is done.
    pub(crate) fn choices(&self) -> Option<usize> {
        let count = self.enabled().len();
        (count > 0).then_some(count)
    }

    /// One of them happens.
    pub(crate) fn step(&mut self, choice: usize) {
        match self.enabled().swap_remove(choice) {
            Choice::Begin(client) => self.begin(client),
            Choice::Attach(number) => {
                self.leases.forget(self.clients[number].session);
                self.clients[number].cache.clear();
                self.clients[number].kernel.clear();
                self.clients[number].is_attached = true;
            }
            Choice::Move(client, call) => self.move_call(client, call),
            Choice::Deliver(message) => self.deliver(message),
            Choice::SendSteps(number) => {
                let client = &mut self.clients[number];
                let op = Op::Steps(client.steps.batch().into_iter().map(|one| one.step).collect());
                client.calls.push(Call::Sent { token: client.cache.begin_fill(), op });
                client.is_sending = true;
            }
            Choice::RecallDirectory(ino) => {
                self.recalled.push(ino);
                let holder = grants::holder(&self.store, ino).expect("read");
                let holder = self.clients.iter_mut().find(|one| Some(one.session) == holder);
                holder.expect("it was in the way").give_up(ino);
            }
        }
    }

    fn move_call(&mut self, client: usize, call: usize) {
        let moved = self.clients[client].calls.swap_remove(call);
        if let Some(call) = self.advance(client, moved) {
            self.clients[client].calls.push(call);
        }
    }

    fn begin(&mut self, number: usize) {
        let client = &mut self.clients[number];
        match client.jobs.pop_front().expect("there is one") {
            Job::Ask(
                Query::Attr { ino } | Query::GetXattr { ino, .. } | Query::ListXattr { ino },
            )
            | Job::Change(
                Op::SetAttr { ino, .. }
                | Op::Link { ino, .. }
                | Op::SetXattr { ino, .. }
                | Op::Accessed { ino, .. },
            )
            | Job::Write(ino)
                if self.holds && !DIRS.contains(&ino) && !client.cache.contains(ino) => {}
            Job::Ask(query) if client.cache.get(&query).is_some() => client.counts.at_home += 1,
            Job::Ask(query) => {
                let token = client.cache.begin_fill();
                client.call(client.steps.last_before(&query), Call::Asked { token, query });
            }
            Job::Change(mut op) => {
                if let Op::Create(create) = &mut op {
                    create.ino = Ino(self.next_ino);
                    create.open = self.holds && create.kind == FileKind::Directory;
                    self.next_ino += 1;
                }
                if client.hold(&op).is_some() {
                    let jobs = &mut client.jobs;
                    jobs.push_front(Job::Change(op));
                    jobs.push_front(Job::Wait);
                } else if client.step(&op).is_none() {
                    client.change(op);
                }
            }
            Job::Wait | Job::Follow(_) => {}
            Job::Write(ino) => client.change(Op::Acquire { ino }),
            Job::Failover => self.fail_over(),
        }
    }

    fn fail_over(&mut self) {
        self.term += 1;
        self.leases = Leases::new(self.term);
        for client in &mut self.clients {
            client.is_attached = false;
            for call in &mut client.calls {
                *call = match std::mem::replace(call, Call::Over) {
                    Call::Read { token, query, .. } => Call::Asked { token, query },
                    Call::Fenced { token, op, .. } => Call::Sent { token, op },
                    // Sent again, it gets the same reply from the next leader.
                    Call::Applied { token, op, changed, reply }
                    | Call::Looked { token, op, changed, reply, .. } => {
                        Call::Left { token, op, changed, reply }
                    }
                    other => other,
                };
            }
        }
    }

    /// A call goes on by one step; `None` when it is over.
    fn advance(&mut self, number: usize, call: Call) -> Option<Call> {
        let session = self.clients[number].session;
        Some(match call {
            Call::Asked { token, query } => {
                let since = self.leases.now();
                let answer = query::answer(&self.store, &query).expect("read");
                let told = told_of(&query, &answer);
                let held = grants::held_by_others(&self.store, session, &told).expect("read");
                let held = held.into_iter().map(|(ino, _)| ino).collect();
                Call::Read { token, query, answer, held, since }
            }
            Call::Read { token, query, answer, held, since } => {
                let touched = grants::touched_by_query(&self.store, &query).expect("read");
                let except =
                    self.lease(session, told_of(&query, &answer), (&held, &touched), since);
                let leased = Leased { stamp: self.leases.now(), except };
                let common = self.common(session, names_told_by(&query, &answer));
                Call::Answered { token, query, answer, leased, common }
            }
            Call::Answered { token, query, answer, leased, common } => {
                let cache = &mut self.clients[number].cache;
                let told = (&leased, &common[..]);
                for (ino, heard) in cache.fill(&token, &[query], &[answer], told) {
                    self.messages.push(Message::GiveBack { client: number, ino, heard });
                }
                return None;
            }
            Call::Sent { token, op } => {
                for create in op.deferred_ops().iter().filter_map(DeferredOp::made) {
                    self.leases.grant_to_maker(session, create.ino);
                }
                let changed = grants::changed_by_op(&self.store, &op).expect("read");
                let moves = grants::moved_by_op(&self.store, &op).expect("read");
                self.leases.fence(&changed);
                if matches!(op, Op::Hold { dir } if self.leases.is_common(session, dir)) {
                    return Some(Call::Applied { token, op, changed, reply: Err(Errno::Busy) });
                }
                Call::Fenced { token, op, changed, moves, told: false }
            }
            Call::Fenced { token, op, changed, moves, told: false } => {
                let stamp = self.leases.now();
                for (ino, holder) in self.leases.held_by_others(session, &changed) {
                    let client = self.clients.iter().position(|one| one.session == holder);
                    let client = client.expect("sessions are clients");
                    self.messages.push(Message::Recall { client, stamp, ino });
                }
                Call::Fenced { token, op, changed, moves, told: true }
            }
            Call::Fenced { token, op, changed, moves, .. } => {
                let as_found = grants::changed_by_op(&self.store, &op).expect("read") == changed;
                match as_found.then(|| self.mutate(number, &op, moves)).flatten() {
                    Some(reply) => {
                        self.recalled.retain(|ino| op != Op::Hold { dir: *ino });
                        Call::Applied { token, op, changed, reply }
                    }
                    None => {
                        self.leases.unfence(&changed);
                        Call::Sent { token, op }
                    }
                }
            }
            Call::Applied { token, op, changed, reply } => {
                self.leases.unfence(&changed);
                Call::Left { token, op, changed, reply }
            }
            Call::Left { token, op, changed, mut reply } => {
                if let Op::Hold { dir } = op
                    && !self.is_alone_in(session, dir)
                {
                    reply = Err(Errno::Busy);
                    self.clients[number].counts.refused_holds += 1;
                }
                let since = self.leases.now();
                let answer = |ino| query::answer(&self.store, &Query::Attr { ino }).expect("read");
                let attr = |ino| match answer(ino) {
                    Ok(Answer::Attr(attr)) => Some(attr),
                    _ => None,
                };
                let left = left_by(&op, &reply);
                let attrs = left.iter().filter_map(|ino| attr(*ino)).collect();
                let held = grants::held_by_others(&self.store, session, &left).expect("read");
                let held = held.into_iter().map(|(ino, _)| ino).collect();
                Call::Looked { token, op, changed, reply, attrs, held, since }
            }
            Call::Looked { token, op, changed, reply, attrs, held, since } => {
                let told = attrs.iter().map(|attr| attr.ino).collect();
                let touched = grants::guarded(&self.store, left_by(&op, &reply)).expect("read");
                let except = self.lease(session, told, (&held, &touched), since);
                let leased = Leased { stamp: self.leases.now(), except };
                let directories = attrs.iter().filter(|attr| attr.kind == FileKind::Directory);
                let common = self.common(session, directories.map(|attr| attr.ino).collect());
                let after = Aftermath { attrs, leased };
                Call::Replied { token, op, changed, reply, after, common }
            }
            Call::Replied { token, op, changed, reply, after, common } => {
                let Client { cache, kernel, .. } = &mut self.clients[number];
                // A kernel knows by itself what it has had changed.
                kernel.retain(|attr| !changed.contains(&attr.ino));
                let change = std::iter::once((&op, &reply));
                let follows = cache.apply_changes(&token, change, (&after, &common), NOW);
                for (ino, heard) in follows.unused_leases {
                    self.messages.push(Message::GiveBack { client: number, ino, heard });
                }
                let client = &mut self.clients[number];
                client.steps.end(&op, &reply, NOW);
                return match (op, reply) {
                    (Op::Steps(steps), reply) => {
                        assert_eq!(reply, Ok(Reply::Done), "{steps:?}");
                        (client.saved, client.is_sending) =
                            (client.steps.settle(steps.len()), false);
                        client.let_calls_go();
                        None
                    }
                    (Op::Hold { dir }, _) => {
                        if !client.steps.is_delegated(dir, session) {
                            client.give_up(dir);
                        }
                        None
                    }
                    (Op::Acquire { ino }, Ok(_)) => {
                        let token = self.clients[number].cache.begin_fill();
                        Some(Call::Sent { token, op: Op::Release { ino } })
                    }
                    _ => None,
                };
            }
            Call::Over => return None,
        })
    }

    /// Gives leases; those for which there is none.
    fn lease(
        &mut self,
        session: SessionId,
        told: Vec<Ino>,
        (held, touched): (&[Ino], &[Ino]),
        since: LeaseStamp,
    ) -> Vec<Ino> {
        let mut except = told.clone();
        except.retain(|ino| held.contains(ino) || !self.leases.grant(session, *ino, since));
        let is_free =
            grants::held_by_others(&self.store, session, touched).expect("read").is_empty();
        if is_free { except } else { told }
    }

    fn is_alone_in(&self, session: SessionId, dir: Ino) -> bool {
        let all = Query::ReadDir { dir, after: 0, limit: 100, attrs: false };
        let Ok(Answer::Entries { entries, .. }) = query::answer(&self.store, &all).expect("read")
        else {
            return false;
        };
        !entries.iter().any(|entry| self.leases.is_common(session, entry.ino))
    }

    fn common(&self, session: SessionId, mut directories: Vec<Ino>) -> Vec<Ino> {
        directories.retain(|ino| self.leases.is_common(session, *ino));
        directories
    }

    fn deliver(&mut self, message: usize) {
        match self.messages.swap_remove(message) {
            Message::Recall { client, stamp, ino } => {
                let Client { cache, kernel, .. } = &mut self.clients[client];
                // Then it is being given back already, and the monitors ask again if that was not enough.
                if !cache.is_being_returned(ino) {
                    kernel.extend(cache.attr(ino).cloned());
                    cache.recalled(&[ino], NOW);
                    self.messages.push(Message::Invalidation { client, stamp, ino });
                }
            }
            Message::Invalidation { client, stamp, ino } => {
                let Client { cache, kernel, .. } = &mut self.clients[client];
                kernel.retain(|attr| attr.ino != ino);
                cache.returned(&[ino]);
                self.messages.push(Message::GiveBack { client, ino, heard: stamp });
            }
            Message::GiveBack { client, ino, heard } => {
                self.leases.given_back(self.clients[client].session, ino, heard);
                let calls = self.clients.iter_mut().flat_map(|client| &mut client.calls);
                for call in calls {
                    if let Call::Fenced { changed, told, .. } = call
                        && changed.contains(&ino)
                    {
                        *told = false;
                    }
                }
            }
        }
    }

    /// Nobody has cached anything that the monitors would not answer right now. (Of a change of its own a client may
    /// not have heard yet. And a client that is not attached asks a new leader before its answer counts: it has
    /// not changed anything so far.)
    pub(crate) fn check(&mut self) -> Result<(), String> {
        for number in 0..self.clients.len() {
            let client = &mut self.clients[number];
            let on_its_way = |call: &Call| {
                matches!(
                    call,
                    Call::Applied { .. }
                        | Call::Left { .. }
                        | Call::Looked { .. }
                        | Call::Replied { .. }
                )
            };
            if client.calls.iter().any(on_its_way) || client.steps.unsaved() > 0 {
                continue;
            }
            for cached in &client.kernel {
                let query = Query::Attr { ino: cached.ino };
                let truth = query::answer(&self.store, &query).expect("read");
                if !agree(&Ok(Answer::Attr(cached.clone())), &truth) {
                    return Err(format!(
                        "the kernel of client {number} has cached {cached:?}, and it is {truth:?}"
                    ));
                }
            }
            for query in questions(self.next_ino) {
                let Some(cached) = client.cache.get(&query) else { continue };
                let truth = query::answer(&self.store, &query).expect("read");
                if !agree(&cached, &truth) {
                    return Err(format!(
                        "client {number} has cached {query:?}: {cached:?}, and it is {truth:?}"
                    ));
                }
                let told = told_of(&query, &cached);
                let held =
                    grants::held_by_others(&self.store, client.session, &told).expect("read");
                if !held.is_empty() {
                    return Err(format!("client {number} has cached {query:?}, but {held:?}"));
                }
            }
        }
        Ok(())
    }

    /// Nobody has cached anything that a step of another has changed.
    pub(crate) fn check_steps(&mut self) -> Result<(), String> {
        for holder in 0..self.clients.len() {
            if self.clients[holder].is_sending {
                // What has arrived may be known. It was looked at when it was taken.
                continue;
            }
            for step in self.clients[holder].steps.batch().into_iter().map(|one| one.step) {
                for (number, other) in self.clients.iter_mut().enumerate() {
                    let knows = other.cache.attr(step.ino()).is_some()
                        || other.kernel.iter().any(|attr| attr.ino == step.ino())
                        || step.parent().is_some_and(|dir| other.cache.attr(dir).is_some());
                    if number != holder && knows {
                        return Err(format!("client {number} has cached what {step:?} changes"));
                    }
                }
            }
        }
        Ok(())
    }

    /// No two kernels are told for long of names in one directory. (Each might then have to forget them for a change that the other
    /// waits for, and could not as long as it waits itself.)
    pub(crate) fn check_kernels(&mut self) -> Result<(), String> {
        let mut caching: HashMap<Ino, usize> = HashMap::new();
        for number in 0..self.clients.len() {
            let Client { cache, is_attached: true, .. } = &mut self.clients[number] else {
                continue;
            };
            for query in questions(self.next_ino) {
                let Query::Lookup { parent, name } = &query else { continue };
                let ino = match cache.get(&query) {
                    Some(Ok(Answer::Attr(attr))) => Some(attr.ino),
                    Some(Err(Errno::NotFound)) => None,
                    _ => continue,
                };
                if cache.entry_timeout((*parent, name), ino, LATER, 2 * LATER) > LONG
                    && *caching.entry(*parent).or_insert(number) != number
                {
                    return Err(format!(
                        "the kernels of clients {} and {number} cache names in {parent:?}",
                        caching[parent]
                    ));
                }
            }
        }
        Ok(())
    }

    /// Nothing is under way any more: what has happened.
    pub(crate) fn end(&self) -> Result<Counts, String> {
        let is_stuck = |client: &Client| !client.calls.is_empty() || !client.jobs.is_empty();
        match self.clients.iter().position(is_stuck) {
            Some(number) => Err(format!("client {number} waits for ever")),
            None => {
                Ok(self.clients.iter().fold(Counts::default(), |sum, client| sum + client.counts))
            }
        }
    }
}

/// Attributes that are not known are left out of a listing: they are asked for by themselves.
fn agree(cached: &Result<Answer, Errno>, truth: &Result<Answer, Errno>) -> bool {
    match (cached, truth) {
        (Ok(Answer::Attr(cached)), Ok(Answer::Attr(attr))) => is_true(cached, attr),
        (Ok(Answer::Entries { entries: cached, .. }), Ok(Answer::Entries { entries, .. })) => {
            let mut pairs = cached.iter().zip(entries);
            cached.len() == entries.len()
                && pairs.all(|(one, other)| {
                    let attrs = one.attr.as_ref().zip(other.attr.as_ref());
                    (&one.name, one.ino, one.kind) == (&other.name, other.ino, other.kind)
                        && (one.attr.is_none() || other.attr.is_some())
                        && attrs.is_none_or(|(cached, attr)| is_true(cached, attr))
                })
        }
        _ => cached == truth,
    }
}

/// But for the time at which somebody else may have read it.
fn is_true(cached: &Attr, truth: &Attr) -> bool {
    let read = Attr { atime: truth.atime, birth: truth.birth, ..cached.clone() };
    cached.atime <= truth.atime && read == *truth
}

/// Everything that might be asked.
fn questions(next_ino: u64) -> Vec<Query> {
    let inos: Vec<Ino> = [Ino::ROOT].into_iter().chain((FIRST.0..next_ino).map(Ino)).collect();
    let of_ino = |ino: Ino| {
        let names = (b'a'..=b'd').map(move |name| Query::Lookup { parent: ino, name: vec![name] });
        names.chain([
            Query::Attr { ino },
            Query::ReadDir { dir: ino, after: 0, limit: 100, attrs: true },
            Query::GetXattr { ino, name: b"user.x".to_vec() },
            Query::ListXattr { ino },
        ])
    };
    inos.into_iter().flat_map(of_ino).collect()
}
