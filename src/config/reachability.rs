//! Checks that a process can listen at a `HOST:PORT`, and that other machines can reach it there.
//! No check sends a packet to that address.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};

use anyhow::{Context, bail, ensure};

use super::address::{NodeAddress, resolve};
use super::find;
use okapifs_protocol::wire::machines::host;
use okapifs_runtime::system::ReservedPort;

pub fn require_host_and_port(address: &str) -> anyhow::Result<()> {
    ensure!(
        find::addresses(address).is_some_and(|all| all == [address]),
        "{address:?} is not a complete address: write HOST:PORT, with an IPv6 address in brackets"
    );
    Ok(())
}

/// Rejects multicast and broadcast addresses, and the wildcard in any spelling.
pub fn require_one_host(address: &str) -> anyhow::Result<()> {
    let is_many = |it: SocketAddr| {
        let ip = it.ip().to_canonical();
        ip.is_unspecified() || ip.is_multicast() || is_broadcast(it)
    };
    if host(address) == "*" || resolve(address).is_ok_and(is_many) {
        bail!("other machines cannot reach {}: {}", host(address), advice());
    }
    Ok(())
}

pub fn require_own_host(address: &str) -> anyhow::Result<()> {
    let host = host(address);
    match bind_host(address) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            bail!("{host} is not an address of this machine: {}", advice())
        }
        bound => bound.map(drop).with_context(|| format!("cannot listen on {host}: {}", advice())),
    }
}

pub fn require_free_port(address: &str) -> anyhow::Result<()> {
    ensure!(
        !ReservedPort::again(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse),
        "cannot listen at {address}, which is taken by another program: choose other ports with --listen {}:PORT",
        host(address)
    );
    Ok(())
}

/// Rejects a loopback address. Debian maps a machine's own name to one.
pub fn refuse_loopback(address: &str) -> anyhow::Result<()> {
    if resolve(address).is_ok_and(|it| it.ip().is_loopback()) {
        bail!("no other machine can reach {}, a loopback address: {}", host(address), advice());
    }
    Ok(())
}

/// Rejects a loopback address if one of the monitors is on another machine.
pub fn require_reachable_by(address: &str, monitors: &[String]) -> anyhow::Result<()> {
    match refuse_loopback(address) {
        Err(error) if monitors.iter().any(|it| is_elsewhere(it)) => Err(error),
        _ => Ok(()),
    }
}

/// The kernel lets a socket connect to a broadcast address only with SO_BROADCAST.
fn is_broadcast(address: SocketAddr) -> bool {
    let connected = UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.connect(address));
    connected.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

fn is_elsewhere(address: &str) -> bool {
    match bind_host(address) {
        // With `ip_nonlocal_bind`, any address can be bound, but no route starts at a foreign one.
        Ok(socket) => socket.local_addr().and_then(|own| socket.connect(own)).is_err(),
        Err(error) => error.kind() == ErrorKind::AddrNotAvailable,
    }
}

fn bind_host(address: &str) -> io::Result<UdpSocket> {
    UdpSocket::bind(format!("{}:0", host(address)))
}

fn advice() -> String {
    let own = NodeAddress::here();
    match own.is_loopback() {
        true => "use this machine's address on your network".to_owned(),
        false => format!("this machine is {} in its network", own.host()),
    }
}
