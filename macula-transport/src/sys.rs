//! Socket operations that differ between operating systems. The file operations are those of [`macula_files::sys`].

#[cfg_attr(unix, path = "sys/unix_port.rs")]
#[cfg_attr(windows, path = "sys/windows_port.rs")]
mod port;

use std::fs::File;
use std::io;
use std::net::SocketAddr;

pub use macula_files::sys::{
    DiskBytes, DiskSpace, FileId, create_private_once, file_generation, inspect, private_options,
    read_exact_at, rename, sync_all, sync_data, sync_directory, write_all_at,
};
#[cfg(feature = "tunnel")]
use tokio::net::{TcpSocket, TcpStream};

pub(crate) use self::port::Port;

/// Advice for an operator whose system limits the buffers of UDP sockets.
pub(crate) const UDP_BUFFER_ADVICE: &str = if cfg!(target_os = "linux") {
    ": raise net.core.rmem_max and net.core.wmem_max"
} else if cfg!(unix) {
    ": raise kern.ipc.maxsockbuf"
} else {
    ""
};

/// Lets a listener bind its port while the connections of a previous process are still closing.
#[cfg(feature = "tunnel")]
pub(crate) fn allow_rebinding(socket: &TcpSocket) -> io::Result<()> {
    // Windows always allows that. There, the option would allow binding a port that is in use.
    if cfg!(windows) { Ok(()) } else { socket.set_reuseaddr(true) }
}

/// Limits the unsent data in the kernel's buffer, if the system can.
#[cfg(feature = "tunnel")]
pub(crate) fn limit_unsent(stream: &TcpStream, bytes: u32) {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes);
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = (stream, bytes);
}

/// Runs `send` while the socket's packets for `to` expire after `hop_limit` hops.
fn with_hop_limit(
    socket: &socket2::SockRef<'_>,
    to: SocketAddr,
    hop_limit: u32,
    send: impl FnOnce() -> io::Result<usize>,
) -> io::Result<()> {
    // The BSDs accept no IPv4 options on a dual-stack socket, and apply the IPv6 option to both families.
    let family = if cfg!(any(target_os = "linux", target_os = "android", windows)) {
        to.ip().to_canonical()
    } else {
        to.ip()
    };
    let is_ipv4 = family.is_ipv4();
    let set = |hops| if is_ipv4 { socket.set_ttl_v4(hops) } else { socket.set_unicast_hops_v6(hops) };
    let usual = if is_ipv4 { socket.ttl_v4()? } else { socket.unicast_hops_v6()? };
    set(hop_limit)?;
    let sent = send();
    set(usual)?;
    sent.map(drop)
}

/// The I/O counters of a process or thread.
pub(crate) struct IoCounters(File);

impl IoCounters {
    /// Opens the counters of `self` or `thread-self`. Only Linux has them.
    pub(crate) fn of(subject: &str) -> Option<Self> {
        cfg!(target_os = "linux").then(|| File::open(format!("/proc/{subject}/io")))?.ok().map(Self)
    }

    /// Returns the bytes that have been written to disk so far.
    pub(crate) fn write_bytes(&mut self) -> Option<u64> {
        use std::io::{Read as _, Seek as _};

        let mut buffer = [0; 512];
        self.0.rewind().ok()?;
        let length = self.0.read(&mut buffer).ok()?;
        let counters = str::from_utf8(&buffer[..length]).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok())
    }
}
