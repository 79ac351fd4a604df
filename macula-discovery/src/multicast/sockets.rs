//! Link-local multicast sockets for beacons.
//!
//! IPv4 uses the interface of the node's advertised address, and IPv6 uses all interfaces. A node that
//! listens only on loopback uses only the loopback interface.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use super::beacon::BEACON_BYTES_MAX;
use crate::sys;

/// UDP port for beacons, just above the range of default node ports.
const PORT: u16 = 4100;

/// The IPv4 multicast group for beacons, in the administratively scoped block (RFC 2365).
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 255, 109, 97);

/// The IPv6 multicast group for beacons, a transient group of link-local scope (RFC 4291 §2.7). The last six
/// bytes spell `macula`.
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff12, 0, 0, 0, 0, 0x6d61, 0x6375, 0x6c61);

/// The multicast sockets for IPv4, IPv6 or both.
pub(super) struct BeaconSockets {
    v4: Option<FamilySockets>,
    v6: Option<FamilySockets>,
}

struct FamilySockets {
    receiver: UdpSocket,
    sender: UdpSocket,
    /// The destination addresses for beacons, one per interface.
    groups: Vec<SocketAddr>,
}

impl BeaconSockets {
    /// Opens the sockets for a node with the given listen and advertised addresses.
    ///
    /// # Errors
    /// Fails if neither address family can be used.
    pub(super) fn open(listen: IpAddr, advertised: &[SocketAddr]) -> io::Result<Self> {
        let (v4, v6): (_, Option<io::Result<FamilySockets>>) = match listen.to_canonical() {
            IpAddr::V4(own) if !own.is_unspecified() => (Some(FamilySockets::v4(own)), None),
            IpAddr::V4(_) => (Some(FamilySockets::v4_for_advertised(advertised)), None),
            IpAddr::V6(own) if own.is_unspecified() => {
                (Some(FamilySockets::v4_for_advertised(advertised)), Some(FamilySockets::v6()))
            }
            // Beacons would come from a link-local address on which the node does not listen.
            IpAddr::V6(_) => {
                let message = "a node that listens on a single IPv6 address cannot be found by multicast: set `node.address` to `[::]:4000`";
                return Err(io::Error::new(io::ErrorKind::Unsupported, message));
            }
        };
        match (v4, v6) {
            (Some(Err(error)), None | Some(Err(_))) | (None, Some(Err(error))) => Err(error),
            (v4, v6) => Ok(Self { v4: v4.and_then(Result::ok), v6: v6.and_then(Result::ok) }),
        }
    }

    /// Sends a datagram to the group on every interface.
    ///
    /// # Errors
    /// Fails if sending failed on all interfaces.
    pub(super) async fn send(&self, bytes: &[u8]) -> io::Result<()> {
        let mut outcome: io::Result<()> = Err(io::ErrorKind::NetworkUnreachable.into());
        for family in self.v4.iter().chain(&self.v6) {
            for group in &family.groups {
                match family.sender.send_to(bytes, group).await {
                    Ok(_) => outcome = Ok(()),
                    Err(error) if outcome.is_err() => outcome = Err(error),
                    Err(_) => {}
                }
            }
        }
        outcome
    }

    /// Receives a datagram and returns its length and source. The length is reported as 0 if the source may
    /// be outside the local link, or if the system discards the datagram for its size.
    pub(super) async fn recv(&self, buffer: &mut [u8; BEACON_BYTES_MAX]) -> io::Result<(usize, SocketAddr)> {
        loop {
            let family = tokio::select! {
                ready = readable(&self.v4) => ready.map(|()| &self.v4)?,
                ready = readable(&self.v6) => ready.map(|()| &self.v6)?,
            };
            match family.iter().map(|family| family.receiver.try_recv_from(buffer)).next() {
                Some(Ok((length, from))) => {
                    return Ok((if is_on_link(from.ip()) { length } else { 0 }, from));
                }
                Some(Err(error)) if sys::is_oversized(&error) => {
                    return Ok((0, (Ipv4Addr::UNSPECIFIED, 0).into()));
                }
                Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
    }
}

impl FamilySockets {
    /// Opens IPv4 sockets on the interface of the first advertised non-loopback address, falling back to the
    /// interface of the default route.
    fn v4_for_advertised(advertised: &[SocketAddr]) -> io::Result<Self> {
        let own = advertised.iter().find_map(|addr| match addr.ip() {
            IpAddr::V4(own) if !own.is_loopback() => Some(own),
            _ => None,
        });
        let any = || Self::v4(Ipv4Addr::UNSPECIFIED);
        // Behind a NAT, the advertised address does not belong to a local interface.
        own.map_or_else(any, |own| Self::v4(own).or_else(|_| any()))
    }

    fn v4(own: Ipv4Addr) -> io::Result<Self> {
        let receiver = bind_shared(Domain::IPV4, (sys::bind_address(GROUP_V4), PORT).into())?;
        receiver.join_multicast_v4(&GROUP_V4, &own)?;
        let sender = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        sender.bind(&SocketAddr::from((own, 0)).into())?;
        sender.set_multicast_if_v4(&own)?;
        sender.set_multicast_ttl_v4(1)?;
        Ok(Self {
            receiver: into_tokio(receiver)?,
            sender: into_tokio(sender)?,
            groups: vec![(GROUP_V4, PORT).into()],
        })
    }

    fn v6() -> io::Result<Self> {
        let receiver = bind_shared(Domain::IPV6, (Ipv6Addr::UNSPECIFIED, PORT).into())?;
        let sender = Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
        sender.set_only_v6(true)?;
        sender.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
        sender.set_multicast_hops_v6(1)?;
        let joined = sys::multicast_interfaces()
            .into_iter()
            .filter(|interface| receiver.join_multicast_v6(&GROUP_V6, *interface).is_ok());
        let groups: Vec<SocketAddr> =
            joined.map(|interface| SocketAddrV6::new(GROUP_V6, PORT, 0, interface).into()).collect();
        if groups.is_empty() {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        }
        Ok(Self { receiver: into_tokio(receiver)?, sender: into_tokio(sender)?, groups })
    }
}

/// Waits until the socket is readable. Never completes if the family is unavailable.
async fn readable(family: &Option<FamilySockets>) -> io::Result<()> {
    match family {
        Some(family) => family.receiver.readable().await,
        None => std::future::pending().await,
    }
}

/// Binds a socket to the beacon port, which all nodes on the machine share.
fn bind_shared(domain: Domain, at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    sys::share_multicast_port(&socket, domain)?;
    socket.bind(&at.into())?;
    Ok(socket)
}

fn into_tokio(socket: Socket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

/// Returns whether a source address is on the local link. The IPv6 socket also receives unicast traffic, so
/// only link-local sources, which routers do not forward, are accepted. An IPv4 socket that is not bound
/// to the group rejects sources on the internet.
fn is_on_link(from: IpAddr) -> bool {
    match from {
        IpAddr::V4(_) if sys::bind_address(GROUP_V4) == GROUP_V4 => true,
        IpAddr::V4(from) => !macula_transport::is_global(from.into()),
        IpAddr::V6(from) => from.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn loopback_datagram_reaches_other_sockets() {
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let one = BeaconSockets::open(loopback, &[]).unwrap();
        let other = BeaconSockets::open(loopback, &[]).unwrap();
        let payload: [u8; 16] = rand::random();
        one.send(&payload).await.unwrap();
        let mut buffer = [0; BEACON_BYTES_MAX];
        // Skip beacons from other tests.
        let received = async {
            loop {
                let (length, from) = other.recv(&mut buffer).await.unwrap();
                if buffer[..length] == payload {
                    break from;
                }
            }
        };
        let from = tokio::time::timeout(Duration::from_secs(10), received).await.unwrap();
        assert_eq!(from.ip(), loopback);
        assert!(BeaconSockets::open(IpAddr::V6(Ipv6Addr::LOCALHOST), &[]).is_err());
    }
}
