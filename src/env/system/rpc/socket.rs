//! Opens TCP connections, and sets the options of their sockets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

use super::link::Stream;
use crate::env::simulated;

/// How long sent bytes or keepalive probes may stay unacknowledged before the connection is
/// dropped.
pub(crate) const DEAD_AFTER: Duration = Duration::from_secs(10);
const PROBE_AFTER: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the addresses of `HOST:PORT`. The simulator knows no host names, because tokio looks
/// them up on a real thread, whose timing would change the run.
pub(super) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    simulated!(_ => Ok(vec![address.parse::<SocketAddr>().map_err(io::Error::other)?]));
    Ok(tokio::net::lookup_host(address).await?.collect())
}

pub(super) async fn connect(address: SocketAddr) -> io::Result<Stream> {
    simulated!(process => Ok(Box::new(crate::env::sim::net::connect(&process, address).await?)));
    configured(TcpStream::connect(address).await?)
}

/// Configures a socket to send small messages at once, and to detect a dead host within ten
/// seconds. Buffer sizes are not set, because that would disable the kernel's automatic tuning.
pub(super) fn configured(stream: TcpStream) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(&stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(&stream, DEAD_AFTER.as_millis() as u32)?;
    Ok(Box::new(stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::sim::run::simulate;

    #[test]
    fn a_simulation_never_asks_the_real_resolver() {
        simulate(async || {
            assert_eq!(resolve("10.0.0.1:7000").await.unwrap().len(), 1);
            resolve("localhost:7000").await.unwrap_err();
            resolve("").await.unwrap_err();
        });
    }
}
