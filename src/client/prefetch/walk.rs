//! Predicts which directories a program that walks a tree will visit next.
//!
//! `rm -r`, `find -delete` and similar programs list a directory and then enter its subdirectories
//! depth first, in listing order. The most recently listed directories are therefore visited first.

use okapifs_protocol::types::Ino;

/// The most directories to remember. The outermost are dropped first.
const DIRECTORIES_MAX: usize = 4096;

/// The directories found in listings, as (parent, directory) pairs in the expected order of visits.
#[derive(Debug, Default)]
pub(crate) struct Walk(Vec<(Ino, Ino)>);

impl Walk {
    /// Records the directories found in the part of `parent`'s listing that starts at `after`.
    pub(crate) fn listed(&mut self, parent: Ino, after: u64, found: impl Iterator<Item = Ino>) {
        if after == 0 {
            self.0.retain(|(of, _)| *of != parent);
        }
        let earlier = self.0.iter().take_while(|(of, _)| *of == parent).count();
        self.0.splice(earlier..earlier, found.map(|dir| (parent, dir)));
        self.0.truncate(DIRECTORIES_MAX);
    }

    /// Takes up to `most` of the next directories for which `is_wanted(parent, directory)` is true.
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
