//! Decides which gateways this one talks to, so that a site's traffic does not depend on the other sites.
//!
//! | Other gateway | Asked about a session | Sent reports |
//! |---|---|---|
//! | public, at the same site, or of an older release | always | always |
//! | *distant*: at another private site | if a [registry](super::registry) names it | if it is *related* |
//!
//! A distant gateway is related for a while after a registry has named it, or it has sent a request. If no public node
//! keeps a registry, no gateway counts as distant.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula::network::{MemberNetwork, Reachability};
use macula::{Node, NodeId};
use tokio::time::Instant;

use crate::legacy::REGISTRIES_SINCE;

/// How long a distant gateway stays related.
const RELATED_FOR: Duration = Duration::from_secs(600);

/// Time allowed for a public node to start its registry.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of related gateways.
const RELATED_MAX: usize = 16_384;

/// The live members as seen by this gateway.
#[derive(Default)]
pub(super) struct Survey {
    /// Whether this gateway is public, and so keeps a registry.
    pub(super) is_public: bool,
    /// Whether any member is public or a relay.
    pub(super) has_servers: bool,
    /// The other public nodes that keep a registry.
    pub(super) registries: BTreeSet<NodeId>,
    /// The gateways at other private sites that use registries.
    pub(super) remote: BTreeSet<NodeId>,
    pub(super) connected: BTreeSet<NodeId>,
    /// Whether a gateway runs a release [without series](crate::legacy).
    pub(super) has_legacy_gateway: bool,
}

#[derive(Default)]
pub(super) struct Contacts {
    distant: BTreeSet<NodeId>,
    /// When each relation was last renewed.
    related: BTreeMap<NodeId, Instant>,
    /// The distant gateways that were not related at the last update.
    unrelated: BTreeSet<NodeId>,
    /// When a registry was last live, or could not be because no server was.
    registry_expected_at: Option<Instant>,
}

impl Survey {
    /// Classifies the members that have `advertised` a gateway.
    pub(super) fn of(
        node: &Node,
        networks: &BTreeMap<NodeId, MemberNetwork>,
        advertised: &BTreeMap<NodeId, bool>,
    ) -> Self {
        let me = node.node_id();
        let own = networks.get(&me).cloned().unwrap_or_default();
        let versions = node.operator().member_versions();
        let registries = node.operator().proxy().registries();
        let mut survey = Self {
            is_public: own.reachability == Reachability::Public,
            has_servers: own.is_relay,
            connected: node.operator().peers().iter().map(|peer| peer.id).collect(),
            ..Self::default()
        };
        for (id, network) in networks.iter().filter(|(id, _)| **id != me) {
            survey.has_servers |= network.reachability == Reachability::Public || network.is_relay;
            if network.reachability == Reachability::Public && registries.contains(id) {
                survey.registries.insert(*id);
            }
            let release = versions.get(id).and_then(|version| release_of(version));
            survey.has_legacy_gateway |= advertised.get(id) != Some(&false)
                && release.is_some_and(|release| release < crate::legacy::SERIES_SINCE);
            if advertised.get(id) != Some(&true) || release < Some(REGISTRIES_SINCE) {
                continue;
            }
            // A node counts as local until it has tested its reachability, so that state alone says nothing.
            let is_same_site =
                network.site == own.site && (own.site.is_some() || network.reachability == own.reachability);
            if network.reachability == Reachability::Public {
                survey.registries.insert(*id);
            } else if !is_same_site {
                survey.remote.insert(*id);
            }
        }
        survey
    }
}

/// Returns the major and minor version in a software identifier such as `macula/0.3.0`.
fn release_of(software: &str) -> Option<(u32, u32)> {
    let mut numbers = software.strip_prefix("macula/")?.split('.').map(str::parse);
    numbers.next()?.ok().zip(numbers.next()?.ok())
}

impl Contacts {
    pub(super) fn update(&mut self, survey: &Survey) {
        let now = Instant::now();
        let has_registry = survey.is_public || !survey.registries.is_empty();
        if has_registry || !survey.has_servers {
            self.registry_expected_at = Some(now);
        }
        self.distant = match self.registry_expected_at {
            _ if has_registry => survey.remote.clone(),
            // While the servers are away, use the paths that exist and open no others.
            Some(at) if now - at < REGISTRY_TIMEOUT => &survey.remote - &survey.connected,
            _ => BTreeSet::new(),
        };
        self.related.retain(|_, renewed| now - *renewed < RELATED_FOR);
        // All gateways are connected to a public one anyway.
        let is_unrelated = |id: &NodeId| !survey.is_public && !self.related.contains_key(id);
        self.unrelated = self.distant.iter().copied().filter(is_unrelated).collect();
    }

    pub(super) fn is_distant(&self, gateway: &NodeId) -> bool {
        self.distant.contains(gateway)
    }

    /// Returns the gateways that get no reports. A new relation takes effect with the next [update](Self::update).
    pub(super) const fn unrelated(&self) -> &BTreeSet<NodeId> {
        &self.unrelated
    }

    /// Starts or renews a relation. Returns whether that needs an update.
    pub(super) fn relate(&mut self, gateway: NodeId) -> bool {
        if self.related.len() >= RELATED_MAX && !self.distant.contains(&gateway) {
            return false;
        }
        self.related.insert(gateway, Instant::now()).is_none() && self.unrelated.contains(&gateway)
    }
}

#[cfg(test)]
#[path = "contacts_test.rs"]
mod tests;
