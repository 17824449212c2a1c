//! Requests a login link from the web UI process that an agent runs. A link carries the permissions
//! of that process, so only the user who runs the process gets one.

use std::io::{self, ErrorKind};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{geteuid, getuid};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use okapifs_config::node_dir::{GUI, NodeDir};
use okapifs_runtime::system::run_socket::{self, Question, Responder};

/// How long the process may take to start and to answer.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the user whose browser will open a link. Under `sudo`, that user is not root.
pub fn login_user() -> u32 {
    let user = |text: Option<String>| text?.trim().parse().ok().filter(|user| *user != u32::MAX);
    let logged_in = user(std::fs::read_to_string("/proc/self/loginuid").ok());
    // Containers have no login UID.
    let sudoer = || user(std::env::var("SUDO_UID").ok()).filter(|_| getuid().is_root());
    logged_in.or_else(sudoer).unwrap_or(getuid().as_raw())
}

/// Serves links until the result is dropped. A request contains the UID of the user who will own
/// the link.
pub fn give(
    dir: &NodeDir,
    link_for: impl Fn(u32) -> String + Clone + Send + 'static,
) -> io::Result<Responder> {
    Responder::converse(&dir.run(), Question::Link, move |mut asker| {
        let link_for = link_for.clone();
        async move {
            if ![0, geteuid().as_raw()].contains(&asker.peer_cred()?.uid()) {
                return Err(ErrorKind::PermissionDenied.into());
            }
            let owner = asker.read_u32_le().await?;
            let link = link_for(owner);
            asker.write_all(link.as_bytes()).await
        }
    })
}

/// Requests a new link for the user who ran this command.
pub async fn get(dir: &NodeDir) -> anyhow::Result<String> {
    let asking = async {
        loop {
            match ask(dir).await {
                Ok(link) => return link,
                Err(error) => log::debug!("no link yet: {error}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let link = tokio::time::timeout(LINK_TIMEOUT, asking).await.ok();
    link.with_context(|| {
        let log = dir.log_file(GUI);
        format!("the web UI has no link yet: see {}, then run `okapifs gui`", log.display())
    })
}

async fn ask(dir: &NodeDir) -> io::Result<String> {
    let process = dir.process(GUI).ok_or(ErrorKind::NotFound)?;
    let mut stream = run_socket::connect(&dir.run(), process.pid, Question::Link).await?;
    stream.write_u32_le(login_user()).await?;
    let mut link = String::new();
    match stream.read_to_string(&mut link).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(link),
    }
}
