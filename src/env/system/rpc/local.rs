//! Unix socket connections between processes of one user on one host, which drop encryption after
//! the hello.
//!
//! TLS on loopback encrypts, decrypts and copies every byte several times, and adds no
//! confidentiality. So each TCP port has a matching socket in the abstract namespace, which belongs
//! to the same network namespace and disappears with its process.
//!
//! The TLS handshake and the hello run as usual, so certificates authenticate both ends. The kernel
//! rules out a man in the middle: each end identifies its process inside TLS, and that process must
//! be the socket's peer. (Checking the user is not enough, because root in a container may share
//! the network without being able to read the keys.) If any other process has taken the socket's
//! name, the connection uses TCP instead.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{self as unix, UnixListener};

use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio_rustls::{client, server};

use super::link::{Duplex, Stream};
use crate::env::simulated;

/// What may be on its way. The more, the fewer times the two ends wake one another.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Small frames are read in one call; long payloads go past the buffer.
const READ_BYTES: usize = 16 << 10;

fn name(address: SocketAddr) -> String {
    format!("okapifs/{address}")
}

/// The twin of a port that is bound to that address.
pub(super) fn listen(address: SocketAddr) -> io::Result<UnixListener> {
    let twin = UnixListener::bind_addr(&unix::SocketAddr::from_abstract_name(name(address))?)?;
    twin.set_nonblocking(true)?;
    Ok(twin)
}

/// Connects to the twin of that port, if it is on this host and ours.
pub(super) async fn connect(address: SocketAddr) -> Option<UnixStream> {
    simulated!(_ => None);
    if !is_here(address).unwrap_or(false) {
        return None;
    }
    for ip in [address.ip(), Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
        let name = name(SocketAddr::new(ip, address.port()));
        if let Ok(stream) = UnixStream::connect(format!("\0{name}")).await {
            return admit(&stream).is_ok().then_some(stream);
        }
    }
    None
}

/// By the route: that an address can be bound proves nothing where `ip_nonlocal_bind` is set. Nothing is sent.
fn is_here(address: SocketAddr) -> io::Result<bool> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let probe = UdpSocket::bind((any, 0))?;
    probe.connect(address)?;
    Ok(address.ip().is_loopback() || probe.local_addr()?.ip() == address.ip())
}

/// Refuses a process of another user.
pub(super) fn admit(stream: &UnixStream) -> io::Result<()> {
    if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    // Only root may go beyond the system's limit.
    sockopt::set_socket_send_buffer_size_force(stream, SEND_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(stream, SEND_BUFFER_BYTES))?;
    Ok(())
}

/// The connecting end has read the welcome. Its last byte says that its TLS reads nothing more.
pub(super) async fn leave_tls(mut tls: client::TlsStream<UnixStream>) -> io::Result<Stream> {
    introduce(&mut tls).await?;
    let peer = process_at(tls.get_ref().0)?;
    expect(&mut tls, peer).await?;
    let (mut stream, _) = tls.into_inner();
    stream.write_u8(0).await?;
    Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream)))
}

/// The accepting end waits for that before it sends anything.
pub(super) async fn follow_out_of_tls(
    mut tls: server::TlsStream<UnixStream>,
) -> io::Result<Stream> {
    let peer = process_at(tls.get_ref().0)?;
    expect(&mut tls, peer).await?;
    introduce(&mut tls).await?;
    let (mut stream, _) = tls.into_inner();
    stream.read_u8().await?;
    Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream)))
}

/// A process of our own pid namespace: that, and its id.
fn process(pid: u32) -> io::Result<u128> {
    Ok(u128::from(fs::metadata("/proc/self/ns/pid")?.ino()) << 32 | u128::from(pid))
}

fn process_at(stream: &UnixStream) -> io::Result<u128> {
    process(stream.peer_cred()?.pid().map_or(0, i32::cast_unsigned))
}

async fn introduce(tls: &mut impl Duplex) -> io::Result<()> {
    tls.write_u128_le(process(std::process::id())?).await?;
    tls.flush().await
}

async fn expect(tls: &mut impl Duplex, peer: u128) -> io::Result<()> {
    match tls.read_u128_le().await? == peer {
        true => Ok(()),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}
