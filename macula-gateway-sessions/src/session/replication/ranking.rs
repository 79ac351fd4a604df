//! Ranks the gateways that may replicate another gateway's sessions.
//!
//! A replica receives all messages of its sessions, so only public gateways and those of the owner's site qualify, in
//! that order. Nothing is replicated to or from a metered gateway outside its site. The XOR distance to the owner breaks
//! ties. Each gateway derives its own part from the same ranking, so all use the [`Placement`] of the oldest release
//! among them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use macula::NodeId;
use macula::network::{MemberNetwork, Reachability};
use tokio::time::Instant;

/// Maximum number of other gateways that replicate a gateway's sessions.
pub(super) const REPLICAS: usize = 2;

/// How long the location of a departed gateway is remembered, to determine the successor for its sessions.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// Maximum interval between the departures of two gateways that are assumed to have failed together.
const FAILED_TOGETHER_WITHIN: Duration = Duration::from_secs(15);

/// Time within which the first successor of a departed gateway has taken over all the sessions of which it has a replica.
const SUCCESSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The live and recently departed gateways, including this one.
#[derive(Default)]
pub(super) struct Ranking {
    gateways: BTreeMap<NodeId, Location>,
    /// The oldest placement among the live gateways.
    placement: Placement,
    /// When each placement was last in use.
    last_used: BTreeMap<Placement, Instant>,
}

/// The rules by which releases choose replicas, oldest first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Placement {
    /// Locations are ignored.
    ByDistance,
    /// Public gateways, then those of other sites, and then those of the owner's site.
    AcrossSites,
    /// Public gateways, and then those of the owner's site.
    #[default]
    WithinSite,
}

/// A gateway's position in the network.
#[derive(Clone, Copy)]
pub(super) struct Location {
    placement: Placement,
    reachability: Reachability,
    is_metered: bool,
    site: Option<IpAddr>,
    departed: Option<Instant>,
}

/// A gateway's suitability as a replica for one owner, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suitability {
    Best,
    Second,
    Third,
    /// It is never chosen. It can still succeed a failed owner, with a session that it has just handed over.
    Excluded,
}

impl Location {
    /// Describes a gateway. The oldest releases publish no `network`, and only the latest advertise their gateway.
    pub(super) fn new(network: Option<&MemberNetwork>, is_advertised: bool) -> Self {
        let placement = match network {
            None => Placement::ByDistance,
            Some(_) if is_advertised => Placement::WithinSite,
            Some(_) => Placement::AcrossSites,
        };
        let MemberNetwork { reachability, is_metered, site, .. } = network.cloned().unwrap_or_default();
        Self { placement, reachability, is_metered, site, departed: None }
    }

    fn shares_uplink_with(&self, other: &Self) -> bool {
        self.site.is_some() && self.site == other.site
    }

    fn suitability(&self, owner: Option<&Self>, placement: Placement) -> Suitability {
        let is_public = self.reachability == Reachability::Public;
        match (placement, owner) {
            (Placement::ByDistance, _) => Suitability::Best,
            (Placement::WithinSite, Some(owner)) => {
                let are_local = [self, owner].iter().all(|it| it.reachability == Reachability::Local);
                let is_same_site = are_local || self.shares_uplink_with(owner);
                match (is_same_site, self.is_metered) {
                    (_, false) if is_public && !owner.is_metered => Suitability::Best,
                    (true, false) => Suitability::Second,
                    (true, true) => Suitability::Third,
                    (false, _) => Suitability::Excluded,
                }
            }
            _ if is_public => Suitability::Best,
            (_, Some(owner)) if self.shares_uplink_with(owner) => Suitability::Third,
            _ => Suitability::Second,
        }
    }
}

impl Ranking {
    /// Replaces the live gateways.
    pub(super) fn update(&mut self, live: impl IntoIterator<Item = (NodeId, Location)>) {
        let now = Instant::now();
        self.gateways.retain(|_, location| now - *location.departed.get_or_insert(now) < REMEMBERED_FOR);
        self.last_used.insert(std::mem::take(&mut self.placement), now);
        for (id, location) in live {
            self.placement = self.placement.min(location.placement);
            self.gateways.insert(id, location);
        }
    }

    /// Returns the live gateways that may replicate the sessions of `owner`, in order of preference.
    pub(super) fn replicas_for(&self, owner: &NodeId) -> Vec<NodeId> {
        let mut keys: Vec<_> = self.keys(owner).filter(|((it, _), _)| *it != Suitability::Excluded).collect();
        keys.sort_unstable();
        keys.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the number of live gateways that are preferred to `gateway` for the sessions of `owner`, or
    /// `usize::MAX` if a live owner never chooses it.
    pub(super) fn rank(&self, owner: &NodeId, gateway: &NodeId) -> usize {
        let own = self.keys(owner).find(|(_, id)| id == gateway);
        let is_owner_live = self.gateways.get(owner).is_some_and(|owner| owner.departed.is_none());
        if is_owner_live && matches!(own, Some(((Suitability::Excluded, _), _))) {
            return usize::MAX;
        }
        let preferred = || self.keys(owner).filter(|other| own.is_none_or(|own| *other < own));
        match preferred().count() {
            1 if preferred().any(|(_, first)| self.has_had_its_turn(&first, owner, gateway)) => 0,
            rank => rank,
        }
    }

    /// Returns whether the `first` successor of `owner` would have told the `second` by now of the sessions that it has taken
    /// over. It lacks the others, because it has restarted, has just joined or was cut off.
    fn has_had_its_turn(&self, first: &NodeId, owner: &NodeId, second: &NodeId) -> bool {
        let departed = self.gateways.get(owner).and_then(|owner| owner.departed);
        departed.is_some_and(|at| at.elapsed() >= SUCCESSION_TIMEOUT) && self.rank(first, second) < REPLICAS
    }

    /// Returns whether two gateways are known to share an uplink.
    pub(super) fn are_neighbours(&self, one: &NodeId, other: &NodeId) -> bool {
        let locations = self.gateways.get(one).zip(self.gateways.get(other));
        locations.is_some_and(|(one, other)| one.shares_uplink_with(other))
    }

    /// Returns the placement by which `owner` chose its replicas: that of its own release, or of an older gateway that
    /// was still live around the time `owner` left.
    fn placement_of(&self, owner: &Location) -> Placement {
        let was_in_use = |(_, used): &(&Placement, &Instant)| {
            owner.departed.is_some_and(|departed| departed <= **used + FAILED_TOGETHER_WITHIN)
        };
        let recent = self.last_used.iter().filter(was_in_use).map(|(placement, _)| *placement);
        recent.fold(owner.placement.min(self.placement), Placement::min)
    }

    /// Returns each live gateway other than `owner`, with its sort key.
    fn keys(&self, owner: &NodeId) -> impl Iterator<Item = ((Suitability, [u8; 32]), NodeId)> {
        let owner_location = self.gateways.get(owner);
        let placement = owner_location.map_or(self.placement, |owner| self.placement_of(owner));
        let live = self.gateways.iter().filter(move |(id, it)| *id != owner && it.departed.is_none());
        live.map(move |(id, it)| ((it.suitability(owner_location, placement), distance(owner, id)), *id))
    }
}

fn distance(one: &NodeId, other: &NodeId) -> [u8; 32] {
    std::array::from_fn(|at| one.as_bytes()[at] ^ other.as_bytes()[at])
}

#[cfg(test)]
#[path = "ranking_test.rs"]
mod tests;
