//! The driver's requests to the monitors about claims. All calls block.

use std::sync::Arc;

use crate::calls::Error;
use crate::options::is_name;
use crate::volumes::Volumes;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::claims::{Change, Request, Response, Snapshot, Volume};
use okapifs_tools::admin::{self, payload};

#[derive(Clone)]
pub(super) struct Claims(pub(super) Arc<Volumes>);

impl Claims {
    /// Lists all live volumes, or the one with this name.
    pub(super) fn list(&self, name: Option<&str>) -> Result<Vec<Volume>, Error> {
        if name.is_some_and(|name| !is_name(name)) {
            return Ok(Vec::new());
        }
        let request = Request::List { name: name.map(str::to_owned) };
        Ok(payload!(self.ask(request)?, Response::Volumes)?)
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<Volume>, Error> {
        Ok(self.list(Some(name))?.pop())
    }

    /// Returns a live volume.
    pub(super) fn find(&self, name: &str) -> Result<Volume, Error> {
        let request = Request::List { name: Some(name.to_owned()) };
        let mut found = payload!(self.ask(request)?, Response::Volumes)?;
        found.pop().ok_or_else(|| Error::NotFound(name.to_owned()))
    }

    pub(super) fn find_snapshot(&self, volume: &Volume, name: &str) -> Result<Snapshot, Error> {
        self.get_snapshot(volume, name)?.ok_or_else(|| {
            Error::Refused(format!(
                "{} has no snapshot {name}: `okapifs snapshot list` shows the existing ones",
                volume.path
            ))
        })
    }

    pub(super) fn get_snapshot(
        &self,
        volume: &Volume,
        name: &str,
    ) -> Result<Option<Snapshot>, Error> {
        let request =
            Request::Snapshot { directory: volume.container.directory, name: name.to_owned() };
        Ok(payload!(self.ask(request)?, Response::Snapshot)?)
    }

    /// Returns the disconnected mounts whose unsaved writes a new snapshot may lack.
    pub(super) fn change(&self, directory: Ino, change: Change) -> Result<Vec<String>, Error> {
        Ok(payload!(self.ask(Request::Change { directory, change })?, Response::Changed)?)
    }

    fn ask(&self, request: Request) -> anyhow::Result<Response> {
        admin::run(&(self.0.cluster)()?, async |admin| admin.claims(request).await)
    }
}
