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

const SPACE: usize = rustix::cmsg_space!(ScmRights(4));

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

    pub(super) async fn send_descriptors(&self, all: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.0.async_io(Interest::WRITABLE, || send_descriptors(&self.0, all)).await
    }

    pub(super) async fn receive_descriptors<const N: usize>(&self) -> io::Result<[OwnedFd; N]> {
        let all = self.0.async_io(Interest::READABLE, || receive_descriptors(&self.0)).await?;
        all.try_into().map_err(|_| io::Error::other("the other process sent too few descriptors"))
    }
}

/// Sends at most four descriptors.
pub(super) fn send_descriptors(socket: impl AsFd, all: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(all));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

pub(super) fn receive_descriptors(socket: impl AsFd) -> io::Result<Vec<OwnedFd>> {
    let (mut space, mut byte) = ([MaybeUninit::uninit(); SPACE], [0]);
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let all = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok(all.flatten().collect())
}
