//! Keeps a file's earlier content for a while, because the kernel's pages may be based on it.
//!
//! Only a checksum decides whether some content is a page's base, so anything may be missing here.

use std::collections::VecDeque;
use std::ops::Range;

use crate::content::extent_map::FileMap;
use crate::content::layers::{Layers, Segment};

const BLOCKS_MAX: usize = 1024;
/// A large write-back can outlast several turns of another mount.
const MAPS_MAX: usize = 8;

/// Both lists begin with their newest item.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Blocks with their checksums.
    blocks: VecDeque<(u32, Vec<u8>)>,
    /// The maps of earlier versions, whose stripes may have been deleted since.
    maps: VecDeque<FileMap>,
    is_used: bool,
}

impl History {
    pub(super) fn keep_block(&mut self, sum: u32, content: Vec<u8>) {
        self.blocks.truncate(BLOCKS_MAX - 1);
        self.blocks.push_front((sum, content));
        self.is_used = true;
    }

    pub(super) fn block(&self, sum: u32) -> Option<&[u8]> {
        self.blocks.iter().find(|(found, _)| *found == sum).map(|(_, content)| &content[..])
    }

    pub(super) fn keep_map(&mut self, map: FileMap) {
        if map.extent_count() > 0 {
            self.maps.truncate(MAPS_MAX - 1);
            self.maps.push_front(map);
            self.is_used = true;
        }
    }

    /// Returns the sources of a range in each earlier version.
    pub(crate) fn versions_of(&mut self, range: &Range<u64>) -> Vec<Vec<Segment>> {
        self.is_used = true;
        let sources = |map: &FileMap| {
            let mut layers = Layers::new(range.clone());
            map.lay(&mut layers);
            layers.finish()
        };
        self.maps.iter().map(sources).collect()
    }

    /// Drops everything, unless it has been used since the last call.
    pub(crate) fn age(&mut self) {
        if !std::mem::take(&mut self.is_used) {
            *self = Self::default();
        }
    }
}
