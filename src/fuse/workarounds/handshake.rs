//! Starts fuser on a connection, whether or not the kernel has already been answered.
//!
//! The kernel sends FUSE_INIT once, and fuser does not start without it. So fuser always gets that
//! request through a socket pair, and the device then takes the socket's place. Before that, a
//! process that adopts a connection can also pass on the requests that its predecessor has read.
//!
//! Delete this when fuser can start on a connection that is already initialized.

#![expect(clippy::host_endian_bytes, reason = "the kernel speaks this machine's byte order")]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::net::UnixDatagram;

use bincode::{Decode, Encode};
use fuser::{Config, Filesystem, InitFlags, Session, SessionACL};

use okapifs_client::fs::{Handle, Lock};
use okapifs_protocol::types::{LockKind, LockMode};

/// The kernel refuses to read a request into a buffer of less than 8 KiB.
const BUFFER_BYTES: usize = 16 << 10;
const HEADER_BYTES: usize = 40;
/// The minor protocol version that we report to the kernel, although fuser supports a newer one.
/// Release 0.4.0 reports 44, and a handover requires identical replies to FUSE_INIT.
const MINOR_VERSION: u32 = 44;
/// Positions in the answer to FUSE_INIT.
const MINOR_VERSION_AT: usize = 20;
const UPPER_FLAGS_AT: usize = 48;
const REQUEST_TIMEOUT_AT: usize = 56;
const FUSE_SETLKW: u32 = 33;
const FUSE_INTERRUPT: u32 = 36;
const FUSE_LK_FLOCK: u32 = 1;
/// The kernel gives its requests even numbers.
const NO_REQUEST: u64 = 1;

/// The kernel's FUSE_INIT and its answer, which hold for the life of a connection.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Handshake {
    request: Vec<u8>,
    reply: Vec<u8>,
}

/// A request that waits for a lock.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct LockWait {
    pub(crate) unique: u64,
    pub(crate) thread: u32,
    pub(crate) handle: Handle,
    pub(crate) lock: Lock,
}

/// Our end of the socket pair from which a session still reads.
pub(crate) struct Feed {
    socket: UnixDatagram,
    /// The session's descriptor.
    theirs: RawFd,
    threads: usize,
}

/// Performs the handshake of a new connection.
pub(crate) fn perform<F: Filesystem>(
    filesystem: F,
    mut device: &File,
    threads: usize,
) -> io::Result<(Session<F>, Handshake)> {
    let mut request = vec![0; BUFFER_BYTES];
    let length = device.read(&mut request)?;
    request.truncate(length);
    let (session, feed, reply) = start(filesystem, &request, threads)?;
    device.write_all(&reply)?;
    feed.replace_with(device)?;
    Ok((session, Handshake { request, reply }))
}

/// Repeats a handshake, and fails unless `filesystem` answers it in the same way.
pub(crate) fn repeat<F: Filesystem>(
    filesystem: F,
    handshake: &Handshake,
    threads: usize,
) -> io::Result<(Session<F>, Feed)> {
    let (session, feed, reply) = start(filesystem, &handshake.request, threads)?;
    match without_timeout(reply) == without_timeout(handshake.reply.clone()) {
        true => Ok((session, feed)),
        false => Err(io::Error::other("this program needs other features of the kernel")),
    }
}

/// Clears the request timeout in an answer to FUSE_INIT. It depends on sysctls that may have changed
/// since the mount was made. The kernel keeps the first value, and the daemon relies on none.
fn without_timeout(mut reply: Vec<u8>) -> Vec<u8> {
    let flag = ((InitFlags::FUSE_REQUEST_TIMEOUT.bits() >> 32) as u32).to_ne_bytes();
    for (at, mask) in [(UPPER_FLAGS_AT, &flag[..]), (REQUEST_TIMEOUT_AT, &[u8::MAX; 2])] {
        reply.iter_mut().skip(at).zip(mask).for_each(|(byte, mask)| *byte &= !mask);
    }
    reply
}

fn start<F: Filesystem>(
    filesystem: F,
    request: &[u8],
    threads: usize,
) -> io::Result<(Session<F>, Feed, Vec<u8>)> {
    let (socket, theirs) = UnixDatagram::pair()?;
    socket.send(request)?;
    // The threads share one descriptor, because the kernel takes a reply only through the
    // descriptor that has read the request.
    let mut config = Config::default();
    config.n_threads = Some(threads);
    let session = Session::from_fd(filesystem, theirs.into(), SessionACL::All, config)?;
    let mut reply = vec![0; BUFFER_BYTES];
    let length = socket.recv(&mut reply)?;
    reply[MINOR_VERSION_AT..][..4].copy_from_slice(&MINOR_VERSION.to_ne_bytes());
    reply.truncate(length);
    let theirs = session.as_fd().as_raw_fd();
    Ok((session, Feed { socket, theirs, threads }, reply))
}

impl Feed {
    /// Sends the session a request as the kernel has sent it. The session must be running.
    pub(crate) fn send(
        &self,
        LockWait { unique, thread, handle, lock }: LockWait,
    ) -> io::Result<()> {
        let mode = match lock.mode {
            Some(LockMode::Shared) => libc::F_RDLCK,
            Some(LockMode::Exclusive) => libc::F_WRLCK,
            None => libc::F_UNLCK,
        };
        let flags = if lock.kind == LockKind::Flock { FUSE_LK_FLOCK } else { 0 };
        let long = [handle.0, lock.owner.0, lock.range.start, lock.range.end].map(u64::to_ne_bytes);
        let short = [mode.cast_unsigned(), lock.pid, flags, 0].map(u32::to_ne_bytes);
        let body = [long.as_flattened(), short.as_flattened()].concat();
        self.socket.send(&message(FUSE_SETLKW, unique, thread, &body)).map(drop)
    }

    /// Makes the session use the device from now on. The session must still exist.
    pub(crate) fn replace_with(self, device: &File) -> io::Result<()> {
        // SAFETY: dup3(2) takes only numbers. The session owns `theirs`, which stays open.
        if unsafe { libc::dup3(device.as_raw_fd(), self.theirs, libc::O_CLOEXEC) } < 0 {
            return Err(io::Error::last_os_error());
        }
        // Threads that are blocked on the socket need a message, which fuser ignores.
        let wake = message(FUSE_INTERRUPT, NO_REQUEST, 0, &NO_REQUEST.to_ne_bytes());
        match (0..self.threads).try_for_each(|_| self.socket.send(&wake).map(drop)) {
            // No thread is blocked on it any more.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            woken => woken,
        }
    }
}

/// Encodes a request about the root, from the superuser.
fn message(opcode: u32, unique: u64, thread: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_BYTES + body.len()).expect("a few fields");
    let first = [length, opcode].map(u32::to_ne_bytes);
    let numbers = [unique, 1].map(u64::to_ne_bytes);
    let caller = [0, 0, thread, 0].map(u32::to_ne_bytes);
    [first.as_flattened(), numbers.as_flattened(), caller.as_flattened(), body].concat()
}
