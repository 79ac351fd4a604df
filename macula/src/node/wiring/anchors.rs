//! Derives from the member list which members a node remembers as its way back into the mesh.

use std::time::Duration;

use macula_discovery::{Anchor, AnchorStatus, HOSTS_MAX, Seed};
use macula_membership::names::claimed_name;
use macula_membership::{Member, Membership as _};
use macula_proto::{NetworkInfo, NodeId, Reachability};
use macula_transport::{PathKind, Transport as _};
use macula_trust::NodeStatus;

use crate::node::core::Core;

/// The reserved tag that carries a member's advertised host names, as `name:port` separated by commas.
pub(crate) const HOSTS_TAG: &str = "@host";

/// Time without an acknowledgement after which a hub counts as unreachable.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// Returns the live members that are hubs or have host names. This node's relays come first.
pub(crate) fn live(core: &Core) -> Vec<Anchor> {
    let Some(quic) = core.transport.as_quic() else { return Vec::new() };
    let own = own_network(core);
    let local = core.transport.local().id;
    let members = core.membership.members();
    let anchor = |member: &Member| {
        let info = member.network().filter(|info| member.id() != local && !info.is_private())?;
        let mut anchor = Anchor::new((*member.contact).clone());
        anchor.hosts = hosts_of(member);
        anchor.is_hub = is_hub(&own, member.id(), &info);
        if !anchor.is_hub && anchor.hosts.is_empty() {
            return None;
        }
        anchor.name =
            core.naming.label_with(&member.id(), claimed_name(&member.tags)).as_deref().map(str::to_owned);
        anchor.is_tunnelled = quic.path_to(&member.id()).is_some_and(|path| path.kind == PathKind::Tunnelled);
        Some(anchor)
    };
    let mut anchors: Vec<Anchor> = members.iter().filter_map(anchor).collect();
    macula_proto::sort::by_key(&mut anchors, |anchor| !own.relays.contains(&anchor.contact.id.into()));
    anchors
}

pub(crate) fn status(core: &Core, id: NodeId) -> AnchorStatus {
    let members = core.membership.members();
    let Ok(index) = members.binary_search_by_key(&id, Member::id) else {
        let is_gone_for_good = core.peer_view.trust_store.status(&id) == NodeStatus::Revoked
            || core.membership.as_swim().is_some_and(|swim| swim.has_left_for_good(&id));
        return if is_gone_for_good { AnchorStatus::Obsolete } else { AnchorStatus::Unreachable };
    };
    let own = own_network(core);
    if members[index].network().is_some_and(|info| info.is_private() || shares_site(&own, &info)) {
        return AnchorStatus::Obsolete;
    }
    // Only a private node stays connected to its hubs.
    let is_connected = core.transport.is_connected(&id) || !own.is_private();
    let is_silent = core.transport.silent_for(&id).is_some_and(|waited| waited >= SILENT_AFTER);
    if is_connected && !is_silent { AnchorStatus::Reachable } else { AnchorStatus::Unreachable }
}

/// Returns the absent holders of the authority's key, except those whose address a member has taken over.
pub(crate) fn missing_key_holders(core: &Core) -> Vec<NodeId> {
    let members = core.membership.members();
    let mut holders = core.peer_view.trust_store.key_holders();
    holders.retain(|id| {
        let is_vacant = |addr| !members.iter().any(|member| member.contact.addrs.contains(&addr));
        !core.membership.is_member(id)
            && status(core, *id) == AnchorStatus::Unreachable
            && core.book.addrs(id).first().copied().is_some_and(is_vacant)
    });
    holders
}

/// Returns whether this node is cut off without a hub. A public node is not, unless it is behind a NAT and has lost
/// all members outside its site as well.
pub(crate) fn needs_hub(core: &Core) -> bool {
    let own = own_network(core);
    let is_outside = |member: &Member| member.network().is_some_and(|info| !shares_site(&own, &info));
    own.reachability != Reachability::Public
        || (own.site.is_some() && !core.membership.members().iter().any(is_outside))
}

/// Returns the host names for a ticket: this node's own, followed by those of its relays.
pub(crate) fn ticket_hosts(core: &Core) -> Vec<String> {
    let relays = own_network(core).relays;
    let members = core.membership.members();
    let relays = members.iter().filter(|member| relays.contains(&member.id().into()));
    let local = core.membership.local();
    [&local].into_iter().chain(relays).flat_map(hosts_of).map(|host| host.to_string()).collect()
}

/// Returns the value of [`HOSTS_TAG`] for `hosts`.
pub(crate) fn hosts_tag(hosts: &[Seed]) -> Option<String> {
    (!hosts.is_empty()).then(|| hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
}

fn hosts_of(member: &Member) -> Vec<Seed> {
    let hosts = member.tags.get(HOSTS_TAG).into_iter().flat_map(|value| value.split(','));
    hosts.filter_map(|host| host.parse().ok()).take(HOSTS_MAX).collect()
}

fn own_network(core: &Core) -> NetworkInfo {
    core.transport.as_quic().map(|quic| quic.watch_network().borrow().clone()).unwrap_or_default()
}

/// Returns whether a member leads out of this node's site. In a VPN, that is a relay with a private address.
fn is_hub(own: &NetworkInfo, id: NodeId, info: &NetworkInfo) -> bool {
    let is_relay = own.is_private() && own.relays.contains(&id.into());
    (info.reachability == Reachability::Public || is_relay) && !shares_site(own, info)
}

fn shares_site(own: &NetworkInfo, other: &NetworkInfo) -> bool {
    own.site.is_some() && own.site == other.site
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hubs_are_public_members_and_relays_outside_the_site() {
        let id = NodeId::from_bytes([1; 32]);
        let is_hub = |own, other| is_hub(&NetworkInfo::from_tag(own), id, &NetworkInfo::from_tag(other));
        assert!(is_hub("private site=198.51.100.20", "public relay"));
        assert!(is_hub("private site=10.8.0.2 via=0101010101010101", "local relay"));
        assert!(!is_hub("private site=198.51.100.20", "public relay site=198.51.100.20"));
        assert!(!is_hub("local relay", "local relay"));
    }
}
