//! One thread's work: it makes each call on a mount and in a local directory, and compares the
//! results.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use super::calls::{Call, SLOTS, Slots, USER, as_user, describe};
use super::exceptions::{may_change_mounts, survives_removal};
use super::plan::Plan;
use super::steps::path;
use super::story::report;
use super::world::{View, World};
use crate::common::files::Random;

pub(super) const TREES: [&str; 4] = ["tree-0", "tree-1", "tree-2", "tree-3"];
/// Names from this one on are not used as directories.
const DEEPEST: u64 = 10_000;

pub(super) struct Tree {
    name: &'static str,
    plan: Arc<Plan>,
    random: Random,
    views: [Arc<View>; 2],
    local: PathBuf,
    /// The index of the mount that gets the next call.
    mount: usize,
    /// The names of the last call.
    recent: [u64; 2],
    /// The directory in which most names are drawn, or 0 for the top.
    focus: u64,
    slots: Slots,
    local_slots: Slots,
    /// The mount on which each slot was opened.
    opened_on: [usize; SLOTS],
}

impl Tree {
    pub(super) fn new(world: &World, index: usize) -> Self {
        let local = world.local().join(TREES[index]);
        fs::create_dir_all(&local).expect("made");
        Self {
            name: TREES[index],
            plan: Arc::clone(&world.plan),
            random: Random::scrambled(world.plan.seed ^ ((index as u64 + 1) << 56)),
            views: world.views.clone(),
            local,
            mount: index % 2,
            recent: [1, 2],
            focus: 0,
            slots: Slots::default(),
            local_slots: Slots::default(),
            opened_on: [0; SLOTS],
        }
    }

    /// Draws a call or a burst of calls, and checks the results.
    pub(super) fn step(&mut self) {
        if self.random.below(60) == 0 && may_change_mounts(&self.plan) {
            self.mount = 1 - self.mount;
        }
        self.recent = [self.draw_name(), self.draw_name()];
        let ([name, other], user) = (self.recent, self.random.one_of(&[0, 0, 0, USER]));
        let calls = match self.random.below(8) {
            0 if name < DEEPEST && !path(&self.local, name).exists() => {
                Call::burst(&mut self.random, name)
            }
            _ => vec![Call::draw(&mut self.random, name, other)],
        };
        calls.into_iter().for_each(|call| self.run(call, user));
    }

    fn run(&mut self, call: Call, user: u32) {
        if let Some(name) = call.victim() {
            self.close_before_removal(name);
        }
        if let Some(name) = call.created()
            && fs::symlink_metadata(path(&self.local, name)).is_ok_and(|it| it.is_dir())
        {
            let tree = self.views[self.mount].trees().join(self.name);
            fs::symlink_metadata(path(&tree, name)).expect("the directory exists");
        }
        match (self.check(&call, user), call) {
            (true, Call::Open { slot, .. }) => self.opened_on[slot] = self.mount,
            (true, Call::Mkdir { name }) if name < DEEPEST => self.focus = name,
            _ => {}
        }
    }

    /// Favours the names just used, and the newest directory, where a mount defers changes.
    fn draw_name(&mut self) -> u64 {
        let is_dir = |name| name < DEEPEST && path(&self.local, name).is_dir();
        let mut name = match self.random.below(5) {
            0 | 1 => return self.random.one_of(&self.recent),
            2 | 3 if is_dir(self.focus) => self.focus,
            _ => 0,
        };
        loop {
            name = name * 10 + 1 + self.random.below(4);
            if !is_dir(name) || self.random.below(5) == 0 {
                return name;
            }
        }
    }

    fn close_before_removal(&mut self, name: u64) {
        let Ok(victim) = fs::symlink_metadata(path(&self.local, name)) else { return };
        for slot in 0..SLOTS {
            if let Some(held) = &self.local_slots[slot]
                && held.metadata.ino() == victim.ino()
                && !survives_removal(&self.plan, held, self.opened_on[slot] == self.mount)
            {
                (self.slots[slot], self.local_slots[slot]) = (None, None);
            }
        }
    }

    /// Makes a call on both sides, and returns true if it has succeeded.
    fn check(&mut self, call: &Call, user: u32) -> bool {
        let make = |dir: &Path, slots| as_user(user, || call.make(dir, slots));
        let expected = make(&self.local, &mut self.local_slots);
        // Such calls are common, and have changed nothing.
        let errno = expected.as_ref().err().and_then(io::Error::raw_os_error);
        if matches!(errno, Some(libc::ENOENT | libc::EBADF)) && self.random.below(5) > 0 {
            return false;
        }
        // This saves CPU time. The pauses are short enough for a mount to keep deferring changes.
        thread::sleep(Duration::from_millis(self.random.one_of(&[0, 0, 10, 70])));
        let expected = outcome(expected);
        let what = format!("{}, mount {}, user {user}: {call:?}", self.name, self.mount);
        report(&format!("{what} expects {expected:?}"));
        let view = &self.views[self.mount];
        let outage = view.outage();
        let seen = outcome(make(&view.trees().join(self.name), &mut self.slots));
        assert!(seen == expected, "{what} returns {seen:?} instead of {expected:?}");
        let options = &self.plan.mounts[self.mount].options;
        let must_wait = options.contains(&"dirsync") || options.contains(&"sync");
        if must_wait && call.changes_directory() && seen.is_ok() && outage.is_some() {
            assert!(view.outage() != outage, "{what} returns without a monitor on {options:?}");
        }
        seen.is_ok()
    }
}

/// Compares `found` and everything below it with the local model.
pub(super) fn assert_equal(found: &Path, local: &Path) {
    let (seen, expected) = (outcome(describe(found)), describe(local).expect("read"));
    assert!(seen.as_ref() == Ok(&expected), "{found:?} has {seen:?} instead of {expected:?}");
    if local.is_dir() && !local.is_symlink() {
        for entry in fs::read_dir(local).expect("read") {
            let name = entry.expect("read").file_name();
            assert_equal(&found.join(&name), &local.join(&name));
        }
    }
}

fn outcome(result: io::Result<String>) -> Result<String, String> {
    result.map_err(|error| error.to_string())
}
