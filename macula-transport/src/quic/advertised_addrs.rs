//! A node's advertised addresses. These track the machine's addresses, which may appear or change after
//! startup.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use macula_proto::limits::CONTACT_ADDRS_MAX;

use super::config::QuicConfig;
use super::interfaces::{Interfaces, is_global};

/// This node's addresses, by origin.
#[derive(Debug)]
pub(crate) struct AdvertisedAddrs {
    bound: SocketAddr,
    is_reachable: bool,
    pub(crate) interfaces: Interfaces,
    /// Operator-configured addresses. If non-empty, only these are advertised.
    pub(crate) configured: Vec<SocketAddr>,
    /// External addresses confirmed by a dial-back test.
    pub(crate) confirmed: Vec<SocketAddr>,
    /// The external port of a mapping on the router.
    pub(crate) mapped_port: Option<u16>,
    /// The external address of that router. If it is global, it is advertised without a test, because the first
    /// node of a mesh has no peer that could test it.
    pub(crate) mapped_ip: Option<IpAddr>,
}

impl AdvertisedAddrs {
    pub(crate) fn new(config: &QuicConfig, bound: SocketAddr) -> Self {
        Self {
            bound,
            is_reachable: config.is_reachable,
            interfaces: Interfaces::of(bound),
            configured: config.advertise.clone(),
            confirmed: Vec::new(),
            mapped_port: None,
            mapped_ip: None,
        }
    }

    /// Returns the addresses to advertise, best first.
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        if !self.is_reachable {
            return Vec::new();
        }
        if !self.configured.is_empty() {
            return self.configured.clone();
        }
        let mapped = self.mapped_ip.filter(|ip| is_global(*ip)).zip(self.mapped_port).map(SocketAddr::from);
        first_distinct(self.confirmed.iter().copied().chain(mapped).chain(self.local()))
    }

    /// Returns the socket's address on each interface, or on loopback if the machine has no network.
    pub(crate) fn local(&self) -> Vec<SocketAddr> {
        if !self.bound.ip().is_unspecified() {
            return vec![self.bound];
        }
        let loopback = self.interfaces.is_empty().then_some(Ipv4Addr::LOCALHOST.into());
        self.interfaces.ips().chain(loopback).map(|ip| SocketAddr::new(ip, self.bound.port())).collect()
    }

    /// Returns the external ports at which this node might be reachable.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let configured = self.configured.iter().map(SocketAddr::port);
        first_distinct([self.bound.port()].into_iter().chain(self.mapped_port).chain(configured))
    }

    /// Replaces the interfaces, and returns whether they changed. Keeps the previous interfaces as a best
    /// guess while the network is down.
    pub(crate) fn set_interfaces(&mut self, found: Interfaces) -> bool {
        let is_changed = !found.is_empty() && found != self.interfaces;
        if is_changed {
            self.interfaces = found;
        }
        is_changed
    }
}

/// Collects up to [`CONTACT_ADDRS_MAX`] distinct items, in order.
pub(crate) fn first_distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for item in items {
        if distinct.len() < CONTACT_ADDRS_MAX && !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct
}

#[cfg(test)]
#[path = "advertised_addrs_test.rs"]
mod tests;
