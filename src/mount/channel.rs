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

use okapifs_protocol::wire;

const SPACE: usize = rustix::cmsg_space!(ScmRights(6));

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

    /// Returns another descriptor of this end.
    pub(super) fn share(&self) -> io::Result<OwnedFd> {
        self.0.as_fd().try_clone_to_owned()
    }

    pub(super) async fn send(&mut self, message: impl Encode) -> io::Result<()> {
        self.send_with(message, None).await
    }

    /// Attaches a descriptor to the message.
    pub(super) async fn send_with(
        &mut self,
        message: impl Encode,
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let bytes = wire::encode_unbounded(&message);
        // A read ends after the bytes that carry a descriptor, and tokio takes a short read for an
        // empty socket. So the descriptor goes with the whole length, and not with its first byte.
        let length = (bytes.len() as u64).to_le_bytes();
        self.0
            .async_io(Interest::WRITABLE, || send_bytes(&self.0, &length, descriptor.as_slice()))
            .await?;
        self.0.write_all(&bytes).await
    }

    pub(super) async fn receive<T: Decode<()>>(&mut self) -> io::Result<T> {
        Ok(self.receive_with().await?.0)
    }

    pub(super) async fn receive_with<T: Decode<()>>(&mut self) -> io::Result<(T, Option<OwnedFd>)> {
        let (first, mut descriptors) =
            self.0.async_io(Interest::READABLE, || receive_byte(&self.0)).await?;
        let (mut length, mut bytes) = ([first; 8], Vec::new());
        self.0.read_exact(&mut length[1..]).await?;
        (&mut self.0).take(u64::from_le_bytes(length)).read_to_end(&mut bytes).await?;
        Ok((wire::decode_unbounded(&bytes).map_err(io::Error::other)?, descriptors.pop()))
    }

    pub(super) async fn send_descriptors(&self, all: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.0.async_io(Interest::WRITABLE, || send_bytes(&self.0, &[0], all)).await
    }

    pub(super) async fn receive_descriptors<const N: usize>(&self) -> io::Result<[OwnedFd; N]> {
        let (_, all) = self.0.async_io(Interest::READABLE, || receive_byte(&self.0)).await?;
        all.try_into().map_err(|_| io::Error::other("the other process sent too few descriptors"))
    }
}

/// Sends a few bytes with at most six descriptors.
pub(super) fn send_bytes(
    socket: impl AsFd,
    bytes: &[u8],
    all: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); SPACE];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(all));
    sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

pub(super) fn receive_byte(socket: impl AsFd) -> io::Result<(u8, Vec<OwnedFd>)> {
    let (mut space, mut byte) = ([MaybeUninit::uninit(); SPACE], [0]);
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let all = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((byte[0], all.flatten().collect()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_reader_that_expects_no_descriptor_gets_the_message() {
        let (mut ours, theirs) = Channel::pair().unwrap();
        ours.send_with(7_u8, Some(io::stderr().as_fd())).await.unwrap();
        let Channel(mut theirs) = Channel::of(theirs).unwrap();
        let read = async { (theirs.read_u64_le().await.unwrap(), theirs.read_u8().await.unwrap()) };
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), read).await, Ok((1, 7)));
    }
}
