//! A cache of recent point lookups.
//!
//! fjall searches several tables for a key, mostly to find that it does not exist, and each change
//! looks up the same few keys repeatedly, such as a name's inode and that inode's file type. The
//! leader looks them up before the change goes into the log and while it waits for other sessions,
//! and then every monitor does so when it applies the change.
//!
//! **The cache is never stale.** Every reader first checks [`write_buffer`](super::write_buffer),
//! which has the latest changes. So a cached value could only be wrong once the change has been
//! passed to fjall and has left `write_buffer`, and the cached value is
//! [updated](LookupCache::changed) before that. A lookup that runs at the same time may find the
//! value from before the change. That value is returned, because it was correct when the lookup
//! began, but it is not cached.

use ahash::RandomState;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;

use super::{Slice, StoreError};

/// The number of cache shards, each with its own lock.
const SHARDS: usize = 32;
/// How many lookup results each shard holds.
const EACH: usize = 1024;

type Value = Option<Slice>;

pub(super) struct LookupCache {
    shards: Vec<Mutex<Shard>>,
    hasher: RandomState,
}

struct Shard {
    answers: Cache<Slice, Value>,
    /// Counts the changes to keys in this shard.
    changes: u64,
}

impl LookupCache {
    pub(super) fn new() -> Self {
        let shard = || Mutex::new(Shard { answers: Cache::new(EACH), changes: 0 });
        Self { shards: (0..SHARDS).map(|_| shard()).collect(), hasher: RandomState::new() }
    }

    /// Returns the value of a key that is not in the write buffer. Calls `look_up` on a cache miss.
    pub(super) fn get(
        &self,
        key: &[u8],
        look_up: impl FnOnce() -> Result<Value, StoreError>,
    ) -> Result<Value, StoreError> {
        let shard = self.shard(key);
        let changes = {
            let shard = shard.lock();
            if let Some(answer) = shard.answers.get(key) {
                return Ok(answer.clone());
            }
            shard.changes
        };
        let answer = look_up()?;
        let mut shard = shard.lock();
        if shard.changes == changes {
            shard.answers.insert(key.into(), answer.clone());
        }
        Ok(answer)
    }

    /// Records a change, so that later lookups of `key` return `value`.
    pub(super) fn changed(&self, key: &Slice, value: &Value) {
        let mut shard = self.shard(key).lock();
        shard.changes += 1;
        // A key that is not cached yet need not be added.
        if let Some(mut answer) = shard.answers.peek_mut(key) {
            answer.clone_from(value);
        }
    }

    fn shard(&self, key: &[u8]) -> &Mutex<Shard> {
        let hash = usize::try_from(self.hasher.hash_one(key) % SHARDS as u64);
        &self.shards[hash.expect("small")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_kept_until_it_is_another() {
        let known = LookupCache::new();
        let value = |text: &str| Ok(Some(text.into()));
        let change = |key: &str, text: &str| known.changed(&key.into(), &Some(text.into()));
        let unasked = || panic!("it is known");
        assert_eq!(known.get(b"a", || value("1")).unwrap(), value("1").unwrap());
        assert_eq!(known.get(b"b", || Ok(None)).unwrap(), None);
        assert_eq!(known.get(b"a", unasked).unwrap(), value("1").unwrap());
        assert_eq!(known.get(b"b", unasked).unwrap(), None);
        change("a", "2");
        assert_eq!(known.get(b"a", unasked).unwrap(), value("2").unwrap());
        let looked_up = known.get(b"c", || {
            // The key changes during the lookup.
            change("c", "4");
            value("3")
        });
        assert_eq!(looked_up.unwrap(), value("3").unwrap());
        assert_eq!(known.get(b"c", || value("4")).unwrap(), value("4").unwrap());
    }
}
