//! A port mapping lease, obtained through PCP, NAT-PMP or UPnP.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use crab_nat::{
    InternetProtocol, PortMapping, PortMappingOptions, PortMappingType, TimeoutConfig, natpmp, pcp,
};
use igd_next::aio::Gateway;
use igd_next::aio::tokio::{Tokio, search_gateway};
use igd_next::{AddPortError, PortMappingProtocol, SearchOptions};
use tokio::time::{Instant, timeout};

use super::router::Router;

/// Requested lease lifetime. Limits how long a mapping remains after the node crashes.
const LIFETIME_SECONDS: u32 = 3_600;

/// Minimum and maximum renewal interval. The maximum limits how long a mapping stays lost after a router
/// reboot.
const RENEW_MIN: Duration = Duration::from_secs(1);
const RENEW_MAX: Duration = Duration::from_secs(120);

/// Retransmission settings for PCP and NAT-PMP. Timeouts are short, because the router is one hop away and
/// many routers ignore these protocols.
const RETRANSMISSION: TimeoutConfig =
    TimeoutConfig { initial_timeout: Duration::from_millis(250), max_retries: 2, max_retry_timeout: None };

/// Timeout for UPnP discovery. A router may delay its response by up to 3 s.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for asking the router for its external address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// The name of the mapping in the router's user interface.
const DESCRIPTION: &str = "macula";

/// A mapping that a router has granted.
pub(super) struct Lease {
    pub(super) router: Router,
    /// The router's external address, as it last reported it.
    pub(super) external_ip: Option<IpAddr>,
    mapping: Mapping,
    renewed_at: Instant,
}

enum Mapping {
    PcpOrNatPmp(PortMapping),
    Upnp {
        gateway: Box<Gateway<Tokio>>,
        port: u16,
        /// The lifetime in seconds, or 0 if the router supports only permanent mappings.
        seconds: u32,
    },
}

impl Lease {
    /// Tries PCP, NAT-PMP and UPnP in turn. The error lists the failure of each.
    pub(super) async fn acquire(router: Router) -> Result<Self, String> {
        let direct = match router.gateway {
            Some(gateway) => map_by_pcp_or_nat_pmp(gateway, router).await,
            None => Err("PCP and NAT-PMP: no default gateway is known".into()),
        };
        let mapping = match direct {
            Ok(mapping) => Mapping::PcpOrNatPmp(mapping),
            Err(earlier) => map_by_upnp(router).await.map_err(|error| format!("{earlier}; UPnP: {error}"))?,
        };
        Self { router, external_ip: None, mapping, renewed_at: Instant::now() }.checked()
    }

    fn checked(self) -> Result<Self, String> {
        if self.external_port() == 0 || self.lifetime().is_zero() {
            return Err(format!("{}: the router returned a zero port or lifetime", self.protocol()));
        }
        Ok(self)
    }

    /// Renews the lease. The router may assign a different external port.
    pub(super) async fn renew(&mut self) -> Result<(), String> {
        match &mut self.mapping {
            Mapping::PcpOrNatPmp(mapping) => mapping.renew().await.map_err(|error| error.to_string())?,
            Mapping::Upnp { gateway, port, seconds } => {
                let local = self.router.local.into();
                let added = gateway.add_port(PortMappingProtocol::UDP, *port, local, *seconds, DESCRIPTION);
                added.await.map_err(|error| error.to_string())?;
            }
        }
        self.renewed_at = Instant::now();
        Ok(())
    }

    /// Asks the router for its external address. Keeps the previous address if it does not answer.
    pub(super) async fn update_external_ip(&mut self) {
        let ask = async {
            match &self.mapping {
                Mapping::PcpOrNatPmp(mapping) => match mapping.mapping_type() {
                    PortMappingType::Pcp { external_ip, .. } => Some(external_ip.to_canonical()),
                    PortMappingType::NatPmp => {
                        let answer = natpmp::external_address(mapping.gateway(), Some(RETRANSMISSION)).await;
                        answer.ok().map(IpAddr::V4)
                    }
                },
                Mapping::Upnp { gateway, .. } => gateway.get_external_ip().await.ok(),
            }
        };
        let answer = timeout(ADDRESS_TIMEOUT, ask).await.ok().flatten();
        self.external_ip = answer.or(self.external_ip);
    }

    pub(super) async fn remove(self) -> Result<(), String> {
        match self.mapping {
            Mapping::PcpOrNatPmp(mapping) => mapping.try_drop().await.map_err(|(error, _)| error.to_string()),
            Mapping::Upnp { gateway, port, .. } => {
                gateway.remove_port(PortMappingProtocol::UDP, port).await.map_err(|error| error.to_string())
            }
        }
    }

    pub(super) fn external_port(&self) -> u16 {
        match &self.mapping {
            Mapping::PcpOrNatPmp(mapping) => mapping.external_port().get(),
            Mapping::Upnp { port, .. } => *port,
        }
    }

    pub(super) fn protocol(&self) -> &'static str {
        match &self.mapping {
            Mapping::PcpOrNatPmp(mapping) => match mapping.mapping_type() {
                PortMappingType::Pcp { .. } => "PCP",
                PortMappingType::NatPmp => "NAT-PMP",
            },
            Mapping::Upnp { .. } => "UPnP",
        }
    }

    /// Returns the renewal interval, which is at most half the lifetime (RFC 6886 §3.3).
    pub(super) fn renew_after(&self) -> Duration {
        (self.lifetime() / 2).clamp(RENEW_MIN, RENEW_MAX)
    }

    pub(super) fn has_expired(&self) -> bool {
        self.renewed_at.elapsed() >= self.lifetime()
    }

    fn lifetime(&self) -> Duration {
        let seconds = match &self.mapping {
            Mapping::PcpOrNatPmp(mapping) => mapping.lifetime(),
            Mapping::Upnp { .. } => LIFETIME_SECONDS,
        };
        Duration::from_secs(seconds.into())
    }
}

async fn map_by_pcp_or_nat_pmp(gateway: Ipv4Addr, router: Router) -> Result<PortMapping, String> {
    let port = NonZeroU16::new(router.local.port()).ok_or("cannot map local port 0")?;
    let options = PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(LIFETIME_SECONDS),
        timeout_config: Some(RETRANSMISSION),
    };
    let client = (*router.local.ip()).into();
    let request = pcp::BaseMapRequest::new(gateway.into(), client, InternetProtocol::Udp, port);
    let earlier = match pcp::port_mapping(request, None, None, options).await {
        Ok(mapping) => return Ok(mapping),
        Err(error) => error.to_string(),
    };
    // Some NAT-PMP routers ignore a PCP request instead of reporting their version.
    let mapped = natpmp::port_mapping(gateway.into(), InternetProtocol::Udp, port, options).await;
    mapped.map_err(|error| format!("PCP: {earlier}; NAT-PMP: {error}"))
}

async fn map_by_upnp(router: Router) -> Result<Mapping, String> {
    let mut options = SearchOptions::default();
    options.bind_addr = (*router.local.ip(), 0).into();
    options.broadcast_address = router.ssdp.into();
    options.timeout = Some(SEARCH_TIMEOUT);
    // A multihomed router may respond from one address but serve its device description at the gateway
    // address.
    options.allowed_gateway_ips = router.gateway.into_iter().map(Into::into).collect();
    let gateway = Box::new(search_gateway(options).await.map_err(|error| error.to_string())?);

    let udp = PortMappingProtocol::UDP;
    let local = SocketAddr::from(router.local);
    let mut seconds = LIFETIME_SECONDS;
    loop {
        // Try the local port number first, so that the external address is stable across restarts.
        let port = match gateway.add_port(udp, local.port(), local, seconds, DESCRIPTION).await {
            Ok(()) => local.port(),
            Err(AddPortError::OnlyPermanentLeasesSupported) if seconds != 0 => {
                seconds = 0;
                continue;
            }
            Err(_) => {
                let added = gateway.add_any_port(udp, local, seconds, DESCRIPTION).await;
                added.map_err(|error| error.to_string())?
            }
        };
        return Ok(Mapping::Upnp { gateway, port, seconds });
    }
}
