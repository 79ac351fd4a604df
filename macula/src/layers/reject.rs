//! The inbound handler of a transport that runs without a node.

use macula_proto::{Frame, NodeId};
use macula_transport::{Inbound, LaneId, PeerEvent, ResetCode, StreamRx as _, StreamTx as _, Transport};

/// Inbound handler that ignores all messages and resets all streams.
pub(crate) struct RejectAll;

impl<T: Transport> Inbound<T> for RejectAll {
    fn on_peer(&self, _event: PeerEvent) {}

    fn on_datagram(&self, _from: NodeId, _frame: Frame) {}

    async fn on_lane(&self, _from: NodeId, _lane: LaneId, _frame: Frame) {}

    async fn on_stream(&self, _from: NodeId, _first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        tx.reset(ResetCode::UNKNOWN);
        rx.stop(ResetCode::UNKNOWN);
    }
}
