//! The socket on which a mount tells `okapifs who` and `okapifs top` its root, and translates
//! encrypted names for them. Unlike a system call on the mount, a question here cannot hang.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bincode::{Decode, Encode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use okapifs_client::Fs;
use okapifs_protocol::types::{ClusterId, Errno, Ino, VolumeId};
use okapifs_protocol::wire::path::Component;
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::system::run_socket::{self, Responder};

#[derive(Encode, Decode)]
pub enum Question {
    Identity,
    EncryptName { key: VolumeId, dir: Ino, name: Vec<u8> },
    DecryptTarget { key: VolumeId, link: Ino, target: Vec<u8> },
    DecryptPath(Vec<Component>),
}

#[derive(Encode, Decode)]
pub enum Answer {
    Identity(Identity),
    Bytes(Vec<u8>),
    Path(Vec<Component>),
}

#[derive(Encode, Decode)]
pub struct Identity {
    pub cluster: ClusterId,
    /// `MAJOR:MINOR`, as in the mount table.
    pub device: String,
    pub root: Ino,
}

/// The socket of a mount that may be running.
pub struct Socket {
    run_dir: PathBuf,
    pid: u32,
}

impl Socket {
    pub fn all_in(run_dir: &Path) -> impl Iterator<Item = Self> {
        let pids = run_socket::answering(run_dir, run_socket::Question::Names);
        pids.into_iter().map(|pid| Self { run_dir: run_dir.to_owned(), pid })
    }

    pub async fn ask(&self, question: &Question) -> anyhow::Result<Answer> {
        let mut stream =
            run_socket::connect(&self.run_dir, self.pid, run_socket::Question::Names).await?;
        stream.write_all(&encode(question)).await?;
        stream.shutdown().await?;
        Ok(receive::<Result<Answer, Errno>>(&mut stream).await??)
    }
}

/// Answers until the result is dropped. The mount works without this, so a failure is only logged.
pub(super) fn serve(run_dir: &Path, device: &str, fs: &Arc<Fs>) -> Option<Responder> {
    let (device, fs) = (device.to_owned(), Arc::clone(fs));
    let converse = move |mut asker: UnixStream| {
        let (device, fs) = (device.clone(), Arc::clone(&fs));
        async move {
            super::flush_status::must_be_ours(asker.peer_cred()?.uid())?;
            let answer = answer(&fs, device, receive(&mut asker).await?).await;
            asker.write_all(&encode(&answer)).await
        }
    };
    let warn = |error| log::warn!("`okapifs who` will not show encrypted names: {error}");
    Responder::converse(run_dir, run_socket::Question::Names, converse).map_err(warn).ok()
}

async fn answer(fs: &Fs, device: String, question: Question) -> Result<Answer, Errno> {
    let session = &fs.session;
    Ok(match question {
        Question::Identity => {
            Answer::Identity(Identity { cluster: session.cluster, device, root: fs.root() })
        }
        Question::EncryptName { key, dir, name } => {
            Answer::Bytes(session.name_key(key).await?.encrypt_name(dir, &name))
        }
        Question::DecryptTarget { key, link, target } => Answer::Bytes(
            session.name_key(key).await?.decrypt_target(link, &target).ok_or(Errno::Io)?,
        ),
        Question::DecryptPath(mut path) => {
            session.decrypt_path(&mut path).await?;
            Answer::Path(path)
        }
    })
}

async fn receive<T: Decode<()>>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await?;
    decode(&bytes).map_err(io::Error::other)
}
