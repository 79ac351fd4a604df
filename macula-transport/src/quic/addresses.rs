//! The canonical form of socket addresses.

use std::net::{SocketAddr, SocketAddrV6};

/// Converts an IPv4-mapped address to IPv4, and clears the scope id unless the address is link-local and
/// needs it.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() => {
            SocketAddrV6::new(*v6.ip(), v6.port(), 0, v6.scope_id()).into()
        }
        _ => SocketAddr::new(addr.ip().to_canonical(), addr.port()),
    }
}
