//! Identifies the user at the other end of a connection. On loopback the peer is a local socket,
//! and the kernel lists its owner.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::net::{TcpListener, TcpStream};

/// An IPv6 socket can be connected to 127.0.0.1, too.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
/// While other sockets come and go, a reader of the tables may miss a line.
const ATTEMPTS: usize = 3;
const ESTABLISHED: &str = "01";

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
    let tables = TABLES.repeat(ATTEMPTS).into_iter().flat_map(File::open);
    let mut lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
    let Peer(user) = lines.find_map(|line| listed(&line, theirs, ours))?;
    // After a reset, another user may have taken that port.
    user.filter(|_| stream.peer_addr().is_ok())
}

/// Parses a table line, if it describes the socket from `theirs` to `ours`.
fn listed(line: &str, theirs: SocketAddr, ours: SocketAddr) -> Option<Peer> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, remote, state, _, _, _, user, _, inode, ..] = fields[..] else { return None };
    // A socket that was closed has no inode, and is listed as root's.
    let user = user.parse().ok().filter(|_| state == ESTABLISHED && inode != "0");
    (address(local)? == theirs && address(remote)? == ours).then_some(Peer(user))
}

#[expect(
    clippy::host_endian_bytes,
    reason = "the kernel prints addresses as words of this machine"
)]
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..host.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(host.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let short = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let host = short.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some((host.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_that_is_open_has_an_owner() {
        let (theirs, ours) =
            ("127.0.0.1:40000".parse().unwrap(), "127.0.0.1:7080".parse().unwrap());
        let said = |host: &str, ports: [&str; 2], state, user, inode| {
            let [local, remote] = ports.map(|port| format!("{host}:{port}"));
            listed(
                &format!(" 3: {local} {remote} {state} 0:0 0:0 0 {user} 0 {inode} 1"),
                theirs,
                ours,
            )
        };
        for host in ["0100007F", "0000000000000000FFFF00000100007F"] {
            assert_eq!(said(host, ["9C40", "1BA8"], "01", 1000, 77), Some(Peer(Some(1000))));
            assert_eq!(said(host, ["9C40", "1BA8"], "05", 0, 0), Some(Peer(None)));
            assert_eq!(said(host, ["1BA8", "9C40"], "01", 0, 78), None, "that is our own end");
        }
        assert_eq!(said("0200007F", ["9C40", "1BA8"], "01", 0, 77), None);
    }
}
