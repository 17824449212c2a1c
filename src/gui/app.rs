//! The state that all request handlers share.

use std::sync::Arc;

use parking_lot::Mutex;

use super::latest::Latest;
use super::long_changes::LongChanges;
use super::machine::{Question, ThisMachine};
use super::mounts::Mounts;
use super::sessions::{Sessions, secret};
use super::sizes::Sizes;
use super::traffic::Traffic;

pub(super) type Shared = axum::extract::State<Arc<App>>;

pub(super) struct App {
    pub(super) host: Arc<ThisMachine>,
    /// The name of the session cookie. Cookies are not separated by port, so two processes with the
    /// same cookie name would sign each other's users out.
    pub(super) cookie: String,
    pub(super) sessions: Mutex<Sessions>,
    pub(super) status: Arc<Latest>,
    pub(super) volumes: Arc<Latest>,
    pub(super) traffic: Mutex<Traffic>,
    pub(super) mounts: Mounts,
    pub(super) sizes: Sizes,
    pub(super) long_changes: LongChanges,
    /// The IDs of the latest archive downloads that have ended, each with its error if it failed.
    pub(super) archives: Mutex<Vec<(String, Option<String>)>>,
}

impl App {
    pub(super) fn new(host: Arc<ThisMachine>) -> Self {
        Self {
            cookie: format!("okapifs-{}", &secret()[..8]),
            sessions: Mutex::default(),
            status: Latest::new(Arc::clone(&host), Question::Status),
            volumes: Latest::new(Arc::clone(&host), Question::Volumes),
            traffic: Mutex::default(),
            mounts: Mounts::new(Arc::clone(&host)),
            sizes: Sizes::new(),
            long_changes: LongChanges::default(),
            archives: Mutex::default(),
            host,
        }
    }
}
