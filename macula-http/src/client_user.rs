//! Identifies the Unix user at the other end of a local TCP connection.

use std::net::{IpAddr, SocketAddr};

/// The Unix user that owns a client's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientUser {
    /// The client is on another machine.
    Elsewhere,
    /// The client is local, but the operating system does not report its user.
    Unknown,
    /// The client runs with this user id.
    Known(u32),
}

impl ClientUser {
    /// Returns the effective user id of this process, or 0 on Windows.
    pub fn own() -> u32 {
        crate::sys::user_id()
    }

    /// Returns whether the client runs as `owner` or as root. Also returns true for a local client whose user
    /// cannot be determined.
    pub fn may_act_for(self, owner: u32) -> bool {
        match self {
            Self::Elsewhere => false,
            Self::Unknown => true,
            Self::Known(user) => user == owner || user == 0,
        }
    }
}

/// Formats an address as it appears in a `/proc/net` table.
type AddrFormat = fn(SocketAddr) -> String;

/// Returns the user id that owns the socket connected from `from` to `to`.
///
/// Returns `None` on systems other than Linux, and if the client is in another network namespace, such as a
/// container.
pub(crate) fn user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // An IPv6 socket can connect to an IPv4 address, so search both tables.
    let tables: [(&str, AddrFormat); 2] = [("tcp", format_v4), ("tcp6", format_v6)];
    tables.into_iter().find_map(|(table, format_addr)| {
        let from = format_addr(from);
        let to = format_addr(to);
        let table = crate::sys::socket_table(table)?;
        table.lines().find_map(|line| {
            let mut columns = line.split_whitespace().skip(1);
            let is_it = columns.next() == Some(&*from) && columns.next() == Some(&*to);
            is_it.then(|| columns.nth(4)?.parse().ok()).flatten()
        })
    })
}

/// Formats an address for the `tcp` table. An IPv6 address gives an empty string, which matches no row.
fn format_v4(addr: SocketAddr) -> String {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => format!("{}:{:04X}", words(&ip.octets()), addr.port()),
        IpAddr::V6(_) => String::new(),
    }
}

fn format_v6(addr: SocketAddr) -> String {
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    format!("{}:{:04X}", words(&ip.octets()), addr.port())
}

/// Formats bytes as the kernel does: 32-bit hexadecimal words in native byte order.
fn words(bytes: &[u8]) -> String {
    let (words, _) = bytes.as_chunks::<4>();
    words.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn finds_user_of_local_connection() {
        let me = std::fs::metadata("/proc/self").unwrap().uid();
        for bind_addr in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            // IPv6 may be unavailable.
            let Ok(listener) = TcpListener::bind(bind_addr) else { continue };
            let port = listener.local_addr().unwrap().port();
            let host = if bind_addr.starts_with("[::1]") { "[::1]" } else { "127.0.0.1" };
            let _client = TcpStream::connect(format!("{host}:{port}")).unwrap();
            let (served, from) = listener.accept().unwrap();
            let to = served.local_addr().unwrap();
            assert_eq!(user(from, to), Some(me), "{bind_addr}");
            assert_eq!(user(to, SocketAddr::new(from.ip(), 1)), None);
        }
    }
}
