//! Identifies the user at the other end of a connection. On loopback the peer is a local socket,
//! and the kernel lists its owner.

use std::net::SocketAddr;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use procfs::net::{TcpNetEntry, TcpState, tcp, tcp6};
use tokio::net::{TcpListener, TcpStream};

/// While other sockets come and go, a reader of the tables may miss a line.
const ATTEMPTS: usize = 3;

/// The user at the other end, if that is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Peer(pub(super) Option<u32>);

impl Connected<IncomingStream<'_, TcpListener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self(owner(stream.io()))
    }
}

fn owner(stream: &TcpStream) -> Option<u32> {
    let (theirs, ours) = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
    // An IPv6 socket can be connected to 127.0.0.1, too.
    let tables = [tcp, tcp6].repeat(ATTEMPTS).into_iter().flat_map(|table| table());
    let Peer(user) = tables.flatten().find_map(|socket| listed(&socket, theirs, ours))?;
    // After a reset, another user may have taken that port.
    user.filter(|_| stream.peer_addr().is_ok())
}

/// Returns the owner of a listed socket, if that is the socket from `theirs` to `ours`.
fn listed(socket: &TcpNetEntry, theirs: SocketAddr, ours: SocketAddr) -> Option<Peer> {
    let plain = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    // A socket that was closed has no inode, and is listed as root's.
    let is_open = socket.state == TcpState::Established && socket.inode != 0;
    let is_theirs = plain(socket.local_address) == theirs && plain(socket.remote_address) == ours;
    is_theirs.then_some(Peer(is_open.then_some(socket.uid)))
}

#[cfg(test)]
mod tests {
    use TcpState::{Established, FinWait2};

    use super::*;

    #[test]
    fn only_a_socket_that_is_open_has_an_owner() {
        let (theirs, ours) =
            ("127.0.0.1:40000".parse().unwrap(), "127.0.0.1:7080".parse().unwrap());
        let _listening = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let any = tcp().unwrap().remove(0);
        let said = |host: &str, ports: [u16; 2], state, uid, inode| {
            let mut socket = any.clone();
            [socket.local_address, socket.remote_address] =
                ports.map(|port| SocketAddr::new(host.parse().unwrap(), port));
            (socket.state, socket.uid, socket.inode) = (state, uid, inode);
            listed(&socket, theirs, ours)
        };
        for host in ["127.0.0.1", "::ffff:127.0.0.1"] {
            assert_eq!(said(host, [40000, 7080], Established, 1000, 77), Some(Peer(Some(1000))));
            assert_eq!(said(host, [40000, 7080], FinWait2, 0, 0), Some(Peer(None)));
            assert_eq!(said(host, [7080, 40000], Established, 0, 78), None, "that is our own end");
        }
        assert_eq!(said("127.0.0.2", [40000, 7080], Established, 0, 77), None);
    }
}
