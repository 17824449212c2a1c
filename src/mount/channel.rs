//! The socket pair between a mount's daemon and its successor, which carries messages and
//! descriptors. It has no name, so no other process can connect to it.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;

use bincode::{Decode, Encode};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

use crate::wire;

const SPACE: usize = rustix::cmsg_space!(ScmRights(1));

pub(super) struct Channel(UnixStream);

impl Channel {
    /// Returns this process's end, and the end for the successor's standard input.
    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        Ok((Self::of(ours.into())?, theirs.into()))
    }

    /// Returns the successor's end, unless its predecessor is too old to offer one.
    pub(super) fn on_standard_input() -> io::Result<Option<Self>> {
        let input = std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
        input.metadata()?.file_type().is_socket().then(|| Self::of(input.into())).transpose()
    }

    fn of(socket: OwnedFd) -> io::Result<Self> {
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Self)
    }

    pub(super) async fn send(&mut self, message: impl Encode) -> io::Result<()> {
        let bytes = wire::encode_unbounded(&message);
        self.0.write_u64_le(bytes.len() as u64).await?;
        self.0.write_all(&bytes).await
    }

    pub(super) async fn receive<T: Decode<()>>(&mut self) -> io::Result<T> {
        let (length, mut bytes) = (self.0.read_u64_le().await?, Vec::new());
        (&mut self.0).take(length).read_to_end(&mut bytes).await?;
        wire::decode_unbounded(&bytes).map_err(io::Error::other)
    }

    pub(super) async fn send_descriptor(&self, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        let send = || {
            let (mut space, descriptors) = ([MaybeUninit::uninit(); SPACE], [descriptor]);
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&descriptors));
            Ok(sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
        };
        self.0.async_io(Interest::WRITABLE, send).await.map(drop)
    }

    pub(super) async fn receive_descriptor(&self) -> io::Result<OwnedFd> {
        let receive = || {
            let (mut space, mut byte) = ([MaybeUninit::uninit(); SPACE], [0]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut byte)],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )?;
            let descriptor = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
                _ => None,
            });
            descriptor.ok_or_else(|| io::Error::other("the other process sent no descriptor"))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }
}
