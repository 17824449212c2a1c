//! Liveness probes for each kind of process, and the responder that a mount runs.
//!
//! Monitors and servers have a port and a probe RPC, which exercises the whole path: TLS, the
//! runtime and the service. A mount has no port, and must not be probed through its filesystem: a
//! mount that cannot reach its monitors blocks all callers, and would be killed for it. So its
//! daemon answers on a Unix socket, from the runtime that runs all its other work. The janitor and
//! the web UI do the same.
//!
//! Any reply counts as a sign of life, even a refusal: a rejected certificate is not a reason to
//! kill either end.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::processes::Running;
use super::stages;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire::{encode, metadata, shards};
use okapifs_runtime::net::rpc::Connection;
use okapifs_runtime::system::run_socket::{self, Question, Responder};

/// How long a process may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A mount's reply to a probe.
const ALIVE: &[u8] = b"alive\n";

/// Probes one process repeatedly.
pub(super) struct Prober {
    role: stages::Role,
    process: Running,
    run_dir: PathBuf,
    credentials: Credentials,
    /// Reused between probes, because a handshake costs more than a probe.
    connection: Option<Connection>,
    is_complaining: bool,
}

impl Prober {
    pub(super) fn new(
        role: stages::Role,
        process: Running,
        run_dir: &Path,
        credentials: Credentials,
    ) -> Self {
        let run_dir = run_dir.to_owned();
        Self { role, process, run_dir, credentials, connection: None, is_complaining: false }
    }

    pub(super) async fn answers(&mut self) -> bool {
        match self.role {
            stages::Role::Monitor => {
                let ping = encode(&metadata::Request::Ping);
                self.answers_call(Role::Monitor, ping).await
            }
            stages::Role::Server => {
                let ping = encode(&shards::Request::Ping);
                self.answers_call(Role::Server, ping).await
            }
            stages::Role::Mount | stages::Role::Janitor | stages::Role::Gui => {
                let asked = run_socket::ask(&self.run_dir, self.process.pid, Question::Alive);
                let answer = tokio::time::timeout(ANSWER_TIMEOUT, asked).await;
                matches!(answer, Ok(Ok(said)) if said == ALIVE)
            }
        }
    }

    async fn answers_call(&mut self, role: Role, question: Vec<u8>) -> bool {
        let connection = match self.connection.take().filter(|open| !open.is_closed()) {
            Some(connection) => connection,
            None => match self.connect(role).await {
                Ok(connection) => connection,
                Err(is_alive) => return is_alive,
            },
        };
        let answered = connection.call(question, Vec::new(), ANSWER_TIMEOUT).await.is_ok();
        if answered {
            self.connection = Some(connection);
        }
        answered
    }

    /// Connects to the process. On failure, returns whether the error shows that the process is
    /// alive.
    async fn connect(&mut self, role: Role) -> Result<Connection, bool> {
        let address = &self.process.address;
        let any = Incarnation::default();
        let opened = Connection::open(address, &self.credentials, role, any, ANSWER_TIMEOUT).await;
        let error = match opened {
            Ok((connection, _)) => return Ok(connection),
            Err(error) => error,
        };
        let says_no = !error.may_pass() || error.is_about_time();
        if says_no && !std::mem::replace(&mut self.is_complaining, true) {
            log::warn!("cannot check the health of {address}: {error}");
        }
        Err(says_no)
    }
}

/// Answers this process's liveness probes on a socket in `run_dir`. Must run in a tokio runtime.
///
/// # Errors
///
/// If the socket cannot be created. The message names the socket.
pub fn answer(run_dir: &Path) -> io::Result<Responder> {
    Responder::start(run_dir, Question::Alive, || ALIVE.to_vec())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use okapifs_protocol::crypto::Authority;
    use okapifs_protocol::types::{ClusterId, Timestamp};

    fn credentials() -> Credentials {
        let now = Timestamp { seconds: 1_790_000_000, nanos: 0 };
        let authority = Authority::create(ClusterId(3), now).expect("an authority");
        let issued = authority.issue(Role::Agent, "agent", now).expect("issued");
        let certificates = (authority.cert_pem(), issued.cert_pem, issued.key_pem);
        Credentials::from_pem(certificates.0, &certificates.1, &certificates.2).expect("usable")
    }

    #[tokio::test]
    async fn a_mount_answers_however_deep_its_directory_is() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let deep = dir.path().join("d".repeat(120));
        std::fs::create_dir(&deep).expect("made");
        let this = Running::this_process("/mnt".to_owned(), 1).expect("/proc");
        let mut prober = Prober::new(stages::Role::Mount, this, &deep, credentials());
        assert!(!prober.answers().await, "nobody is there yet");
        let answering = answer(&deep).expect("a socket");
        assert!(prober.answers().await);
        assert!(prober.answers().await, "more than once");
        drop(answering);
        assert!(!prober.answers().await);
        assert_eq!(std::fs::read_dir(&deep).expect("read").count(), 0, "it leaves nothing");
    }

    #[tokio::test]
    async fn a_probe_fails_on_a_hung_or_closed_port_and_accepts_any_reply() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let prober = |address: String| {
            let process = Running::this_process(address, 1).expect("/proc");
            Prober::new(stages::Role::Server, process, dir.path(), credentials())
        };
        // The kernel completes the connection but nothing accepts it, as with a stopped process.
        let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = hung.local_addr().expect("bound").to_string();
        assert!(!prober(address.clone()).answers().await);
        drop(hung);
        assert!(!prober(address).answers().await, "nothing listens");

        let talker = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = talker.local_addr().expect("bound").to_string();
        tokio::spawn(async move {
            let (mut stream, _) = talker.accept().await.expect("accepted");
            stream.write_all(b"220 this speaks something else\r\n").await.expect("said");
            stream.read_to_end(&mut Vec::new()).await.ok();
        });
        assert!(prober(address).answers().await, "whatever it is, it lives");
    }
}
