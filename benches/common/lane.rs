//! Sends mutations in a range of a session's slots, and leases inode numbers.

use anyhow::{Context, anyhow, bail};
use okapifs_protocol::types::{Errno, FileKind, Ino, Slot, SlotSeq};
use okapifs_protocol::wire::mutations::{Create, Mutation, Op, Reply};

use super::client::Client;

/// Slots that one request at a time uses, and unused inode numbers.
pub(crate) struct Lane {
    first_slot: usize,
    /// By slot.
    done: Vec<u64>,
    pub(crate) numbers: Vec<Ino>,
}

impl Lane {
    pub(crate) fn new(first_slot: usize) -> Self {
        Self { first_slot, done: Vec::new(), numbers: Vec::new() }
    }

    /// Leases inode numbers until the lane has `count` of them.
    pub(crate) async fn lease(&mut self, client: &Client, count: usize) -> anyhow::Result<()> {
        while self.numbers.len() < count {
            let answer = self.send(client, vec![Op::LeaseInodes]).await?.pop();
            self.take_numbers(answer.context("one answer")?)?;
        }
        Ok(())
    }

    pub(crate) fn take_numbers(&mut self, answer: Result<Reply, Errno>) -> anyhow::Result<()> {
        match answer {
            Ok(Reply::Range { first, count }) => {
                self.numbers.extend((first..first + count).map(Ino));
                Ok(())
            }
            other => bail!("inode numbers were asked for and answered with {other:?}"),
        }
    }

    pub(crate) async fn send(
        &mut self,
        client: &Client,
        ops: Vec<Op>,
    ) -> anyhow::Result<Vec<Result<Reply, Errno>>> {
        self.done.resize(self.done.len().max(ops.len()), 0);
        let mut mutations = Vec::with_capacity(ops.len());
        for (at, op) in ops.into_iter().enumerate() {
            self.done[at] += 1;
            let slot = Slot(u16::try_from(self.first_slot + at).expect("below 256"));
            mutations.push(Mutation { slot, seq: SlotSeq(self.done[at]), op });
        }
        client.mutate(mutations).await
    }
}

pub(crate) fn create(parent: Ino, name: Vec<u8>, ino: Ino, kind: FileKind) -> Op {
    Op::Create(Create {
        parent,
        name,
        ino,
        kind,
        mode: 0o644,
        uid: 1000,
        gid: 1000,
        umask: 0,
        rdev: 0,
        target: Vec::new(),
        open: false,
    })
}

pub(crate) fn only(mut answers: Vec<Result<Reply, Errno>>) -> anyhow::Result<Reply> {
    let answer = answers.pop().context("no answer")?;
    answer.map_err(|error| anyhow!("refused: {error}"))
}
