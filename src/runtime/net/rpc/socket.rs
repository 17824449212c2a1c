//! Opens TCP connections, sets the options of their sockets, and reads their state.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::link::Stream;
use crate::simulated;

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

/// Returns a new connection with its descriptor.
pub(super) async fn connect(address: SocketAddr) -> io::Result<(Stream, RawFd)> {
    simulated!(process => {
        let socket = crate::sim::net::connect(&process, address).await?;
        let descriptor = socket.descriptor as RawFd;
        Ok((Box::new(socket), descriptor))
    });
    let stream = TcpStream::connect(address).await?;
    let socket = stream.as_raw_fd();
    Ok((configured(stream)?, socket))
}

/// Returns the last time at which the kernel was still both sending data and receiving
/// acknowledgements. Either alone proves nothing: data is sent again to a dead machine, and the
/// machine of a hung process answers probes.
pub(super) fn last_delivery(socket: RawFd) -> Option<Instant> {
    simulated!(_ => crate::sim::world::get().network.lock().deliveries[socket as usize]);
    // SAFETY: The structure contains only integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let (buffer, mut length) = ((&raw mut info).cast(), size_of_val(&info) as libc::socklen_t);
    // SAFETY: The kernel writes at most `length` bytes to the buffer, which has that size.
    let result =
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &mut length) };
    let age = Duration::from_millis(info.tcpi_last_data_sent.max(info.tcpi_last_ack_recv).into());
    Instant::now().checked_sub(age).filter(|_| result == 0)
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
    use std::io::{Read, Write};

    use super::*;
    use crate::sim::run::simulate;

    #[test]
    fn data_in_the_send_buffer_counts_as_delivered_only_while_the_peer_reads() {
        const PAUSE: Duration = Duration::from_millis(500);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sender = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut receiver, _) = listener.accept().unwrap();
        sender.set_nonblocking(true).unwrap();
        let chunk = vec![0; 1 << 20];
        let written: usize = std::iter::from_fn(|| sender.write(&chunk).ok()).sum();

        let (socket, began) = (sender.as_raw_fd(), Instant::now());
        while last_delivery(socket).unwrap().elapsed() < PAUSE {
            assert!(began.elapsed() < Duration::from_secs(30), "a hung peer seems to get data");
            std::thread::sleep(PAUSE / 10);
        }
        let stalled_at = last_delivery(socket).unwrap();
        receiver.read_exact(&mut vec![0; written]).unwrap();
        assert!(last_delivery(socket).unwrap() > stalled_at + PAUSE / 2);
    }

    #[test]
    fn a_simulation_never_asks_the_real_resolver() {
        simulate(async || {
            assert_eq!(resolve("10.0.0.1:7000").await.unwrap().len(), 1);
            resolve("localhost:7000").await.unwrap_err();
            resolve("").await.unwrap_err();
        });
    }
}
