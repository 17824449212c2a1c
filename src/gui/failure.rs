//! Error responses for the web UI: an HTTP status and a sentence that tells the user what to do.

use std::path::Path;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use rustix::io::Errno;
use serde_json::{Value, json};
use tokio::task::JoinError;

use okapifs_runtime::system::beneath::PathError;
use okapifs_tools::restore::{self, printable};

pub(super) type Answer = Result<Json<Value>, Failure>;

#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(super) struct Failure(pub(super) StatusCode, pub(super) String);

impl Failure {
    pub(super) fn malformed(why: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, why.into())
    }

    pub(super) fn unavailable(why: impl Into<String>) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.into())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "error": self.1 }))).into_response()
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        Self::unavailable(format!("{error}: see the log"))
    }
}

impl From<PathError> for Failure {
    fn from(error: PathError) -> Self {
        let (status, why) = match Errno::from_io_error(&error.error) {
            _ if error.is_absence() => {
                (StatusCode::NOT_FOUND, "does not exist: look in the history of the parent folder")
            }
            Some(Errno::ACCESS | Errno::PERM) => {
                (StatusCode::FORBIDDEN, "does not give you permission for that: ask its owner")
            }
            Some(Errno::ROFS) => (StatusCode::FORBIDDEN, "is read-only: use another folder"),
            Some(Errno::EXIST) => (StatusCode::CONFLICT, "already exists: choose another name"),
            Some(Errno::ISDIR) => (StatusCode::CONFLICT, "is a folder: choose another name"),
            Some(Errno::NOTEMPTY) => (StatusCode::CONFLICT, "has new files in it: try again"),
            Some(Errno::NAMETOOLONG | Errno::INVAL) => {
                (StatusCode::BAD_REQUEST, "is not a valid name: choose one of at most 255 bytes")
            }
            Some(Errno::NOSPC | Errno::DQUOT) => (
                StatusCode::INSUFFICIENT_STORAGE,
                "does not fit: delete files, or ask for more space",
            ),
            _ => return Self::unavailable(format!("{error}: see the overview, and try again")),
        };
        Self(status, format!("{} {why}", error.path.display()))
    }
}

impl From<restore::Error> for Failure {
    fn from(error: restore::Error) -> Self {
        use restore::Error::*;
        // The errors' own sentences give advice for the command line.
        let about =
            |status, path: &Path, why: &str| Self(status, format!("{} {why}", printable(path)));
        match error {
            Io(error) => error.into(),
            SnapshotGone(path) | NotInSnapshot { path, .. } | NotAtTime(path) => about(
                StatusCode::NOT_FOUND,
                &path,
                "is not in that snapshot, or the snapshot is gone: reload the page, and choose another time",
            ),
            NoSnapshot { .. } | VolumeGone(_) => Self(StatusCode::NOT_FOUND, error.to_string()),
            OnlyPartial(path) | DirectoryExists(path) => {
                about(StatusCode::CONFLICT, &path, "has several versions: choose a time in History")
            }
            OtherKind(path) => about(
                StatusCode::CONFLICT,
                &path,
                "has changed from a file to a folder or back: rename it first",
            ),
            Moved(path) => about(
                StatusCode::CONFLICT,
                &path,
                "was not deleted, but renamed or moved: move it back, or choose a time in History to get a copy",
            ),
            _ => Self(StatusCode::CONFLICT, error.to_string()),
        }
    }
}
