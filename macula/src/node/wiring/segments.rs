//! Applies the [segments](TrustStore::segment_of) of a fleet to the member list, the transport and durable subscriptions.

use std::sync::Arc;

use macula_membership::{Member, Segment};
use macula_proto::{NetworkInfo, NodeId, Reachability};
use macula_stream::Visibility;
use macula_transport::{QuicTransport, Transport as _};
use macula_trust::gossip::TrustStore;

use crate::layers::AnyMembership;

#[derive(Debug)]
pub(crate) struct SegmentVisibility(pub(crate) TrustStore);

impl Visibility for SegmentVisibility {
    fn is_hidden_from(&self, owner: &NodeId, peer: &NodeId) -> bool {
        self.0.is_hidden_from(owner, peer)
    }

    fn generation(&self) -> u64 {
        self.0.segment_generation()
    }
}

pub(crate) fn limit_member_lists(membership: &AnyMembership, store: TrustStore) {
    if let Some(swim) = membership.as_swim() {
        swim.set_segments(Arc::new(move |id: &NodeId| store.segment_of(id).as_deref().map(Segment::named)));
    }
}

/// Records whether a member is reachable. This node counts only if it is public, since it is `Local` after each start.
pub(crate) fn learn_member(store: &TrustStore, member: &Member, local: NodeId) {
    let is_reachable = match member.network().map(|info| info.reachability) {
        Some(Reachability::Private) => false,
        Some(Reachability::Public) => true,
        _ => member.id() != local,
    };
    store.set_reachable(member.id(), is_reachable && member.state.is_present());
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

/// Returns the value of this node's [`SEGMENT_TAG`](macula_membership::SEGMENT_TAG).
pub(crate) fn tag(store: &TrustStore) -> Option<String> {
    store.expected_segment().map(|name| Segment::named(&name).to_string())
}
