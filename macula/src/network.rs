//! The position of members in the network, and the paths between them.
//!
//! Nodes find these out by themselves. [`Operator::network`], [`Operator::member_networks`] and
//! [`Operator::path_to`] report the result. `docs/reference/networks.md` explains relays, hole punching and tunnels.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

pub use macula_discovery::{Anchor, CutOff};
use macula_membership::{Member, Membership as _};
use macula_proto::NodeId;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
pub use macula_proto::{IdPrefix, NetworkInfo, Reachability};
pub use macula_transport::{IndirectReason, NetworkStatus, PathKind, PeerPath, is_global, source_for};
use macula_transport::{QuicTransport, Transport as _};
use tokio::sync::watch;

use crate::Operator;
use crate::node::wiring::tags::version_of;

/// Time without an acknowledgement after which a peer is shown as silent. A change of path takes less.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// The [`NetworkInfo`] that a member publishes, with its relays resolved to node ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberNetwork {
    /// Whether the member accepts unsolicited packets.
    pub reachability: Reachability,
    /// Whether the member offers to relay for others.
    pub is_relay: bool,
    /// Whether the member pays for its traffic.
    pub is_metered: bool,
    /// The external address of the member's NAT. Members with the same site share an uplink.
    pub site: Option<IpAddr>,
    /// The live members through which it can be reached.
    pub relays: Vec<NodeId>,
}

/// Reachability and paths.
impl Operator<'_> {
    /// Returns this node's position in the network. A node with a custom transport is always
    /// [`Reachability::Local`].
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::network::Reachability;
    ///
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// assert_eq!(node.operator().network().info.reachability, Reachability::Local);
    /// # Ok(())
    /// # }
    /// ```
    pub fn network(self) -> NetworkStatus {
        self.node.inner.core.transport.as_quic().map(QuicTransport::network).unwrap_or_default()
    }

    /// Subscribes to the source addresses of this machine's default routes, so that other connections can follow a
    /// change as the mesh does. The receiver is also notified when another of this node's addresses changes.
    ///
    /// The channel closes when the node stops. With a custom transport, it is closed from the start.
    pub fn watch_routes(self) -> watch::Receiver<Vec<IpAddr>> {
        let Some(transport) = self.node.inner.core.transport.as_quic() else {
            return watch::channel(Vec::new()).1;
        };
        // The transport's channel stays open for as long as a handle to the node exists.
        let mut routes = transport.watch_routes();
        let (sender, receiver) = watch::channel(routes.borrow_and_update().clone());
        let forwarding = async move {
            loop {
                tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    Ok(()) = routes.changed() => {
                        sender.send_replace(routes.borrow_and_update().clone());
                    }
                }
            }
        };
        self.node.inner.runtime.spawn(boxed(self.node.closed().run_until_cancelled_owned(forwarding)));
        receiver
    }

    /// Returns the current outage if this node reaches none of the members that connect its site to the rest of the
    /// mesh. The site keeps working locally, but operations that involve other sites fail or find nothing.
    ///
    /// A mesh on one LAN has no such members, and neither has one whose server has left or was revoked.
    ///
    /// ```
    /// # async fn example(node: macula::Node) {
    /// if let Err(error) = node.call("cloud.forecast", "today").await {
    ///     match node.operator().cut_off() {
    ///         Some(outage) => println!("{error}: {outage}"),
    ///         None => println!("{error}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn cut_off(self) -> Option<CutOff> {
        self.node.inner.discovery.cut_off()
    }

    /// Returns the path to a peer, or `None` if it is not connected or the node has a custom transport.
    pub fn path_to(self, id: &NodeId) -> Option<PeerPath> {
        self.node.inner.core.transport.as_quic()?.path_to(id)
    }

    /// Returns whether a peer has stopped answering, although it may still be connected and listed as alive.
    ///
    /// This is the case if it has acknowledged nothing for 3 s, or if it is a member and this node has lost
    /// contact with all members.
    pub fn is_silent(self, id: &NodeId) -> bool {
        let core = &self.node.inner.core;
        let has_lost_contact =
            core.membership.as_swim().is_some_and(|swim| swim.silence().is_some() && swim.is_member(id));
        let is_overdue = core.transport.silent_for(id).is_some_and(|waited| waited >= SILENT_AFTER);
        *id != self.node.node_id() && (has_lost_contact || is_overdue)
    }

    /// Returns the position of each live member, including this node. Members whose release cannot use relays
    /// publish none, and are left out.
    pub fn member_networks(self) -> BTreeMap<NodeId, MemberNetwork> {
        let members = self.node.inner.core.membership.members();
        networks_of(&members, &members)
    }

    /// Returns the live members whose release has neither relays nor an outbox.
    pub fn older_members(self) -> BTreeSet<NodeId> {
        let members = self.node.inner.core.membership.members();
        let older: BTreeSet<_> =
            members.iter().filter(|it| it.network().is_none()).map(Member::id).collect_tree();
        // On a custom transport, which older releases do not support, no member has a network.
        if older.contains(&self.node.node_id()) { BTreeSet::new() } else { older }
    }

    /// Returns the last known position of each dead member, until this node forgets the member.
    pub fn dead_member_networks(self) -> BTreeMap<NodeId, MemberNetwork> {
        let membership = &self.node.inner.core.membership;
        networks_of(&membership.gone_members(), &membership.members())
    }

    /// Returns the software identifiers of members and peers, such as `macula/0.2.0`. That of a member with
    /// an older release is known only while it is connected.
    pub fn member_versions(self) -> BTreeMap<NodeId, String> {
        let members = self.node.inner.core.membership.members();
        let published =
            |member: &Member| Some((member.id(), format!("macula/{}", version_of(&member.tags)?)));
        let connected = self.peers().into_iter().map(|peer| (peer.id, peer.agent));
        members.iter().filter_map(published).chain(connected).collect_tree()
    }
}

/// Returns the positions that `members` publish, leaving out relays that are not among `live`.
fn networks_of(members: &[Member], live: &[Member]) -> BTreeMap<NodeId, MemberNetwork> {
    let by_prefix: HashMap<IdPrefix, NodeId> =
        live.iter().map(|member| (member.id().into(), member.id())).collect();
    let resolve = |member: &Member| {
        let info = member.network()?;
        let relays = info.relays.iter().filter_map(|prefix| by_prefix.get(prefix).copied()).collect();
        let NetworkInfo { reachability, is_relay, is_metered, site, .. } = info;
        Some((member.id(), MemberNetwork { reachability, is_relay, is_metered, site, relays }))
    };
    members.iter().filter_map(resolve).collect_tree()
}
