//! Decrypts the blocks of encrypted stripes.
//!
//! All of a stripe's authentication tags are fetched together with the first blocks that are read,
//! and then cached. A tag mismatch means that a server has changed a block or a tag and recomputed
//! its checksum, but does not identify the server. The read is therefore retried without each shard
//! in turn.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::core::plan::{ShardRange, shard_ranges};
use super::fetcher::{Fetcher, Span, Unreadable};
use crate::session::Session;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::crypto::volume::stripe::StripeKey;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::sealed::TAG_BYTES;
use okapifs_protocol::types::{Seal, ShardIndex, StripeId, StripeRecord};

pub(super) struct Decryptor {
    session: Arc<Session>,
    known: Cache<StripeId, Arc<Tags>, BySize>,
}

/// The key and tags needed to decrypt the blocks of one stripe.
struct Tags {
    key: StripeKey,
    tags: Box<[u8]>,
}

#[derive(Clone)]
struct BySize;

impl Weighter<StripeId, Arc<Tags>> for BySize {
    fn weight(&self, _: &StripeId, known: &Arc<Tags>) -> u64 {
        (size_of::<Tags>() + known.tags.len()) as u64
    }
}

impl Decryptor {
    pub(super) fn new(session: Arc<Session>, cache_bytes: u64) -> Self {
        Self {
            session,
            known: Cache::with_weighter((cache_bytes >> 15) as usize, cache_bytes, BySize),
        }
    }

    /// Fetches and decrypts blocks of a data shard.
    pub(super) async fn fetch(
        &self,
        fetcher: &Fetcher,
        (stripe, seal): (&StripeRecord, Seal),
        span: Span,
    ) -> Result<Bytes, Unreadable> {
        let shard_blocks = stripe.width.shard_bytes(stripe.length) / BLOCK;
        let number = u32::from(span.index.0) * shard_blocks + span.first;
        let fetch = |span| fetcher.fetch(stripe, span);
        let tags = self.known.get_or_insert_async(&stripe.id, self.tags(stripe, seal, fetch));
        let (tags, ciphertext) = tokio::try_join!(tags, fetch(span))?;
        if let Some(plain) = tags.decrypt(number, &ciphertext) {
            return Ok(plain);
        }
        self.known.remove(&stripe.id);
        for suspect in (0..).map(ShardIndex).take(stripe.shards.len()) {
            let fetch = |span| fetcher.fetch_without(stripe, span, suspect);
            if let Ok((tags, ciphertext)) =
                tokio::try_join!(self.tags(stripe, seal, fetch), fetch(span))
                && let Some(plain) = tags.decrypt(number, &ciphertext)
            {
                fetcher.accuse(stripe, suspect);
                self.known.insert(stripe.id, tags);
                return Ok(plain);
            }
        }
        Err(Unreadable(stripe.id))
    }

    async fn tags<F: Future<Output = Result<Bytes, Unreadable>>>(
        &self,
        stripe: &StripeRecord,
        seal: Seal,
        fetch: impl Fn(Span) -> F,
    ) -> Result<Arc<Tags>, Unreadable> {
        let key = self.session.key(seal.key).await.map_err(|_| Unreadable(stripe.id))?;
        let length = stripe.content_bytes() / BLOCK * TAG_BYTES as u32;
        let ranges = shard_ranges(stripe, stripe.content_bytes(), length).into_iter();
        let fetches: Vec<F> = ranges
            .map(|ShardRange { index, first, count, .. }| fetch(Span { index, first, count }))
            .collect();
        let tags = try_join_all(fetches).await?.concat();
        let tags = tags.get(..length as usize).ok_or(Unreadable(stripe.id))?.into();
        Ok(Arc::new(Tags { key: StripeKey::new(&key, &seal), tags }))
    }
}

impl Tags {
    /// Decrypts payload blocks, starting at block `first`. Blocks after the end of the content are
    /// copied unchanged, because no extent refers to them.
    fn decrypt(&self, first: u32, ciphertext: &[u8]) -> Option<Bytes> {
        let mut plain = Buffer::new(ciphertext.len());
        let mut tags = self.tags.chunks(TAG_BYTES).skip(first as usize);
        let blocks = plain.chunks_mut(BLOCK as usize).zip(ciphertext.chunks(BLOCK as usize));
        for (number, (block, ciphertext)) in (first..).zip(blocks) {
            block.copy_from_slice(ciphertext);
            if tags.next().is_some_and(|tag| !self.key.decrypt(number, block, tag)) {
                return None;
            }
        }
        Some(plain.freeze())
    }
}
