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
use crate::simulated;

/// A larger send buffer means fewer wake-ups at both ends.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// The size of the read buffer. Small frames take one system call, and long payloads bypass the
/// buffer.
const READ_BYTES: usize = 16 << 10;

fn name(address: SocketAddr) -> String {
    format!("okapifs/{address}")
}

/// Binds the twin of a TCP port: the Unix socket that is named after its address.
pub(super) fn listen(address: SocketAddr) -> io::Result<UnixListener> {
    let twin = UnixListener::bind_addr(&unix::SocketAddr::from_abstract_name(name(address))?)?;
    twin.set_nonblocking(true)?;
    Ok(twin)
}

/// Connects to the Unix twin of a TCP port, if it is on this host and belongs to the same user.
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

/// Returns true if the route to the address shows that it is local. No packet is sent. Binding the
/// address would prove nothing if `ip_nonlocal_bind` is set.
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

/// Ends TLS on the connecting side, after the welcome. A final plaintext byte tells the peer that
/// this side's TLS session has stopped reading.
pub(super) async fn leave_tls(mut tls: client::TlsStream<UnixStream>) -> io::Result<Stream> {
    introduce(&mut tls).await?;
    let peer = process_at(tls.get_ref().0)?;
    expect(&mut tls, peer).await?;
    let (mut stream, _) = tls.into_inner();
    stream.write_u8(0).await?;
    Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream)))
}

/// Ends TLS on the accepting side, which must wait for the final byte of `leave_tls` before it
/// sends any plaintext.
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

/// Identifies a process in our PID namespace by the namespace's inode number and the process ID.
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
