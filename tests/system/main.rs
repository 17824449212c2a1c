//! System tests, which use the real binary, real processes and real mounts. Each test has its own
//! cluster.
//!
//! The tests form one binary because most of them wait more than they compute: a waiting test
//! leaves the CPUs to the others, and everything is linked only once. `cargo test --test system --
//! rebuild::` runs the tests of one file, as [`common::runner`] explains.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests talk to people")]

mod activity;
mod agent;
mod alerts;
mod backups;
mod cli;
mod clocks;
mod cluster;
mod common;
mod containers;
mod crashes;
mod cut_off;
mod damage;
mod dead_disks;
mod delegations;
mod emptied;
mod encryption;
mod failing_reads;
mod fast_servers;
mod full;
mod grow;
mod gui;
mod handover;
mod health;
mod history_model;
mod identity;
mod interrupts;
mod janitor;
mod leases;
mod lending;
mod lineage;
mod locks;
mod machines;
mod mappings;
mod memory;
mod metrics;
mod monitor_disks;
mod mount;
mod mounting;
mod network;
mod nodes;
mod older_release;
mod overlay_failover;
mod policies;
mod posix;
mod postgresql;
mod previous_release;
mod privacy;
mod privileges;
mod programs;
mod quotas;
mod races;
mod rebuild;
mod recover;
mod released;
mod removal;
mod rescue;
mod restore;
mod retention;
mod saved;
mod scans;
mod seeded;
mod sharing;
mod shutdown;
mod slow_monitors;
mod snapshot_readers;
mod snapshots;
mod space;
mod stale_kernel;
mod threads;
mod upgrade;
mod volumes;
mod wal;
mod year;

use std::process::ExitCode;

use common::runner::{Test, run};

/// All tests, in the order in which they begin: what takes longest first, so that nothing waits for
/// it in the end.
const TESTS: &[(&str, &[Test])] = &[
    ("year", year::TESTS),
    ("slow_monitors", slow_monitors::TESTS),
    ("dead_disks", dead_disks::TESTS),
    ("monitor_disks", monitor_disks::TESTS),
    ("space", space::life_cycle::TESTS),
    ("space", space::advice::TESTS),
    ("space", space::drains::TESTS),
    ("space", space::compaction::TESTS),
    ("space", space::history::TESTS),
    ("space", space::mirrors::TESTS),
    ("posix", posix::TESTS),
    ("mount", mount::TESTS),
    ("rebuild", rebuild::TESTS),
    ("seeded", seeded::TESTS),
    ("leases", leases::TESTS),
    ("delegations", delegations::TESTS),
    ("history_model", history_model::TESTS),
    ("backups", backups::TESTS),
    ("recover", recover::TESTS),
    ("snapshots", snapshots::TESTS),
    ("fast_servers", fast_servers::TESTS),
    ("cut_off", cut_off::TESTS),
    ("saved", saved::TESTS),
    ("emptied", emptied::TESTS),
    ("programs", programs::TESTS),
    ("cluster", cluster::TESTS),
    ("network", network::TESTS),
    ("handover", handover::TESTS),
    ("crashes", crashes::TESTS),
    ("lending", lending::TESTS),
    ("janitor", janitor::TESTS),
    ("encryption", encryption::TESTS),
    ("mappings", mappings::TESTS),
    ("postgresql", postgresql::TESTS),
    ("stale_kernel", stale_kernel::TESTS),
    ("memory", memory::TESTS),
    ("nodes", nodes::TESTS),
    ("overlay_failover", overlay_failover::TESTS),
    ("grow", grow::TESTS),
    ("threads", threads::TESTS),
    ("upgrade", upgrade::TESTS),
    ("scans", scans::TESTS),
    ("released", released::TESTS),
    ("previous_release", previous_release::TESTS),
    ("older_release", older_release::TESTS),
    ("races", races::TESTS),
    ("sharing", sharing::TESTS),
    ("mounting", mounting::TESTS),
    ("lineage", lineage::TESTS),
    ("locks", locks::TESTS),
    ("failing_reads", failing_reads::TESTS),
    ("full", full::TESTS),
    ("retention", retention::TESTS),
    ("health", health::TESTS),
    ("clocks", clocks::TESTS),
    ("damage", damage::TESTS),
    ("identity", identity::TESTS),
    ("interrupts", interrupts::TESTS),
    ("activity", activity::TESTS),
    ("agent", agent::TESTS),
    ("alerts", alerts::TESTS),
    ("removal", removal::TESTS),
    ("rescue", rescue::TESTS),
    ("volumes", volumes::TESTS),
    ("quotas", quotas::TESTS),
    ("wal", wal::TESTS),
    ("restore", restore::TESTS),
    ("policies", policies::TESTS),
    ("privacy", privacy::TESTS),
    ("privileges", privileges::TESTS),
    ("snapshot_readers", snapshot_readers::TESTS),
    ("metrics", metrics::TESTS),
    ("machines", machines::TESTS),
    ("shutdown", shutdown::TESTS),
    ("cli", cli::TESTS),
    ("containers", containers::plugin::TESTS),
    #[cfg(feature = "kubernetes")]
    ("containers", containers::csi::TESTS),
    #[cfg(feature = "kubernetes")]
    ("containers", containers::kubernetes::TESTS),
    // Browsers take the processors, which tests with deadlines need.
    ("gui", gui::TESTS),
];

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    if words.next().as_deref() == Some("--program") {
        interrupts::program(&words.collect::<Vec<_>>());
        return ExitCode::SUCCESS;
    }
    if let Ok(seed) = std::env::var(seeded::ISOLATED_SEED) {
        seeded::run_isolated(&seed);
        return ExitCode::SUCCESS;
    }
    run(TESTS)
}
