//! Everything that a monitor does only while it is the leader.
//!
//! A [`Leadership`] begins when a majority has elected this monitor, and ends when the monitor
//! stops leading. Its [`state`] is pure and kept only in memory. All other modules here are `impl
//! Leadership`, grouped by caller:
//!
//! | module | contents |
//! |---|---|
//! | [`serve`] | routing of requests |
//! | [`clients`] | sessions, changes, queries, recalls, file locks |
//! | [`storage`] | storage servers: heartbeats, pings, rebuilding, compaction, metadata backups |
//! | [`admin`] | `okapifs status` and the other administrative commands |
//! | [`access`] | certificates, policies, tickets |
//! | [`background`] | periodic tasks: evictions, freeing |
//! | [`agents`], [`standby`] | nodes, and replacing lost monitors |
//! | [`courtesy`] | forgetting the locks that no mount will reclaim |
//! | [`sole_voter`] | a second copy of the changes while no other monitor votes |
//! | [`events`] | the event log |
//! | [`snapshots`] | creating and deleting snapshots of volumes |
//! | [`freeing`] | freeing removed files and the data of deleted snapshots |
//! | [`history`], [`protection`] | thinning and dropping automatic snapshots, and protecting some |
//! | [`wait_queues`] | queues on which calls wait for a change |
//! | [`room`] | refusing changes that grow the metadata when the monitors' disks are nearly full |

pub(crate) mod access;
pub(crate) mod admin;
mod agents;
pub(crate) mod background;
pub(crate) mod clients;
mod courtesy;
mod events;
mod freeing;
mod history;
mod leadership;
mod monitor_paths;
mod protection;
mod quotas;
mod rollback;
mod room;
mod serve;
mod snapshots;
mod sole_voter;
mod standby;
pub(crate) mod state;
mod storage;
mod wait_queues;

pub(crate) use self::leadership::Leadership;
pub(crate) use self::state::State;
