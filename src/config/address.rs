//! The listen addresses of a node's processes: one host with consecutive ports.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::fd::AsRawFd;

use anyhow::{Context, bail};

use super::find::{self, DEFAULT_PORT};
use okapifs_protocol::wire::machines::host;

/// Internet addresses that never reply (RFC 5737 and 3849), used to look up the default routes.
const SOMEWHERE: [&str; 2] = ["192.0.2.1:9", "[2001:db8:ffff::1]:9"];
/// The highest allowed first port. It leaves ports for a node's maximum of a thousand servers.
const PORT_MAX: u16 = 64_000;

/// A node's `HOST[:PORT]`. The monitor listens on PORT, the first server on PORT + 1, the agent on
/// PORT + 2, and further servers on the following ports. With port 0 the system chooses all ports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAddress {
    host: String,
    port: u16,
}

impl NodeAddress {
    /// Reads `HOST[:PORT]`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let addresses = find::addresses(text).unwrap_or_default();
        let [address] = addresses.as_slice() else {
            bail!("--listen {text:?} is not a HOST[:PORT]");
        };
        let (host, port) = address.rsplit_once(':').expect("an address has a port");
        let port = port.parse()?;
        if port > PORT_MAX {
            bail!(
                "--listen {text:?}: choose a port up to {PORT_MAX}, because the ports after it are used too"
            );
        }
        Ok(Self { host: host.to_owned(), port })
    }

    /// Derives a node's address from its agent's listen address.
    pub fn of_agent(listen: &str) -> anyhow::Result<Self> {
        let (host, port) = listen.rsplit_once(':').context("an address has a port")?;
        Ok(Self { host: host.to_owned(), port: port.parse::<u16>()?.saturating_sub(2) })
    }

    /// Returns this machine's source address on the route to `other` (`host:port`).
    pub fn towards(other: &str) -> anyhow::Result<Self> {
        let target = resolve(other)?;
        let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        // Connecting a UDP socket sends nothing; it only makes the kernel select a source address.
        let socket = UdpSocket::bind(any).and_then(|socket| {
            if target.is_ipv6() {
                prefer_stable_source(&socket)?;
            }
            socket.connect(target)?;
            socket.local_addr()
        });
        let host = match socket.with_context(|| format!("there is no route to {other}"))?.ip() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) if ip.is_unicast_link_local() => {
                bail!(
                    "this machine reaches {other} only from a link-local address: add --listen HOST"
                )
            }
            IpAddr::V6(ip) => format!("[{ip}]"),
        };
        Ok(Self { host, port: DEFAULT_PORT })
    }

    /// Returns this machine's source address on the route to the internet, or the loopback address
    /// if there is no such route.
    pub fn here() -> Self {
        let routed = SOMEWHERE.iter().find_map(|target| Self::towards(target).ok());
        routed.unwrap_or_else(|| Self { host: "127.0.0.1".to_owned(), port: DEFAULT_PORT })
    }

    /// Returns true if the host resolves to a loopback address, which other machines cannot reach.
    /// Debian maps a machine's own name to such an address.
    pub fn is_loopback(&self) -> bool {
        let addresses = (self.host.trim_matches(['[', ']']), 0).to_socket_addrs();
        addresses.is_ok_and(|mut found| found.next().is_some_and(|one| one.ip().is_loopback()))
    }

    /// Returns the host name or IP address.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn monitor(&self) -> String {
        self.at(0)
    }

    /// Returns the address of server `number`, counting from 1.
    pub fn server(&self, number: u32) -> String {
        let after = u16::try_from(number).unwrap_or(u16::MAX - PORT_MAX);
        self.at(if after <= 1 { 1 } else { after + 1 })
    }

    pub fn agent(&self) -> String {
        self.at(2)
    }

    fn at(&self, after: u16) -> String {
        let port = if self.port == 0 { 0 } else { self.port.saturating_add(after) };
        format!("{}:{port}", self.host)
    }
}

/// Returns the first address of `host:port`.
pub fn resolve(address: &str) -> anyhow::Result<SocketAddr> {
    let explain = || format!("{address} cannot be looked up: write HOST[:PORT]");
    address.to_socket_addrs().with_context(explain)?.next().with_context(explain)
}

/// With IPv6 privacy extensions the kernel prefers a temporary source address, which is gone after
/// a few days or a reboot. A node's address is stored permanently.
fn prefer_stable_source(socket: &UdpSocket) -> io::Result<()> {
    let preference: libc::c_int = libc::IPV6_PREFER_SRC_PUBLIC;
    // SAFETY: the socket is open, and the pointer and length describe `preference`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IPV6,
            libc::IPV6_ADDR_PREFERENCES,
            (&raw const preference).cast(),
            size_of_val(&preference) as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns true if `listen`, which may contain a host name, equals or resolves to `address`.
pub fn leads_to(listen: &str, address: &str) -> bool {
    let mut found = listen.to_socket_addrs().into_iter().flatten();
    listen == address || found.any(|one| one.to_string() == address)
}

/// Rejects a wildcard address. The listen address is advertised to other machines, which could not
/// connect to a wildcard.
pub fn refuse_wildcard(listen: &str) -> anyhow::Result<()> {
    if matches!(host(listen), "" | "0.0.0.0" | "[::]" | "*") {
        bail!(
            "other machines cannot reach `listen = {listen:?}`; set it to this machine's own address"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_leads_to_its_address() {
        assert!(leads_to("localhost:7001", "127.0.0.1:7001"));
        assert!(!leads_to("localhost:7001", "127.0.0.1:7002"));
        assert!(!leads_to("localhost:7001", "127.0.0.2:7001"));
    }

    #[test]
    fn each_process_of_a_node_gets_its_own_port() {
        let address = NodeAddress::parse("host").expect("a place");
        assert_eq!((address.monitor(), address.agent()), ("host:7001".into(), "host:7003".into()));
        assert_eq!(NodeAddress::of_agent(&address.agent()).expect("a place"), address);
        let servers = [1, 2, 3].map(|number| address.server(number));
        assert_eq!(servers, ["host:7002", "host:7004", "host:7005"]);
        let any = NodeAddress::parse("[::1]:0").expect("a place");
        assert_eq!((any.monitor(), any.server(2)), ("[::1]:0".into(), "[::1]:0".into()));
        assert!(any.is_loopback() && !address.is_loopback());
        for text in ["", "a,b", "a:65000", "a:x"] {
            NodeAddress::parse(text).expect_err(text);
        }
    }

    #[test]
    fn this_machine_is_named_as_the_other_end_sees_it() {
        let address = NodeAddress::towards("127.0.0.1:7001").expect("a way");
        assert_eq!(address.server(1), "127.0.0.1:7002");
        NodeAddress::towards("no such host.example:1").expect_err("nobody");
    }
}
