//! Applies the [segments](TrustStore::segment_of) of a fleet to the member list, the transport and durable subscriptions.

use std::sync::Arc;

use macula_membership::{Member, SEGMENT_TAG, Segment};
use macula_proto::erase::BoxFuture;
use macula_proto::{NetworkInfo, NodeId, Reachability};
use macula_stream::{Durable, Visibility};
use macula_transport::{AnyTransport, QuicTransport, Transport as _};
use macula_trust::gossip::{SegmentChange, TrustStore};
use macula_trust::policy::Policy;

use crate::layers::AnyMembership;
use crate::node::wiring::gossip::NodeGossip;

#[derive(Debug)]
pub(crate) struct SegmentVisibility(pub(crate) TrustStore);

impl Visibility for SegmentVisibility {
    fn is_hidden_from(&self, owner: &NodeId, peer: &NodeId) -> bool {
        self.0.is_hidden_from(owner, peer)
    }

    fn generation(&self) -> u64 {
        self.0.segment_generation()
    }

    fn is_site(&self, node: &NodeId) -> bool {
        self.0.certified_scope(node).is_some()
    }
}

pub(crate) fn limit_member_lists(membership: &AnyMembership, store: TrustStore) {
    if let Some(swim) = membership.as_swim() {
        swim.set_segments(Arc::new(move |id: &NodeId| store.segment_of(id).as_deref().map(Segment::named)));
    }
}

/// Records whether a member is exempt. This node counts only if it is public, since it is `Local` after each start.
pub(crate) fn learn_member(store: &TrustStore, member: &Member, local: NodeId) {
    let is_exempt = match member.network().map(|info| info.reachability) {
        Some(Reachability::Private) if member.tags.contains_key(SEGMENT_TAG) => false,
        Some(Reachability::Public) => true,
        _ => member.id() != local,
    };
    store.set_exempt(member.id(), is_exempt && member.state.is_present());
}

/// Tells the transport that a hidden peer is private for as long as it is connected, or it might become a relay.
pub(crate) fn review_peer(store: &TrustStore, membership: &AnyMembership, quic: &QuicTransport, id: NodeId) {
    if !store.is_hidden_from(&id, &quic.local().id) || membership.is_member(&id) {
        return;
    }
    if quic.is_connected(&id) {
        let mut info = NetworkInfo::default();
        info.reachability = Reachability::Private;
        quic.learn_member(id, Some(info));
    } else {
        quic.forget_member(id);
    }
}

/// Learns of the nodes that a policy from `sender` reveals, and returns whether the policy can take effect.
///
/// Otherwise this node would acknowledge the messages that the policy allows before it knows who subscribes to them.
pub(crate) fn prepare<'a>(
    gossip: &'a NodeGossip,
    durable: &'a Durable<AnyTransport>,
    sender: NodeId,
    policy: Option<&Policy>,
) -> BoxFuture<'a, bool> {
    let change = gossip.store().preview_policy(policy, &sender);
    Box::pin(async move {
        match change {
            SegmentChange::None => true,
            SegmentChange::Reveals => learn_from(gossip, durable, sender).await,
            _ => false,
        }
    })
}

/// Fetches the certificates and the subscriptions that `peer` shows to this node. Returns whether it has got them all.
pub(crate) async fn learn_from(gossip: &NodeGossip, durable: &Durable<AnyTransport>, peer: NodeId) -> bool {
    gossip.learn_from(peer).await && durable.learn_from(peer).await
}

/// Returns the value of this node's [`SEGMENT_TAG`].
pub(crate) fn tag(store: &TrustStore) -> Option<String> {
    store.expected_segment().map(|name| Segment::named(&name).to_string())
}
