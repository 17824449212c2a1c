//! A year of a small cluster in one test: an upgrade from the previous release, six kinds of trouble
//! while it is 80 % full, and finally full disks.
//!
//! The [`site`] has four machines with unequal disks, and a laptop. Its [`programs`] and a scheduled mirror run
//! all the time. In each of the [`events`], the operator runs only commands that `okapifs status` or
//! the manual gives. A seed draws the order of the troubles, and the machines that they strike.

mod events;
mod programs;
mod site;

use std::panic::catch_unwind;
use std::time::Instant;

use self::site::Site;
use crate::common::record;
use crate::common::releases::previous_program;
use crate::common::runner::{seeds, tests};
use crate::common::tools::need;

tests![a_year_of_trouble_loses_nothing];

/// The environment variable that selects the seeds, as `7` or `0..5`.
const SEEDS: &str = "OKAPIFS_YEAR_SEEDS";

fn a_year_of_trouble_loses_nothing() {
    need(&["sqlite3", "xfs_io", "python3"]);
    let release = previous_program();
    let mut failed = Vec::new();
    for seed in seeds(SEEDS, 5) {
        let (name, since) = (format!("year::{seed}"), Instant::now());
        if !record::has_passed(&name) {
            match catch_unwind(|| live_a_year(&mut Site::start(&release, seed))) {
                Ok(()) => record::note_passed(&name, since.elapsed()),
                Err(_) => failed.push(seed),
            }
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?} failed: set {SEEDS} to repeat one");
}

fn live_a_year(site: &mut Site) {
    let checksums = site.take_snapshot();
    events::upgrade(site);
    site.use_new_features();
    site.check_programs();
    events::fill_four_fifths(site);
    site.check_programs();

    let mut troubles = events::TROUBLES.to_vec();
    while !troubles.is_empty() {
        let next = site.random.below(troubles.len() as u64) as usize;
        troubles.swap_remove(next)(site);
        site.wait_until_healthy();
        site.check_programs();
        site.check_quota();
    }

    events::fill_up_and_add_a_disk(site);
    site.check_programs();
    site.check_everything(&checksums);
}
