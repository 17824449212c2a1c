//! Requests to a node's agent about the processes that it supervises.
//!
//! Each time an agent starts a process, it assigns the next start number and stores it first. The
//! process learns its number and reports it to its peers. A peer that loses contact with the
//! process can then ask for "a newer start than number 5". However many peers ask, exactly one
//! request restarts the process, and the others find that it is already newer.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use super::activity::ProcessState;
use crate::types::Ino;

/// A call to an agent.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Get the status of all processes. For monitors, agents and clients. Answered by
    /// [`Response::Status`].
    Status,
    /// Restart a process, unless it has been restarted since `seen_start`. For monitors and
    /// administrators. Answered by [`Response::Restart`].
    Restart {
        /// The process's name on its node. For monitors and servers, this is the name in the
        /// certificate.
        unit: String,
        /// The latest start number that the caller has seen.
        seen_start: u64,
    },
    /// Reread the node's directory, and immediately start any process that should be running. For
    /// administrators. Answered by [`Response::Done`].
    Refresh,
    /// Run the notification program once. For administrators. Answered by [`Response::Notified`].
    TestNotification,
    /// Describe each listed process that has its inode open. For monitors. Answered by
    /// [`Response::Holders`].
    Holders(BTreeMap<u32, Ino>),
    /// Ask whether the machine is shutting down and has not reported [`Self::Unmounted`] yet. For
    /// monitors, agents and clients. Answered by [`Response::IsUnmounting`].
    IsUnmounting,
    /// The machine is shutting down, and its mounts have ended. For administrators. Answered by
    /// [`Response::Peers`].
    Unmounted,
    /// Ask whether [`Self::Unmounted`] has arrived. For monitors, agents and clients. Answered by
    /// [`Response::HasUnmounted`].
    HasUnmounted,
}

/// An agent's reply to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// See [`Request::Status`]: the processes, in the order in which they start.
    Status(Vec<UnitStatus>),
    Restart(Outcome),
    Done,
    /// The call was refused.
    Refused(Refusal),
    /// A sentence about the success or the failure, followed by the program's output.
    Notified(Result<String, String>),
    Holders(BTreeMap<u32, ProcessState>),
    IsUnmounting(bool),
    /// The `host:port` of the cluster's other agents.
    Peers(BTreeSet<String>),
    HasUnmounted(bool),
}

/// The result of a [`Request::Restart`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Outcome {
    /// This request started the unit. Contains the new start number.
    Started(u64),
    /// The unit has already been restarted, or is about to be. Contains its start number.
    Already(u64),
    /// The unit is running and responds to the agent, so it was left alone. Contains its start
    /// number.
    Alive(u64),
    /// No process of that name belongs to this node.
    NotMine,
}

/// The status of one supervised process.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct UnitStatus {
    /// Its name: `monitor-1`, `server-2`, `mount-mnt-okapi`.
    pub name: String,
    /// The process's current lifecycle state.
    pub state: UnitState,
    /// The number of its latest start; 0 if it was never started.
    pub start: u64,
    /// Its process id, while there is a process.
    pub pid: Option<u32>,
    /// The process's `host:port`, or a mount's directory. Known once the process has become ready.
    pub address: Option<String>,
    /// How often it failed in the last ten minutes.
    pub failures: u32,
    /// A sentence that explains the last failure, or why the process is no longer started. Empty if
    /// there is no problem.
    pub trouble: String,
}

/// The lifecycle state of a supervised process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum UnitState {
    /// The unit does not run, and will be started.
    Due,
    /// The unit runs and is not ready yet.
    Starting,
    /// The unit runs and answers.
    Up,
    /// The unit stopped responding and was killed, but has not exited yet.
    Killed,
    /// The unit has exited, and is restarted only on request.
    Ended,
    /// The unit was permanently removed from the cluster. It is no longer started, and its
    /// directory may be deleted.
    Retired,
}

/// Why an agent refused a call.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// The caller's certificate does not allow it.
    #[error("that certificate does not allow this")]
    Forbidden,
    /// The request does not make sense; the text says why.
    #[error("the agent does not understand the request: {0}")]
    Malformed(String),
    /// The node's directory cannot be used; the text says why.
    #[error("{0}")]
    Directory(String),
    /// The agent is shutting down.
    #[error("the agent is shutting down; try again when it is back")]
    Ending,
}
