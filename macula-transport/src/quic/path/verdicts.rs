//! Derives this node's reachability from the results of dial-back tests. Performs no I/O.
//!
//! A peer in the same LAN can reach a node that the internet cannot, so only the most distant testers count.
//! Among them the majority decides, so that one faulty member cannot demote a relay.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_proto::{Reachability, Timestamp};

use crate::quic::advertised_addrs::first_distinct;
use crate::quic::handshake_limit::source;
use crate::quic::interfaces::{Interfaces, is_global};

/// Maximum number of peers to ask for a reachability test while their results are still fresh.
const TESTERS: usize = 3;

/// Age at which a test is repeated. A result stays valid for twice this time, unless a newer result replaces
/// it.
const REFRESH_AFTER: Duration = Duration::from_secs(600);

/// Replaces [`REFRESH_AFTER`] on a metered uplink.
const METERED_REFRESH_AFTER: Duration = Duration::from_secs(3_600);

/// A peer's topological distance from this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Distance {
    #[default]
    OnLink,
    PrivateNetwork,
    Internet,
}

impl Distance {
    pub(super) fn to(ip: IpAddr, interfaces: &Interfaces) -> Self {
        match ip {
            _ if interfaces.is_on_link(ip) => Self::OnLink,
            _ if is_global(ip) => Self::Internet,
            _ => Self::PrivateNetwork,
        }
    }
}

/// The result of one test.
#[derive(Clone, Debug)]
pub(super) struct Verdict {
    pub(super) tester: IpAddr,
    pub(super) distance: Distance,
    /// This node's IP address as the tester sees it.
    pub(super) seen: IpAddr,
    /// Whether `seen` belongs to a NAT.
    pub(super) is_translated: bool,
    /// The addresses at which a test packet arrived.
    pub(super) confirmed: Vec<SocketAddr>,
    /// Time of the test, or `None` if the network has changed since.
    pub(super) at: Option<Timestamp>,
}

impl Verdict {
    fn is_younger(&self, age: Duration, now: Timestamp) -> bool {
        self.at.is_some_and(|at| now.since(at) < age)
    }
}

/// The summary of all tests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Conclusion {
    pub(super) reachability: Reachability,
    pub(super) site: Option<IpAddr>,
    /// The external addresses to advertise.
    pub(super) confirmed: Vec<SocketAddr>,
    /// The minimum distance of this node's relays, or `None` if it needs none. A public node behind a NAT
    /// also uses relays, because some NATs accept test packets only from previously contacted hosts.
    pub(super) relays_at: Option<Distance>,
}

/// The recent test results. They are retained through an outage.
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    /// The results, oldest first.
    results: Vec<Verdict>,
    /// Number of consecutive port mapping renewals at which this node was private.
    private_renewals: u32,
    is_metered: bool,
}

impl Verdicts {
    pub(super) fn new(is_metered: bool) -> Self {
        Self { is_metered, ..Self::default() }
    }

    const fn refresh_after(&self) -> Duration {
        if self.is_metered { METERED_REFRESH_AFTER } else { REFRESH_AFTER }
    }

    /// Returns whether a test by this peer would add information.
    pub(super) fn wants(&self, tester: IpAddr, distance: Distance, now: Timestamp) -> bool {
        let fresh = || self.results.iter().filter(|verdict| verdict.is_younger(self.refresh_after(), now));
        fresh().all(|verdict| source(verdict.tester) != source(tester))
            && fresh().filter(|verdict| verdict.distance >= distance).count() < TESTERS
    }

    /// Returns whether a test has failed, although this node is public, or is neither known to be private nor behind a NAT.
    pub(super) fn is_surprising(&self, new: &Verdict) -> bool {
        let is_expected_to_pass = match self.conclusion().reachability {
            Reachability::Public => true,
            Reachability::Private => false,
            _ => !new.is_translated,
        };
        new.confirmed.is_empty() && is_expected_to_pass
    }

    pub(super) fn record(&mut self, new: Verdict, now: Timestamp) {
        let lifetime = self.refresh_after() * 2;
        self.results.retain(|old| {
            let still_counts = old.distance > new.distance || old.is_younger(lifetime, now);
            still_counts && source(old.tester) != source(new.tester)
        });
        self.results.push(new);
    }

    /// Requests new tests. The previous results apply until then.
    pub(super) fn invalidate(&mut self) {
        self.results.iter_mut().for_each(|verdict| verdict.at = None);
    }

    /// Requests new tests if this node is private despite its port mapping. The interval doubles each time,
    /// because a mapping behind a second NAT never helps.
    pub(super) fn on_mapping_renewed(&mut self) {
        let is_private = self.conclusion().reachability == Reachability::Private;
        self.private_renewals = if is_private { self.private_renewals.saturating_add(1) } else { 0 };
        if self.private_renewals.is_power_of_two() {
            self.invalidate();
        }
    }

    pub(super) fn conclusion(&self) -> Conclusion {
        let Some(distance) = self.results.iter().map(|verdict| verdict.distance).max() else {
            return Conclusion::default();
        };
        let counted = || self.results.iter().rev().filter(|verdict| verdict.distance == distance);
        let failed = counted().filter(|verdict| verdict.confirmed.is_empty()).count();
        let reachability = if failed * 2 > counted().count() {
            Reachability::Private
        } else if counted().flat_map(|verdict| &verdict.confirmed).any(|addr| is_global(addr.ip())) {
            Reachability::Public
        } else {
            Reachability::Local
        };
        let translated = || counted().filter(|verdict| verdict.is_translated);
        // On a dual-stack network, all nodes must identify their site by the same address family, so prefer
        // IPv4.
        let behind = counted().filter(|it| it.is_translated || reachability == Reachability::Private);
        Conclusion {
            reachability,
            site: behind.map(|verdict| source(verdict.seen)).min_by_key(IpAddr::is_ipv6),
            confirmed: first_distinct(translated().flat_map(|verdict| verdict.confirmed.iter().copied())),
            relays_at: (failed > 0 || translated().next().is_some()).then_some(distance),
        }
    }
}

#[cfg(test)]
#[path = "verdicts_test.rs"]
mod tests;
