//! TCP options that differ between operating systems. All but those of [`listen`] are best effort.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Longest idle time before the first keep-alive probe that Linux accepts.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(32_767);

/// Opens a listener that can bind while the connections of a previous process are still closing. On `[::]`, it also
/// accepts IPv4.
///
/// # Errors
/// The system's error.
pub fn listen(addr: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // On Windows, `SO_REUSEADDR` would allow binding a port that is in use, and IPv6 sockets exclude IPv4 by default.
    if !cfg!(windows) {
        socket.set_reuseaddr(true)?;
    } else if addr.is_ipv6() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.bind(addr)?;
    socket.listen(backlog)
}

/// Limits the unsent data in the kernel's buffer. Only Linux supports this.
pub fn limit_unsent(stream: &TcpStream, bytes: u32) {
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(bytes);
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, bytes);
}

/// Sends a pending acknowledgement now. Only Linux supports this.
pub fn acknowledge_now(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = stream.set_quickack(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Drops the connection once its peer has been silent for about `timeout`.
pub(crate) fn set_dead_peer_timeout(stream: &TcpStream, timeout: Duration) {
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(timeout.min(PROBE_DELAY_MAX));
    // The default of macOS would add ten minutes of probes, and Windows needs an interval along with the time.
    #[cfg(any(target_os = "macos", windows))]
    let keepalive = keepalive.with_interval(Duration::from_secs(2));
    let _ = socket.set_tcp_keepalive(&keepalive);
    // This overrides the limits on both retransmissions and unanswered probes.
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(timeout));
}

/// Returns the effective user id of this process, or 0 on Windows.
pub(crate) fn user_id() -> u32 {
    #[cfg(unix)]
    return rustix::process::geteuid().as_raw();
    #[cfg(windows)]
    0
}

/// Returns a table of sockets from `/proc`. Only Linux has them.
pub(crate) fn socket_table(name: &str) -> Option<String> {
    cfg!(target_os = "linux")
        .then(|| std::fs::read_to_string(format!("/proc/self/net/{name}")).ok())
        .flatten()
}
