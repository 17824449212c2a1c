//! A small cache of open files, so that the next call need not open them again.

use std::hash::Hash;

use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, UnitWeighter};

/// Creates a small cache with half of its capacity reserved for new entries, because a stream uses
/// each file several times in a row and then never again. (The default reserves 3%, which is a
/// single entry here.)
pub fn keep_open<K: Eq + Hash, V: Clone>(most: usize) -> Cache<K, V> {
    let mut options = OptionsBuilder::new();
    options.estimated_items_capacity(most).weight_capacity(most as u64).hot_allocation(0.5);
    let options = options.build().expect("both capacities are set");
    Cache::with_options(
        options,
        UnitWeighter,
        DefaultHashBuilder::default(),
        DefaultLifecycle::default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_open_each_file_once() {
        let (cache, mut opened) = (keep_open::<u32, ()>(128), 0);
        let mut read = |file: u32| {
            let open = || {
                opened += 1;
                Ok::<(), ()>(())
            };
            cache.get_or_insert_with(&file, open).expect("opened");
        };
        for round in 0..100 {
            // Four streams, each of which reads a file in four parts.
            for _ in 0..4 {
                (0..4).for_each(|stream| read(round * 4 + stream));
            }
        }
        assert_eq!(opened, 400);
    }
}
