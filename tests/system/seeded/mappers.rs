//! Programs that change their own bytes of shared pages through mappings, while the faults strike.
//!
//! A successful sync must have stored every byte. A fault may make a sync fail instead.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use super::exceptions::may_change_mounts;
use super::story::{isolate_thread, report};
use super::world::World;
use crate::common::programs::{Programs, Rounds, Waits};
use crate::posix::calls::Mapping;

const LENGTH: usize = 3 * 4096;
const ROW: usize = 100;

pub(super) fn start_mappers(world: &World) -> Programs {
    let mut programs = Programs::new(&world.volume(), "mappers");
    for (index, name) in ["mapper-0", "mapper-1"].into_iter().enumerate() {
        let file = if may_change_mounts(&world.plan) { "mapper-0" } else { name };
        let path = world.views[index].subtree.join(format!("volume/mappers/{file}.rows"));
        if file == name {
            fs::write(&path, [0; LENGTH]).expect("written");
        }
        programs.start(name, move |_, rounds| fill_rows(&path, index, rounds));
    }
    programs
}

fn fill_rows(path: &Path, index: usize, rounds: Rounds) -> Waits {
    isolate_thread();
    let file = File::options().read(true).write(true).open(path).expect("opened");
    let mapping = Mapping::of(&file, LENGTH, libc::MAP_SHARED).expect("mapped");
    let (own, mut stored) = (|| (0..LENGTH).filter(|at| at / ROW % 2 == index), [0; LENGTH]);
    for number in rounds.map(|round| (round % 255) as u8 + 1) {
        own().for_each(|at| mapping.write(at, &[number]));
        thread::sleep(Duration::from_millis(50));
        if let Err(error) = mapping.sync() {
            assert_eq!(error.raw_os_error(), Some(libc::EIO), "msync: {error}");
            report(&format!("mapper {index} is told that its pages are parked"));
            continue;
        }
        thread::sleep(Duration::from_millis(50));
        file.read_exact_at(&mut stored, 0).expect("read");
        let lost = own().find(|at| stored[*at] != number);
        assert_eq!(lost, None, "a byte is not {number}, although it was synced");
    }
    Waits::default()
}
