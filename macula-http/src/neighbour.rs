//! Whose process is at the other end of a connection within this machine.

use std::fs;
use std::net::{IpAddr, SocketAddr};

/// Whose process a client is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientUser {
    /// It is on another machine.
    Elsewhere,
    /// It is on this machine, and the system does not tell.
    Unknown,
    /// That of the user with this number.
    Known(u32),
}

impl ClientUser {
    /// The user who runs this process.
    pub fn own() -> u32 {
        rustix::process::geteuid().as_raw()
    }

    /// Whether the client may use what belongs to a user of this machine: as that user or as root, as far as the system tells.
    pub fn may_act_for(self, owner: u32) -> bool {
        match self {
            Self::Elsewhere => false,
            Self::Unknown => true,
            Self::Known(user) => user == owner || user == 0,
        }
    }
}

/// How a table shows an address.
type Form = fn(SocketAddr) -> String;

/// The user of the process that has connected from one address to another, as Linux tells. `None` where the system does not, or if that
/// process has a network of its own, as in a container.
pub(crate) fn user(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // Programs may reach an IPv4 address over a socket for IPv6.
    let tables: [(&str, Form); 2] = [("tcp", short), ("tcp6", long)];
    tables.into_iter().find_map(|(table, shown)| {
        let from = shown(from);
        let to = shown(to);
        let table = fs::read_to_string(format!("/proc/self/net/{table}")).ok()?;
        table.lines().find_map(|line| {
            let mut columns = line.split_whitespace().skip(1);
            let is_it = columns.next() == Some(&*from) && columns.next() == Some(&*to);
            is_it.then(|| columns.nth(4)?.parse().ok()).flatten()
        })
    })
}

/// An IPv4 address as it stands in the table; of another one, what is in no table.
fn short(addr: SocketAddr) -> String {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => format!("{}:{:04X}", words(&ip.octets()), addr.port()),
        IpAddr::V6(_) => String::new(),
    }
}

fn long(addr: SocketAddr) -> String {
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    format!("{}:{:04X}", words(&ip.octets()), addr.port())
}

/// The kernel shows four bytes as one number of this machine.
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
    fn this_process_is_its_users() {
        let me = fs::metadata("/proc/self").unwrap().uid();
        for place in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(place) else { continue };
            let port = listener.local_addr().unwrap().port();
            let host = if place.starts_with("[::1]") { "[::1]" } else { "127.0.0.1" };
            let _client = TcpStream::connect(format!("{host}:{port}")).unwrap();
            let (served, from) = listener.accept().unwrap();
            let to = served.local_addr().unwrap();
            assert_eq!(user(from, to), Some(me), "{place}");
            assert_eq!(user(to, SocketAddr::new(from.ip(), 1)), None);
        }
    }
}
