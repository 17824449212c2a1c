//! Which directories a program that goes through a tree will come to next.
//!
//! `rm -r`, `find -delete` and their like list a directory, and go into its subdirectories in the order of the listing, depth first.
//! So what was listed last comes first.

use crate::types::Ino;

/// The outermost are forgotten first.
const DIRECTORIES_MAX: usize = 4096;

/// Directories that were found in listings, each behind its parent; the nearest first.
#[derive(Debug, Default)]
pub(crate) struct Walk(Vec<(Ino, Ino)>);

impl Walk {
    /// These directories are in the part of `parent`'s listing that begins `after`.
    pub(crate) fn listed(&mut self, parent: Ino, after: u64, found: impl Iterator<Item = Ino>) {
        if after == 0 {
            self.0.retain(|(of, _)| *of != parent);
        }
        let earlier = self.0.iter().take_while(|(of, _)| *of == parent).count();
        self.0.splice(earlier..earlier, found.map(|dir| (parent, dir)));
        self.0.truncate(DIRECTORIES_MAX);
    }

    /// Takes the nearest directories that are wanted, given their parents and themselves.
    pub(crate) fn take(
        &mut self,
        most: usize,
        mut is_wanted: impl FnMut(Ino, Ino) -> bool,
    ) -> Vec<Ino> {
        let wanted = self.0.extract_if(.., |(parent, dir)| is_wanted(*parent, *dir));
        wanted.take(most).map(|(_, dir)| dir).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_come_depth_first() {
        let mut walk = Walk::default();
        walk.listed(Ino(1), 0, [Ino(9)].into_iter());
        walk.listed(Ino(1), 0, [Ino(2), Ino(3)].into_iter());
        walk.listed(Ino(1), 77, [Ino(4)].into_iter());
        walk.listed(Ino(2), 0, [Ino(5), Ino(6)].into_iter());
        assert_eq!(walk.take(3, |_, dir| dir != Ino(2)), [5, 6, 3].map(Ino));
        assert_eq!(walk.take(3, |_, _| true), [2, 4].map(Ino));
    }
}
