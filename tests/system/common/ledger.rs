//! Workloads that record every acknowledged operation in a ledger, and afterwards verify that all
//! of them took effect. No operation may fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::programs::{Programs, Rounds, Waits};

/// Starts them on a mount, below `mnt/name`.
pub(crate) fn start(mnt: &Path, name: &str) -> Programs {
    let mut programs = Programs::new(mnt, name);
    programs.start("blocks", sync_blocks);
    programs.start("lines", append_lines);
    programs.start("names", change_names);
    programs.start("values", replace_values);
    programs
}

/// Overwrites and syncs one block at a time, like a database.
fn sync_blocks(home: PathBuf, rounds: Rounds) -> Waits {
    let (mut waits, path) = (Waits::default(), home.join("blocks"));
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(&path);
    let (file, mut ledger) = (waits.measure("open", open).expect("opened"), BTreeMap::new());
    for round in rounds {
        let (at, block) = (round % 64 * 4096, (round + 1).to_le_bytes().repeat(512));
        waits.measure("write", || file.write_all_at(&block, at)).expect("written");
        waits.measure("fsync", || file.sync_all()).expect("synced");
        ledger.insert(at, block);
    }
    let expected = Vec::from_iter(ledger.into_values().flatten());
    assert!(fs::read(&path).expect("read") == expected, "a block is not what was synced last");
    waits
}

/// Appends to a log, which it syncs only now and then.
fn append_lines(home: PathBuf, rounds: Rounds) -> Waits {
    let (mut waits, path) = (Waits::default(), home.join("log"));
    let create = || File::options().append(true).create_new(true).open(&path);
    let (mut file, mut ledger) = (waits.measure("create", create).expect("created"), String::new());
    for round in rounds {
        let line = format!("line {round}\n");
        waits.measure("append", || file.write_all(line.as_bytes())).expect("appended");
        ledger.push_str(&line);
        if round % 16 == 0 {
            waits.measure("fsync", || file.sync_all()).expect("synced");
        }
    }
    assert!(fs::read_to_string(&path).expect("read") == ledger, "the log is not what was appended");
    waits
}

/// Creates, renames and removes files. Exactly those that it kept must remain.
fn change_names(home: PathBuf, rounds: Rounds) -> Waits {
    let (mut waits, mut ledger) = (Waits::default(), BTreeSet::new());
    for round in rounds {
        let (old, new) = (home.join(format!("a{round}")), home.join(format!("b{round}")));
        waits.measure("create", || File::create_new(&old)).expect("created");
        waits.measure("rename", || fs::rename(&old, &new)).expect("renamed");
        if round % 8 == 0 {
            ledger.insert(new);
        } else {
            waits.measure("unlink", || fs::remove_file(&new)).expect("removed");
        }
    }
    let found = fs::read_dir(&home).expect("read").map(|entry| entry.expect("read").path());
    assert_eq!(BTreeSet::from_iter(found), ledger);
    waits
}

/// Replaces a file as an editor does, and reads it back.
fn replace_values(home: PathBuf, rounds: Rounds) -> Waits {
    let (mut waits, path, next) = (Waits::default(), home.join("value"), home.join("next"));
    for value in rounds.map(|round| round.to_string()) {
        let mut file = waits.measure("create", || File::create(&next)).expect("created");
        let write = || file.write_all(value.as_bytes()).and_then(|()| file.sync_all());
        waits.measure("write", write).expect("written");
        drop(file);
        waits.measure("replace", || fs::rename(&next, &path)).expect("replaced");
        assert_eq!(waits.measure("read", || fs::read_to_string(&path)).expect("read"), value);
    }
    waits
}
