//! A bound TCP port with its Unix twin ([`local`]), and the connections that arrive at either.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::task::Poll;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::net::{TcpListener, UnixListener, UnixStream};

use super::link::Stream;
use super::{local, socket};
use crate::simulated;

#[derive(Debug)]
pub(super) enum Bound {
    System(std::net::TcpListener, Option<std::os::unix::net::UnixListener>),
    #[cfg(any(test, feature = "testing"))]
    Simulated(crate::sim::net::Port),
}

/// An accepted connection.
pub(super) enum Socket {
    /// An error means that setting the socket's options failed, and affects only this connection.
    Tcp(io::Result<Stream>),
    Unix(UnixStream),
}

impl Bound {
    /// Binds `HOST:PORT`, and also returns the address that it got.
    pub(super) fn new(address: &str) -> io::Result<(Self, SocketAddr)> {
        simulated!(process => {
            let address = address.parse().map_err(io::Error::other)?;
            let (port, address) = crate::sim::net::listen(&process, address);
            Ok((Self::Simulated(port), address))
        });
        let port = std::net::TcpListener::bind(address)?;
        port.set_nonblocking(true)?;
        let address = port.local_addr()?;
        let twin = local::listen(address)
            .inspect_err(|error| log::info!("processes of this host will use TCP, too: {error}"));
        Ok((Self::System(port, twin.ok()), address))
    }

    /// Returns the endless stream of connections with their peers' addresses. Needs a runtime.
    pub(super) fn incoming(
        self,
    ) -> io::Result<BoxStream<'static, io::Result<(Socket, SocketAddr)>>> {
        match self {
            Self::System(port, twin) => {
                let port = TcpListener::from_std(port)?;
                let twin = twin.map(UnixListener::from_std).transpose()?;
                let tcp = stream::poll_fn(move |context| {
                    let accepted = port.poll_accept(context);
                    accepted
                        .map_ok(|(tcp, peer)| (Socket::Tcp(socket::configured(tcp)), peer))
                        .map(Some)
                });
                let unix = stream::poll_fn(move |context| {
                    let accepted =
                        twin.as_ref().map_or(Poll::Pending, |twin| twin.poll_accept(context));
                    accepted
                        .map_ok(|(unix, _)| (Socket::Unix(unix), (Ipv4Addr::LOCALHOST, 0).into()))
                        .map(Some)
                });
                Ok(stream::select(tcp, unix).boxed())
            }
            #[cfg(any(test, feature = "testing"))]
            Self::Simulated(mut port) => {
                let accepted = stream::poll_fn(move |context| port.poll_recv(context));
                Ok(accepted
                    .map(|(socket, peer)| Ok((Socket::Tcp(Ok(Box::new(socket))), peer)))
                    .boxed())
            }
        }
    }
}
