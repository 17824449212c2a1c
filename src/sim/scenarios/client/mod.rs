//! Scenarios of one client's calls, against real monitors and servers.
//!
//! The test plays the kernel. Starting a cluster costs more than most of these stories, so the
//! stories of one test share a cluster, and each gets a new [`Client`](harness::Client).

/// Defines a test that runs these `async fn(&Client)` in order. In the logs, each client has the
/// name of its story.
macro_rules! stories {
    ($test:ident: $($story:ident),+ $(,)?) => {
        #[test]
        fn $test() {
            use crate::cluster::Shape;
            crate::run::scenario(Shape { mounts: 1, ..Shape::SMALL }, async |cluster| {
                super::harness::calm_down(cluster).await;
                $(Box::pin(Client::with(cluster, stringify!($story), $story)).await;)+
            });
        }
    };
}

mod attrs;
mod chains;
mod commits;
mod deferral;
mod derives;
mod fsync_dir;
mod glimpses;
mod handover;
mod harness;
mod janitor;
mod journal;
mod lock_delegations;
mod locks;
mod loss_reports;
mod mappings;
mod outages;
mod reading;
mod reconnect;
mod replacing;
mod round_trips;
mod servers;
mod sharing;
mod streams;
mod tap;
mod wal;
mod writing;
