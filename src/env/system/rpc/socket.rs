//! Sets the options of TCP sockets.

use std::io;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// How long sent bytes may stay unacknowledged, and an idle peer's kernel silent, before the connection is
/// given up.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(10);
const PROBE_AFTER: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Sends small messages at once, and notices a peer whose host is gone within ten seconds. Buffer sizes are
/// left to the kernel, which adapts them; setting them would only stop it.
pub(super) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(stream, DEAD_AFTER.as_millis() as u32)?)
}
