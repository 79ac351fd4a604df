//! The host names from which addresses were resolved.
//!
//! Nodes are dialled by address, but a tunnel must name the host to pass a reverse proxy that serves several
//! sites. Like a DNS cache, the table is shared by the whole process, so it also serves temporary transports
//! such as that of [`ask_issuer`](crate::ask_issuer). A name only routes a tunnel, and authenticates nothing.

use std::collections::VecDeque;
use std::net::SocketAddr;

use parking_lot::Mutex;
use rustls::pki_types::DnsName;

/// Maximum number of addresses. Beyond it, the least recently resolved ones are forgotten.
const ADDRS_MAX: usize = 1_024;

static HOST_NAMES: Mutex<HostNames> = Mutex::new(HostNames(VecDeque::new()));

/// Records that `host` resolved to `addrs`, so that tunnels to them send it as SNI and in the `Host` header.
/// Does nothing if `host` is an IP address.
pub fn remember_host_name(host: &str, addrs: &[SocketAddr]) {
    HOST_NAMES.lock().insert(host, addrs);
}

/// Returns the latest name of `addr`, or else that of another port at its IP address.
#[cfg(feature = "tunnel")]
pub(crate) fn host_name(addr: SocketAddr) -> Option<DnsName<'static>> {
    HOST_NAMES.lock().get(addr).cloned()
}

/// Addresses and their names, most recently resolved first.
struct HostNames(VecDeque<(SocketAddr, DnsName<'static>)>);

impl HostNames {
    fn insert(&mut self, host: &str, addrs: &[SocketAddr]) {
        // SNI allows neither a trailing dot nor an IP address (RFC 6066 §3).
        let Ok(name) = DnsName::try_from(host.trim_end_matches('.')) else { return };
        self.0.retain(|(known, _)| !addrs.contains(known));
        for addr in addrs {
            self.0.push_front((*addr, name.to_owned()));
        }
        self.0.truncate(ADDRS_MAX);
    }

    #[cfg(any(feature = "tunnel", test))]
    fn get(&self, addr: SocketAddr) -> Option<&DnsName<'static>> {
        let exact = self.0.iter().find(|(known, _)| *known == addr);
        let found = exact.or_else(|| self.0.iter().find(|(known, _)| known.ip() == addr.ip()));
        found.map(|(_, name)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    #[test]
    fn name_of_the_same_port_is_preferred() {
        let mut names = HostNames(VecDeque::new());
        names.insert("old.example", &[addr(1, 4000)]);
        names.insert("a.example.", &[addr(1, 4000)]);
        names.insert("b.example", &[addr(1, 4001)]);
        names.insert("192.0.2.2", &[addr(2, 4000)]);
        names.insert("2001:db8::2", &[addr(2, 4000)]);
        let name = |addr| names.get(addr).map(AsRef::as_ref);
        assert_eq!(name(addr(1, 4000)), Some("a.example"));
        assert_eq!(name(addr(1, 443)), Some("b.example"));
        assert_eq!(name(addr(2, 4000)), None);
    }

    #[test]
    fn oldest_addresses_are_forgotten() {
        let mut names = HostNames(VecDeque::new());
        names.insert("a.example", &[addr(1, 4000)]);
        names.insert("b.example", &(0..2_000).map(|port| addr(2, port)).collect::<Vec<_>>());
        assert_eq!((names.0.len(), names.get(addr(1, 4000))), (ADDRS_MAX, None));
    }
}
