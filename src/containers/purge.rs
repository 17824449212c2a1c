//! Removes the files of a deleted volume.
//!
//! This runs as root on a tree that a container has built, and may still be changing. It therefore
//! follows no symbolic link, and uses a bounded stack however deep the tree is.

use crate::env::system::beneath::{Dir, PathError, hidden_name, if_there};

/// Deeper directories are moved to the top, and are removed in the next pass.
const DEPTH_MAX: usize = 32;

pub(super) fn empty(top: &Dir) -> Result<(), PathError> {
    while remove_entries(top, top, 0)? {}
    Ok(())
}

/// Returns true if another pass is needed.
fn remove_entries(top: &Dir, dir: &Dir, depth: usize) -> Result<bool, PathError> {
    let mut has_moved = false;
    for (name, is_directory) in dir.names()? {
        if is_directory && depth == DEPTH_MAX {
            dir.move_to(&name, top, &hidden_name("deep"))?;
            has_moved = true;
            continue;
        }
        if is_directory && let Some(inner) = if_there(dir.dir(&name))? {
            has_moved |= remove_entries(top, &inner, depth + 1)?;
        }
        if_there(dir.remove(&name, is_directory))?;
    }
    Ok(has_moved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_deeper_than_any_path_is_removed_and_links_are_not_followed() {
        let scratch = tempfile::tempdir().unwrap();
        let root = Dir::open(scratch.path()).unwrap();
        root.create("outside".as_ref()).unwrap();
        let top = root.ensure_dir("volume".as_ref()).unwrap();
        std::os::unix::fs::symlink("..", top.path_of("link")).unwrap();
        let mut deepest = top.dir("").unwrap();
        for _ in 0..1000 {
            deepest = deepest.make_private("directory".as_ref()).unwrap();
        }
        empty(&top).unwrap();
        assert_eq!((top.names().unwrap().len(), root.names().unwrap().len()), (0, 2));
    }
}
