//! Health checks of a node's reachability, its relaying, and the members that cannot use relays.

use std::net::{IpAddr, SocketAddr};

use macula_proto::{NetworkInfo, Reachability};
use macula_transport::{NetworkStatus, PathKind, PeerPath, is_global};

use super::{HealthFinding, name};
use crate::Finding;
use crate::text::{count, list, list_up_to};

/// Maximum number of older members that a finding names, and of partners that it names for each.
const NAMED_MAX: usize = 8;

/// A node's position in the network, and its view of the members' positions.
#[derive(Clone, Debug, Default)]
pub struct NetworkFacts {
    /// The node's own position.
    pub status: NetworkStatus,
    /// Names of the node's relays.
    pub relays: Vec<String>,
    /// The live members, including the node itself.
    pub members: Vec<MemberPosition>,
}

/// A member's position in the network.
#[derive(Clone, Debug, Default)]
pub struct MemberPosition {
    /// Name that identifies the member in messages.
    pub name: String,
    /// Whether this is the examined node.
    pub is_self: bool,
    /// Whether the member has been alive for long enough to have its connections.
    pub is_settled: bool,
    /// The information that the member publishes, or `None` if its release cannot use relays.
    pub info: Option<NetworkInfo>,
    /// The addresses that the member advertises.
    pub addrs: Vec<SocketAddr>,
    /// The examined node's connection to the member.
    pub connection: Option<ConnectionFacts>,
}

/// A connection to a member.
#[derive(Clone, Debug)]
pub struct ConnectionFacts {
    /// The address of the member, or of the relay if the path is relayed.
    pub remote: SocketAddr,
    /// The path that the connection takes.
    pub path: PeerPath,
    /// Name of the relay, if the path is relayed.
    pub relay: Option<String>,
}

impl ConnectionFacts {
    /// Returns whether packets travel over UDP between the two nodes.
    pub fn is_direct(&self) -> bool {
        self.path.kind == PathKind::Direct
    }

    /// Describes the path, as in `relayed through cloud (31.0ms; UDP is blocked)`.
    pub fn describe(&self) -> String {
        let PeerPath { kind, rtt, reason, .. } = &self.path;
        let through = self.relay.as_ref().map(|relay| format!(" through {relay}")).unwrap_or_default();
        let reason = reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        format!("{kind}{through} ({rtt:.1?}{reason})")
    }
}

impl MemberPosition {
    /// Returns whether the member is known to be behind a NAT or a firewall.
    pub fn is_private(&self) -> bool {
        self.info.as_ref().is_some_and(NetworkInfo::is_private)
    }

    fn is_connected_without_relay(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.path.kind != PathKind::Relayed)
    }

    fn has_global_addr(&self) -> bool {
        self.addrs.iter().any(|addr| is_global(addr.ip()))
    }

    /// Returns the internet address that the member's packets come from, if the examined node sees it.
    fn seen_from(&self) -> Option<IpAddr> {
        let direct = self.connection.as_ref().filter(|connection| connection.is_direct());
        direct.map(|connection| connection.remote.ip()).filter(|ip| is_global(*ip))
    }
}

impl NetworkFacts {
    /// Returns whether the routing table should hold `member`, which requires that any node can dial it.
    pub fn is_routable(&self, member: &MemberPosition) -> bool {
        let is_on_one_network = self.status.info.reachability == Reachability::Local;
        !member.is_self
            && !member.is_private()
            && (member.info.is_some() || is_on_one_network || member.has_global_addr())
    }

    /// Returns whether `member` is known to be outside the examined node's site.
    fn is_elsewhere(&self, member: &MemberPosition) -> bool {
        match member.info.as_ref().and_then(|info| info.site) {
            Some(site) => Some(site) != self.status.info.site,
            None => member.is_private() || member.has_global_addr() || member.seen_from().is_some(),
        }
    }

    /// Returns a member's site. That of an older member is inferred from the connection to it.
    fn site_of(&self, member: &MemberPosition) -> Option<IpAddr> {
        match &member.info {
            Some(info) => info.site,
            None if member.connection.is_some() => member.seen_from().or(self.status.info.site),
            None => None,
        }
    }

    /// Returns whether neither `old`, which cannot use relays, nor `other` can dial the other one.
    fn are_separated(&self, old: &MemberPosition, other: &MemberPosition) -> bool {
        if other.is_self && old.connection.is_some() {
            return false;
        }
        if old.has_global_addr() {
            return other.is_self && self.status.is_udp_blocked;
        }
        let sites = self.site_of(old).zip(self.site_of(other));
        match (sites, &other.info) {
            (Some((one, two)), Some(info)) => info.is_private() && one != two,
            (Some((one, two)), None) => !other.has_global_addr() && one != two,
            (None, _) if !other.is_private() => false,
            // A private node dials older members by itself, so an unconnected one is outside its site, even
            // if both sites use the same private range.
            (None, _) if self.status.info.is_private() && !self.is_elsewhere(other) => true,
            (None, _) => !share_subnet(&old.addrs, &other.addrs),
        }
    }
}

/// Runs the checks `network`, `relay` and `compatibility`.
pub fn all(facts: &NetworkFacts) -> [HealthFinding; 3] {
    [reachability(facts), relay(&facts.status), compatibility(facts)]
}

/// Reports the node's reachability and paths. Warns if members in other sites cannot reach it.
fn reachability(facts: &NetworkFacts) -> HealthFinding {
    if facts.status.info.is_private() && facts.relays.is_empty() {
        let others = facts.members.iter().filter(|member| !member.is_self && facts.is_elsewhere(member));
        let (connected, cut_off): (Vec<&MemberPosition>, Vec<&MemberPosition>) =
            others.partition(|member| member.is_connected_without_relay());
        if !connected.is_empty() || !cut_off.is_empty() {
            let names: Vec<&str> = cut_off.iter().map(|member| &*member.name).collect();
            let consequence = if names.is_empty() {
                "can reach it only while their current connections last".to_owned()
            } else {
                format!("cannot reach it: {}", list(&names))
            };
            let message =
                format!("this node is private and has no relay, so members in other sites {consequence}");
            let advice = "check this node's uplink. If it works, run a member of this release at a public \
                          address with relaying enabled, or run `macula_ctl health` on the public members to \
                          see whether they are at their limits";
            return Finding::warning(name::NETWORK, message, advice);
        }
    }
    let mut message = facts.status.info.reachability.to_string();
    if !facts.relays.is_empty() {
        message.push_str(&format!(", reachable through {}", list(&facts.relays)));
    }
    if facts.status.is_udp_blocked {
        message.push_str(", without UDP");
    }
    Finding::ok(name::NETWORK, format!("{message}; {}", summarize_paths(&facts.members)))
}

/// Counts the direct paths, and describes the first few others.
fn summarize_paths(members: &[MemberPosition]) -> String {
    let connected = members.iter().filter_map(|member| Some((&member.name, member.connection.as_ref()?)));
    let (direct, indirect): (Vec<_>, Vec<_>) = connected.partition(|(_, connection)| connection.is_direct());
    let direct = count(direct.len(), "direct path", "direct paths");
    if indirect.is_empty() {
        return direct;
    }
    let indirect: Vec<String> =
        indirect.iter().map(|(name, connection)| format!("{name} is {}", connection.describe())).collect();
    format!("{direct}; {}", list(&indirect))
}

/// Warns if the node refuses reservations or drops packets because of its limits as a relay.
fn relay(status: &NetworkStatus) -> HealthFinding {
    let nodes = count(status.reservations, "node", "nodes");
    if status.reservations > 0 && status.reservations >= status.reservations_max {
        let message = format!("relays for {nodes}, which is its limit, so it refuses more");
        return Finding::warning(
            name::RELAY,
            message,
            "raise `relay.reservations_max`, or add a public member",
        );
    }
    if status.is_relay_throttled {
        let message = "dropped relayed packets in the last minute, because they exceeded a rate limit";
        let advice = "raise `relay.rate_bytes_max` or `relay.rate_total_bytes_max`, or add a public member. \
                      An open mesh has low default rates";
        return Finding::warning(name::RELAY, message, advice);
    }
    match status.reservations {
        0 => Finding::ok(name::RELAY, "no node uses this one as a relay"),
        _ => Finding::ok(name::RELAY, format!("relays for {nodes}")),
    }
}

/// Names the pairs of members that cannot talk because one of them cannot use relays.
fn compatibility(facts: &NetworkFacts) -> HealthFinding {
    let is_old = |member: &&MemberPosition| member.info.is_none() && !member.is_self;
    let old: Vec<&MemberPosition> = facts.members.iter().filter(is_old).collect();
    if old.is_empty() {
        return Finding::ok(name::COMPATIBILITY, "all members can use relays");
    }
    let private: Vec<&MemberPosition> = facts.members.iter().filter(|member| member.is_private()).collect();
    let describe = |(index, member): (usize, &&MemberPosition)| {
        // A pair of older members is listed under the first of the two.
        let others = private.iter().chain(&old[index + 1..]);
        let separated = others.filter(|other| other.is_settled && facts.are_separated(member, other));
        let names: Vec<&str> = separated.map(|other| &*other.name).collect();
        (!names.is_empty())
            .then(|| format!("{} cannot talk to {}", member.name, list_up_to(&names, NAMED_MAX)))
    };
    let mut problems = old.iter().enumerate().filter(|(_, member)| member.is_settled).filter_map(describe);
    let mut shown: Vec<String> = problems.by_ref().take(NAMED_MAX).collect();
    if shown.is_empty() {
        let members = count(old.len(), "member runs", "members run");
        return Finding::ok(name::COMPATIBILITY, format!("{members} a release that cannot use relays"));
    }
    shown.extend(problems.next().map(|_| "and more".to_owned()));
    let message = format!("an older release cannot use relays: {}", shown.join("; "));
    let advice = "upgrade the older nodes; `macula_ctl members` shows them with the network `older`";
    Finding::warning(name::COMPATIBILITY, message, advice)
}

/// Returns whether two nodes seem to be on one LAN or VPN. Their netmasks are unknown, so the usual ones are
/// assumed.
fn share_subnet(one: &[SocketAddr], other: &[SocketAddr]) -> bool {
    let is_near = |a: &SocketAddr, b: &SocketAddr| match (a.ip(), b.ip()) {
        (IpAddr::V4(a), IpAddr::V4(b)) => a.octets()[..3] == b.octets()[..3],
        (IpAddr::V6(a), IpAddr::V6(b)) => a.segments()[..4] == b.segments()[..4],
        _ => false,
    };
    one.iter().any(|a| other.iter().any(|b| is_near(a, b)))
}

#[cfg(test)]
#[path = "network_test.rs"]
mod tests;
