//! Connections between processes of one user on one host: a Unix socket, and no encryption after the hello.
//!
//! TLS on loopback encrypts, decrypts and copies every byte several times, and hides it from nobody. So each port has a twin in the
//! abstract namespace, which belongs to the same network namespace and goes away with its process.
//!
//! TLS and the hello are as everywhere, so certificates say who is there. The kernel says that nobody is in between: each end
//! demands that the other one runs as the same user, who could read its memory anyway. Anybody else who takes the name is passed over
//! for TCP.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::link::Stream;

/// What may be on its way. The more, the fewer times the two ends wake one another.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Small frames are read in one call; long payloads go past the buffer.
const READ_BYTES: usize = 16 << 10;

fn name(address: SocketAddr) -> String {
    format!("\0okapifs/{address}")
}

/// The twin of a port that is bound to that address.
pub(super) fn listen(address: SocketAddr) -> io::Result<UnixListener> {
    UnixListener::bind(name(address))
}

/// Connects to the twin of that port, if it is on this host and ours.
pub(super) async fn connect(address: SocketAddr) -> Option<UnixStream> {
    if !is_here(address).unwrap_or(false) {
        return None;
    }
    for ip in [address.ip(), Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
        if let Ok(stream) = UnixStream::connect(name(SocketAddr::new(ip, address.port()))).await {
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

/// The connecting end has read the welcome, and says that its TLS reads nothing more.
pub(super) async fn leave_tls(mut stream: UnixStream) -> io::Result<Stream> {
    stream.write_u8(0).await?;
    Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream)))
}

/// The accepting end waits for that before it sends anything.
pub(super) async fn follow_out_of_tls(mut stream: UnixStream) -> io::Result<Stream> {
    stream.read_u8().await?;
    Ok(Box::new(BufReader::with_capacity(READ_BYTES, stream)))
}
