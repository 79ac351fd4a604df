//! Router discovery for port mapping.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};

/// The multicast group on which UPnP devices answer searches.
const SSDP_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(239, 255, 255, 250), 1900);

/// The addresses needed to request a port mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Router {
    /// The default gateway, required for PCP and NAT-PMP. Only detected on Linux.
    pub(super) gateway: Option<Ipv4Addr>,
    /// The destination of UPnP searches.
    pub(super) ssdp: SocketAddrV4,
    /// The node's address on the router's network.
    pub(super) local: SocketAddrV4,
}

impl Router {
    /// Looks up the current router for a node that is bound to `listen`. Sends no packets.
    pub(super) fn find(listen: SocketAddr) -> io::Result<Self> {
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        let gateway = default_gateway(&routes);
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

/// Returns the gateway of the preferred default route in the text of `/proc/net/route`.
fn default_gateway(routes: &str) -> Option<Ipv4Addr> {
    let default_route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "00000000", gateway, _, _, _, metric, "00000000", ..] = fields[..] else { return None };
        let gateway = Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes());
        Some((metric.parse::<u32>().ok()?, gateway))
    };
    let (_, gateway) = routes.lines().filter_map(default_route).min()?;
    Some(gateway).filter(|gateway| !gateway.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_route_with_the_lowest_metric_wins() {
        let route = |to: &str, via: [u8; 4], metric: u32| {
            format!("eth0\t{to}\t{:08X}\t0003\t0\t0\t{metric}\t{to}\t0\t0\t0\n", u32::from_ne_bytes(via))
        };
        let routes = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".into(),
            route("000000FF", [10, 0, 0, 1], 0),
            route("00000000", [10, 0, 0, 2], 600),
            route("00000000", [192, 168, 1, 1], 100),
        ];
        assert_eq!(default_gateway(&routes.concat()), Some(Ipv4Addr::new(192, 168, 1, 1)));
        assert_eq!(default_gateway(&route("00000000", [0; 4], 0)), None, "a point-to-point link");
        assert_eq!(default_gateway(""), None);
    }
}
