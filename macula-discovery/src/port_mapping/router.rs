//! Router discovery for port mapping.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};

/// The multicast group on which UPnP devices answer searches.
const SSDP_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(239, 255, 255, 250), 1900);

/// The addresses needed to request a port mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Router {
    /// The default gateway, required for PCP and NAT-PMP.
    pub(super) gateway: Option<Ipv4Addr>,
    /// The destination of UPnP searches.
    pub(super) ssdp: SocketAddrV4,
    /// The node's address on the router's network.
    pub(super) local: SocketAddrV4,
}

impl Router {
    /// Looks up the current router for a node that is bound to `listen`. Sends no packets.
    pub(super) fn find(listen: SocketAddr) -> io::Result<Self> {
        let gateway = crate::sys::default_gateway();
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        let connected = socket.connect((gateway.unwrap_or(*SSDP_GROUP.ip()), SSDP_GROUP.port()));
        connected.map_err(|error| io::Error::new(error.kind(), format!("no IPv4 router: {error}")))?;
        match socket.local_addr()?.ip() {
            IpAddr::V4(ip) if listen.ip().is_unspecified() || listen.ip() == ip => {
                Ok(Self { gateway, ssdp: SSDP_GROUP, local: SocketAddrV4::new(ip, listen.port()) })
            }
            ip => Err(io::Error::other(format!(
                "the node listens on {listen}, but the route to the router uses {ip}"
            ))),
        }
    }
}
