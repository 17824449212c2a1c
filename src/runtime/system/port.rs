//! Reserves TCP ports before the processes that will listen on them have started.
//!
//! All members of a cluster must know each other's addresses before the first one starts, and until
//! then any other program could take a chosen port. So the process that chooses a port keeps a
//! socket bound to it. Linux lets a process listen on a port to which non-listening sockets are
//! bound, if all of them have `SO_REUSEADDR`, as listeners do. A socket without that option cannot
//! bind to a port that is in use (socket(7)). A reservation therefore binds without the option, so
//! that two reservations never share a port, and sets it afterwards.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;

use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with};

/// An exclusive reservation of a port, which lasts until it is dropped. One process may listen on
/// the port meanwhile.
#[derive(Debug)]
pub struct ReservedPort {
    _socket: OwnedFd,
    address: String,
}

impl ReservedPort {
    /// Reserves `HOST:PORT`, which no other socket may be using. Port 0 picks any unused port.
    ///
    /// # Errors
    ///
    /// Returns `AddrInUse` if a socket uses the port, and other errors if the address is not local.
    pub fn new(address: &str) -> io::Result<Self> {
        Self::take(address, false)
    }

    /// Reserves the port of a process that has exited. Its closed connections may still occupy the
    /// port for a minute.
    ///
    /// # Errors
    ///
    /// Returns `AddrInUse` if a process listens on the port, and other errors if the address is not
    /// local.
    pub fn again(address: &str) -> io::Result<Self> {
        Self::take(address, true)
    }

    /// Returns `HOST:PORT` with the host as it was given, because a host name stays valid when its
    /// IP address changes.
    pub fn address(&self) -> &str {
        &self.address
    }

    fn take(written: &str, is_shared: bool) -> io::Result<Self> {
        let address = written.to_socket_addrs()?.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        set_socket_reuseaddr(&socket, is_shared)?;
        bind(&socket, &address)?;
        set_socket_reuseaddr(&socket, true)?;
        let port = SocketAddr::try_from(getsockname(&socket)?)?.port();
        let host = written.rsplit_once(':').map_or(written, |(host, _)| host);
        Ok(Self { address: format!("{host}:{port}"), _socket: socket })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_reserved_port_allows_one_listener_and_no_second_reservation() {
        let reserved = ReservedPort::new("127.0.0.1:0").expect("a port");
        let address = reserved.address().to_owned();
        let in_use = |tried: io::Result<ReservedPort>| {
            tried.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        assert!(in_use(ReservedPort::new(&address)), "it is reserved");

        let listener = TcpListener::bind(&address).expect("that is what it is for");
        assert!(TcpListener::bind(&address).is_err(), "one listens");
        assert!(in_use(ReservedPort::again(&address)), "one listens");
        drop(reserved);
        assert!(in_use(ReservedPort::new(&address)), "one listens");

        // The end that closes first keeps its port in `TIME_WAIT`.
        let client = TcpStream::connect(&address).expect("connected");
        drop(listener.accept().expect("accepted"));
        drop((listener, client));
        assert!(in_use(ReservedPort::new(&address)), "its last connection is not forgotten yet");
        let again = ReservedPort::again(&address).expect("nobody listens");
        let _listener = TcpListener::bind(again.address()).expect("that is what it is for");
    }
}
