//! Ranks the gateways that may replicate another gateway's sessions.
//!
//! Public gateways come first, then those of other sites, and then those that share the owner's uplink. The
//! XOR distance to the owner breaks ties. Each gateway derives its own part from the same ranking, so
//! locations are ignored while any gateway runs a release that ranks by distance alone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use macula::NodeId;
use macula::network::{MemberNetwork, Reachability};
use tokio::time::Instant;

/// How long the location of a departed gateway is remembered, to determine the successor for its sessions.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// Maximum interval between the departures of two gateways that are assumed to have failed together.
const FAILED_TOGETHER_WITHIN: Duration = Duration::from_secs(15);

/// The live and recently departed gateways, including this one.
#[derive(Default)]
pub(super) struct Ranking {
    gateways: BTreeMap<NodeId, Location>,
    /// Whether a live gateway ranks by distance alone.
    has_older: bool,
    /// When a gateway that ranks by distance alone was last considered live.
    had_older: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Location {
    is_older: bool,
    is_public: bool,
    site: Option<IpAddr>,
    departed: Option<Instant>,
}

impl Ranking {
    /// Replaces the live gateways. Older releases publish no network information.
    pub(super) fn update(&mut self, live: impl IntoIterator<Item = (NodeId, Option<MemberNetwork>)>) {
        let now = Instant::now();
        self.gateways.retain(|_, location| now - *location.departed.get_or_insert(now) < REMEMBERED_FOR);
        if self.has_older {
            self.had_older = Some(now);
        }
        self.has_older = false;
        for (id, network) in live {
            let is_older = network.is_none();
            let network = network.unwrap_or_default();
            let is_public = network.reachability == Reachability::Public;
            self.gateways.insert(id, Location { is_older, is_public, site: network.site, departed: None });
            self.has_older |= is_older;
        }
    }

    /// Returns the live gateways other than `owner`, in order of preference for its sessions.
    pub(super) fn replicas_for(&self, owner: &NodeId) -> Vec<NodeId> {
        let mut keys: Vec<_> = self.keys(owner).collect();
        keys.sort_unstable();
        keys.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the number of live gateways that are preferred to `gateway` for the sessions of `owner`.
    pub(super) fn rank(&self, owner: &NodeId, gateway: &NodeId) -> usize {
        let own = self.keys(owner).find(|(_, id)| id == gateway);
        self.keys(owner).filter(|other| own.is_none_or(|own| *other < own)).count()
    }

    /// Returns whether two gateways are known to share an uplink.
    pub(super) fn are_neighbours(&self, one: &NodeId, other: &NodeId) -> bool {
        let site = |id| self.gateways.get(id)?.site;
        site(one).is_some() && site(one) == site(other)
    }

    /// Returns whether `owner` chose its replicas by distance, either because it runs an older release or
    /// because an older gateway was still live around the time `owner` left.
    fn chose_by_distance(&self, owner: &Location) -> bool {
        let times = owner.departed.zip(self.had_older);
        owner.is_older || times.is_some_and(|(departed, older)| departed <= older + FAILED_TOGETHER_WITHIN)
    }

    /// Returns each live gateway other than `owner`, with its sort key.
    fn keys(&self, owner: &NodeId) -> impl Iterator<Item = ((u8, [u8; 32]), NodeId)> {
        let owner_location = self.gateways.get(owner);
        let is_by_distance =
            self.has_older || owner_location.is_some_and(|owner| self.chose_by_distance(owner));
        let owner_site = owner_location.and_then(|location| location.site);
        let live = self.gateways.iter().filter(move |(id, it)| *id != owner && it.departed.is_none());
        live.map(move |(id, location)| {
            let class = if is_by_distance || location.is_public {
                0
            } else if owner_site.is_none() || location.site != owner_site {
                1
            } else {
                2
            };
            ((class, distance(owner, id)), *id)
        })
    }
}

fn distance(one: &NodeId, other: &NodeId) -> [u8; 32] {
    std::array::from_fn(|at| one.as_bytes()[at] ^ other.as_bytes()[at])
}

#[cfg(test)]
mod tests {
    use macula::network::NetworkInfo;

    use super::*;

    const HOME: Option<&str> = Some("private site=198.51.100.1");
    const SHOP: Option<&str> = Some("private site=198.51.100.2");

    fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn network(tag: &str) -> MemberNetwork {
        let info = NetworkInfo::from_tag(tag);
        let mut network = MemberNetwork::default();
        network.reachability = info.reachability;
        network.site = info.site;
        network
    }

    /// Numbers gateways from `first`, given their network tags. The distance to gateway 0 is the number.
    fn gateways(first: u8, tags: &[Option<&str>]) -> Vec<(NodeId, Option<MemberNetwork>)> {
        tags.iter().zip(first..).map(|(tag, number)| (id(number), tag.map(network))).collect()
    }

    #[test]
    fn public_gateways_come_first_and_the_own_site_last() {
        let mut ranking = Ranking::default();
        ranking.update(gateways(0, &[HOME, HOME, SHOP, Some("public")]));
        assert_eq!(ranking.replicas_for(&id(0)), [3, 2, 1].map(id));
        // The ranks stay the same once the owner is gone, so that its successor has a replica.
        ranking.update(gateways(1, &[HOME, SHOP, Some("public")]));
        assert_eq!([3, 2, 1].map(|number| ranking.rank(&id(0), &id(number))), [0, 1, 2]);
    }

    #[test]
    fn distance_decides_on_a_lan_and_with_older_gateways() {
        for tags in [[Some("local"); 4], [HOME, HOME, None, Some("public")]] {
            let mut ranking = Ranking::default();
            ranking.update(gateways(0, &tags));
            assert_eq!(ranking.replicas_for(&id(0)), [1, 2, 3].map(id));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn distance_decides_if_an_older_gateway_fails_with_the_owner() {
        for (delay, successor) in [(0, 1), (5, 1), (60, 2)] {
            let mut ranking = Ranking::default();
            ranking.update(gateways(0, &[HOME, HOME, Some("public"), None]));
            ranking.update(gateways(0, &[HOME, HOME, Some("public")]));
            tokio::time::sleep(Duration::from_secs(delay)).await;
            ranking.update(gateways(1, &[HOME, Some("public")]));
            assert_eq!(ranking.rank(&id(0), &id(successor)), 0, "after {delay} s");
        }
    }

    #[test]
    fn sessions_of_a_departed_older_gateway_go_to_the_nearest() {
        let mut ranking = Ranking::default();
        ranking.update(gateways(0, &[None, HOME, Some("public")]));
        ranking.update(gateways(1, &[HOME, Some("public")]));
        assert_eq!(ranking.rank(&id(0), &id(1)), 0);
    }
}
