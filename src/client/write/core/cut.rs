//! A truncation or hole punch that the monitors have not answered yet.
//!
//! Dirty blocks in its range must not be committed meanwhile, because the commit could arrive
//! second and undo the cut. They must not be dropped either, because the cut may never be applied.
//! So the [`Cut`] withholds them from the buffer, and always gives them back. Only an applied cut
//! then discards them.

use std::ops::Range;
use std::time::Duration;

use super::buffer::{Run, WriteBuffer};

#[derive(Debug)]
pub(crate) struct Cut {
    pub(crate) blocks: Range<u64>,
    withheld: Vec<(u64, Run)>,
}

impl Cut {
    pub(crate) fn begin(buffer: &mut WriteBuffer, blocks: Range<u64>) -> Self {
        Self { withheld: buffer.punch(&blocks), blocks }
    }

    /// Returns when the oldest withheld byte was written.
    pub(crate) fn oldest(&self) -> Option<Duration> {
        self.withheld.iter().map(|(_, run)| run.born).min()
    }

    /// Gives the withheld blocks back. No write may have run since the cut began.
    pub(crate) fn end(self, buffer: &mut WriteBuffer) {
        self.withheld.into_iter().for_each(|(start, run)| buffer.insert(start, run));
    }
}
