//! A service that echoes every payload. The mock servers of tests and benchmarks run it, because
//! the monitors count only on servers that answer their pings.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use super::{Answer, Caller, Listener, Service};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::Incarnation;

struct Echo {
    header: Vec<u8>,
}

impl Service for Echo {
    async fn call(self: Arc<Self>, _: Arc<Caller>, _: Vec<u8>, payload: Bytes) -> Answer {
        Answer { header: self.header.clone(), payload: vec![payload] }
    }
}

/// Binds `address`, and returns the bound address and a future that serves it. Every reply has this
/// header.
pub fn serve_echo(
    address: &str,
    credentials: Credentials,
    header: Vec<u8>,
) -> io::Result<(SocketAddr, impl Future<Output = io::Result<()>> + use<>)> {
    let listener = Listener::bind(address).map_err(io::Error::other)?;
    Ok((listener.local_address(), async {
        let (_running, shutdown) = watch::channel(false);
        listener.serve(credentials, Incarnation(0), Arc::new(Echo { header }), shutdown).await
    }))
}
