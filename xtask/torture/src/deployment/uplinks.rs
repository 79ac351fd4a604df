//! The sites' routers, and the quality of their links.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula::testing::{MemoryUdp, Router};
use macula_transport::Bottleneck;

use super::history::{CLOUD, Place, SiteIndex};
use super::host::Host;

const GOOD: Bottleneck = Bottleneck {
    delay: Duration::from_millis(15),
    bytes_per_sec: 1_000_000,
    queue: Duration::from_secs(2),
    loss: 0.0,
};
const SLOW: Bottleneck = Bottleneck { delay: Duration::from_millis(300), bytes_per_sec: 16_000, ..GOOD };
const LOSSY: Bottleneck = Bottleneck { delay: SLOW.delay, loss: 0.1, ..GOOD };

/// Of overlapping impairments, the greatest applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Impairment {
    Slow,
    Lossy,
    Cut,
}

pub(super) struct Uplinks {
    /// By site. The servers are directly on the internet.
    networks: Vec<MemoryUdp>,
    /// By the number of their fault.
    impairments: RefCell<BTreeMap<usize, (SiteIndex, Impairment)>>,
}

impl Uplinks {
    pub(super) fn new(internet: &MemoryUdp, places: &[Place]) -> Self {
        let network = |place: &Place| match place.site {
            CLOUD => internet.clone(),
            _ => internet.site(Router::home(external_addr(*place).ip())),
        };
        let networks = places.iter().filter(|place| place.number == 0).map(network).collect();
        Self { networks, impairments: RefCell::default() }
    }

    pub(super) fn network(&self, site: SiteIndex) -> MemoryUdp {
        self.networks[site].clone()
    }

    /// Sets or removes the impairment that one fault causes.
    pub(super) fn impair(
        &self,
        fault: usize,
        site: SiteIndex,
        impairment: Option<Impairment>,
        hosts: &[Host],
    ) {
        match impairment {
            Some(impairment) => self.impairments.borrow_mut().insert(fault, (site, impairment)),
            None => self.impairments.borrow_mut().remove(&fault),
        };
        let is_cut = self.impairment(site) == Some(Impairment::Cut);
        self.networks[site].change_router(|router| router.blocks = if is_cut { |_| true } else { |_| false });
        self.apply(site, hosts);
    }

    /// Configures the lines between the running nodes of `site` and all others.
    pub(super) fn apply(&self, site: SiteIndex, hosts: &[Host]) {
        for from in hosts {
            let Some(process) = from.process() else { continue };
            for to in hosts.iter().filter(|to| (to.place.site == site) != (from.place.site == site)) {
                process.lines.narrow(external_addr(to.place), self.link(from.place.site, to.place.site));
            }
        }
    }

    pub(super) fn link(&self, one: SiteIndex, other: SiteIndex) -> Bottleneck {
        match self.impairment(one).max(self.impairment(other)) {
            Some(Impairment::Slow) => SLOW,
            Some(Impairment::Lossy) => LOSSY,
            Some(Impairment::Cut) | None => GOOD,
        }
    }

    fn impairment(&self, site: SiteIndex) -> Option<Impairment> {
        self.impairments.borrow().values().filter(|(at, _)| *at == site).map(|(_, it)| *it).max()
    }
}

/// All sites have the same private addresses. Their nodes have different ports, which the router preserves.
pub(super) fn listen_addr(place: Place) -> SocketAddr {
    let last = place.number as u8 + 2;
    let ip = if place.site == CLOUD { [203, 0, 113, last] } else { [192, 168, 1, last] };
    SocketAddr::from((ip, 4000 + place.number as u16))
}

pub(super) fn external_addr(place: Place) -> SocketAddr {
    let mut addr = listen_addr(place);
    if place.site != CLOUD {
        addr.set_ip(IpAddr::from([198, 51, 100, place.site as u8]));
    }
    addr
}
