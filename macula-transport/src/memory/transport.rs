//! The [`Transport`] of the in-memory network.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{Contact, Frame, NodeId};
use tokio_util::sync::CancellationToken;

use super::connection::{Arrival, ConnectionEnd};
use super::dial::connect;
use super::endpoint::Endpoint;
use super::pipe::{PipeTx, pipe};
use super::serve::serve;
use super::stream::{self, MemoryRx, MemoryTx};
use crate::{
    AddressBook, CloseReason, Dropped, HangUp, Inbound, LaneId, LaneQueue, LaneSender, PeerInfo, Target,
    Transport, TransportError, TransportMetrics, lane_queue,
};

/// A node's transport on a [`MemoryNetwork`](super::MemoryNetwork).
#[derive(Clone)]
pub struct MemoryTransport {
    endpoint: Arc<Endpoint>,
}

impl MemoryTransport {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { endpoint }
    }

    /// Returns the address book that is used when connecting by id.
    pub fn book(&self) -> &Arc<AddressBook> {
        &self.endpoint.config.book
    }

    /// Returns the transport's metrics.
    pub fn metrics(&self) -> &TransportMetrics {
        &self.endpoint.config.metrics
    }

    async fn connection(&self, target: Target) -> Result<ConnectionEnd, TransportError> {
        connect(&self.endpoint, target).await
    }

    fn live(&self, to: NodeId) -> Result<ConnectionEnd, TransportError> {
        self.endpoint.pool.lock().get(to).cloned().ok_or(TransportError::NotConnected(to))
    }
}

impl Transport for MemoryTransport {
    type Tx = MemoryTx;
    type Rx = MemoryRx;

    fn local(&self) -> Contact {
        self.endpoint.contact.clone()
    }

    async fn serve<H: Inbound<Self>>(&self, handler: H, stop: CancellationToken) {
        serve(self.endpoint.clone(), handler, stop).await;
    }

    async fn connect(&self, target: Target) -> Result<PeerInfo, TransportError> {
        self.connection(target).await.map(|end| end.info())
    }

    fn datagram(&self, to: NodeId, frame: Frame) -> Result<(), TransportError> {
        let end = self.live(to)?;
        let bytes = frame.wire_len();
        let bytes_max = self.endpoint.config.datagram_bytes_max;
        if bytes > bytes_max {
            return Err(TransportError::TooLarge { bytes, bytes_max });
        }
        end.count_sent(&frame);
        for at in end.datagram_departure(bytes).into_iter().flatten() {
            if end.theirs().datagrams.put(at, frame.clone()) {
                end.count_dropped(Dropped::DatagramBuffer);
            }
        }
        Ok(())
    }

    async fn lane(&self, to: NodeId, lane: LaneId) -> Result<LaneSender, TransportError> {
        if usize::from(lane.0) >= LaneId::COUNT {
            return Err(TransportError::NoSuchLane(lane));
        }
        let end = self.connection(Target::Id(to)).await?;
        open_lane(&end, lane)
    }

    async fn stream(&self, to: NodeId, first: Frame) -> Result<(MemoryTx, MemoryRx), TransportError> {
        let end = self.connection(Target::Id(to)).await?;
        stream::open(&end, first).await
    }

    fn peers(&self) -> Vec<PeerInfo> {
        self.endpoint.ends().iter().map(ConnectionEnd::info).collect()
    }

    fn silent_for(&self, id: &NodeId) -> Option<Duration> {
        self.live(*id).ok()?.silent_for()
    }

    fn is_in_process(&self) -> bool {
        true
    }
}

impl HangUp for MemoryTransport {
    fn hang_up(&self, id: &NodeId) {
        let ends = self.endpoint.ends();
        ends.iter().filter(|end| end.peer() == *id).for_each(|end| end.close(CloseReason::GivenUp));
    }
}

impl fmt::Debug for MemoryTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryTransport").field("contact", &self.endpoint.contact).finish_non_exhaustive()
    }
}

/// Returns the sender of a lane, opening the lane on first use.
fn open_lane(end: &ConnectionEnd, lane: LaneId) -> Result<LaneSender, TransportError> {
    let mut lanes = end.mine().lanes.lock();
    if let Some((sender, _)) = lanes.get(&lane) {
        return Ok(sender.clone());
    }
    if !end.is_usable() {
        return Err(TransportError::NotConnected(end.peer()));
    }
    let (sender, queue) = lane_queue(end.mine().lane_queue_bytes);
    let (tx, rx) = pipe(end, end.mine().window_bytes);
    lanes.insert(lane, (sender.clone(), tx.probe()));
    drop(lanes);
    end.hand_over(Arrival::Lane(lane, rx, end.connection().lane_work()));
    tokio::spawn(boxed(write_lane(end.clone(), queue, tx)));
    Ok(sender)
}

/// Moves frames from the queue into the pipe until the connection ends or drains.
async fn write_lane(end: ConnectionEnd, mut queue: LaneQueue, mut pipe: PipeTx) {
    let mut batch = Vec::new();
    let mut last = false;
    while !last {
        tokio::select! {
            biased;
            () = end.closed() => return,
            () = end.draining() => {
                queue.close();
                queue.take(&mut batch);
                last = true;
            }
            _ = queue.next_batch(&mut batch) => {}
        }
        for frame in batch.drain(..) {
            if pipe.send(frame).await.is_err() {
                return;
            }
        }
    }
    // This only fails if the connection is closed.
    let _ = pipe.finish();
}
