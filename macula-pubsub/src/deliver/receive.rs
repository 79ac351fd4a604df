//! Entry point for incoming messages: validates, deduplicates, matches and queues them.
//!
//! ```text
//!   lane frame ─▶ topic alias ─┐
//!                              ├─▶ retransmission check ─▶ window ─▶ audience ─▶ subscriber queues
//!   tree message ──────────────┘
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::limits::SERIES_BYTES_MAX;
use macula_proto::{Contact, Frame, FrameKind, NodeId, wire};
use macula_transport::{LaneMemory, Transport};
use tokio::time::Instant;

use super::acks::read;
use crate::STORED_PAYLOAD_BYTES_MAX;
use crate::compression::Decompressor;
use crate::deliver::alias::{CachedHeader, TopicAliases};
use crate::deliver::audience::Delivery;
use crate::deliver::receipt::Outcome;
use crate::deliver::run::Run;
use crate::metrics::RefuseReason;
use crate::pubsub::{Inner, PubSub};

/// The state that the frames of one incoming lane share.
#[derive(Default)]
struct LaneState {
    aliases: TopicAliases,
    decompressor: Decompressor,
}

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Like [`on_lane_frame_with`](Self::on_lane_frame_with), for peers that were not offered topic aliases.
    pub async fn on_lane_frame(&self, from: NodeId, frame: Frame) {
        self.on_lane_frame_with(from, frame, &mut LaneMemory::default()).await;
    }

    /// Handles a pub/sub frame that `from` sent on a lane, and queues its messages for local subscribers.
    /// `memory` holds the lane's topic aliases.
    ///
    /// Await this before reading the lane's next frame. It waits up to 5 ms for full subscriptions that have kept up
    /// so far, and up to [`wait_max`](crate::PubSubConfig::wait_max) for one that uses
    /// [`LagPolicy::Wait`](crate::LagPolicy::Wait), if the publisher allows that. Invalid frames are counted and dropped.
    pub async fn on_lane_frame_with(&self, from: NodeId, frame: Frame, memory: &mut LaneMemory) {
        let inner = &self.inner;
        let taken = match frame.kind() {
            FrameKind::PUBLISH | FrameKind::PUBLISH_SERIES => {
                inner.on_messages(from, frame, &mut memory.of::<LaneState>().aliases).await
            }
            FrameKind::PUBLISH_DEFLATED => {
                Box::pin(inner.on_deflated(from, frame, memory.of::<LaneState>())).await
            }
            FrameKind::PUBLISHED => inner.on_acks(from, &frame),
            FrameKind::TREE_MESSAGE | FrameKind::TREE_HAVE | FrameKind::TREE_WANT | FrameKind::TREE_LINK => {
                inner.trees.on_tree_frame(from, frame)
            }
            _ => Err(RefuseReason::UnknownKind),
        };
        if let Err(reason) = taken {
            inner.core.metrics.refuse(reason);
        }
        if !inner.inbox.is_told_of_pauses.load(Relaxed) {
            inner.inbox.wake_subscribers();
        }
    }

    /// Wakes the subscribers that recent frames were delivered to.
    ///
    /// This is optional, and saves a wake-up for each frame of a burst. After the first call, subscribers are woken only
    /// here, so call it from [`Inbound::on_lane_pause`](macula_transport::Inbound::on_lane_pause) or not at all.
    pub fn on_lane_pause(&self) {
        if !self.inner.inbox.is_told_of_pauses.load(Relaxed) {
            self.inner.inbox.is_told_of_pauses.store(true, Relaxed);
        }
        self.inner.inbox.wake_subscribers();
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    async fn on_deflated(
        self: &Arc<Self>,
        from: NodeId,
        frame: Frame,
        lane: &mut LaneState,
    ) -> Result<(), RefuseReason> {
        if frame.payload().is_empty() {
            lane.decompressor.reset();
            return Ok(());
        }
        let is_message =
            |frame: &Frame| matches!(frame.kind(), FrameKind::PUBLISH | FrameKind::PUBLISH_SERIES);
        let frame = lane.decompressor.decompress(&frame).filter(is_message).ok_or(RefuseReason::Malformed)?;
        self.on_messages(from, frame, &mut lane.aliases).await
    }

    async fn on_messages(
        self: &Arc<Self>,
        from: NodeId,
        frame: Frame,
        aliases: &mut TopicAliases,
    ) -> Result<(), RefuseReason> {
        let mut header: wire::Publish = frame.header().map_err(|_| RefuseReason::Malformed)?;
        let entries = std::mem::take(&mut header.attached_entries);
        let value = std::mem::take(&mut header.attached_value);
        let large_value = std::mem::take(&mut header.attached_large_value);
        let is_carrier = header.is_carrier;
        let sequence = header.sequence;
        let is_series = frame.kind() == FrameKind::PUBLISH_SERIES;
        let mut other = None;
        let cached = aliases.resolve(from, header, frame.header_slice().len(), &mut other)?;
        let payload = frame.into_payload();
        if is_series && (!cached.incoming.is_plain() || payload.len() > SERIES_BYTES_MAX) {
            return Err(RefuseReason::Malformed);
        }
        let may_be_blob = payload.len() > STORED_PAYLOAD_BYTES_MAX;
        if !is_series && (!entries.is_empty() || !value.is_empty() || may_be_blob) {
            cached.incoming.content.payload.bytes = payload.clone();
            self.inbox.store_attachments(&cached.incoming, &entries, value, large_value);
            cached.incoming.content.payload.bytes = Bytes::new();
        }
        if is_carrier {
            return Ok(());
        }
        if let Err(reason) =
            cached.permit.check(&*self.core.gate, || self.core.check_incoming(&cached.incoming.content))
        {
            self.inbox.answer(&cached.incoming, Outcome::Refused);
            return Err(reason);
        }
        let (mut run, sizes, is_whole) = Run::read(sequence, payload, is_series);
        self.core.metrics.received.inc_by(run.messages as u64);
        self.core.metrics.message_bytes.add(&sizes);
        cached.audience.renew(&self.core.local, &cached.incoming.content);
        let full = cached.audience.needing_pause(&run);
        if !full.is_empty() {
            Box::pin(self.inbox.pause_for(full)).await;
            cached.audience.renew(&self.core.local, &cached.incoming.content);
        }
        while run.messages > 0 && !self.inbox.deliver_run(cached, &run) {
            let delivery = self.deliver_next(cached, &mut run);
            if !delivery.is_settled() {
                let wait = cached.incoming.wait.min(self.core.config.wait_max);
                self.inbox.wake_subscribers();
                self.settle_delivery(delivery, Instant::now() + wait).await;
                cached.audience.renew(&self.core.local, &cached.incoming.content);
            }
        }
        if is_whole { Ok(()) } else { Err(RefuseReason::Malformed) }
    }

    /// Queues the next message of `run` without waiting.
    fn deliver_next(self: &Arc<Self>, cached: &mut CachedHeader, run: &mut Run) -> Delivery {
        let content = &mut cached.incoming.content;
        content.sequence = run.sequence;
        content.payload.bytes = run.next_payload();
        self.report_live_copy(content, self.core.me);
        let delivery = if self.inbox.is_retransmission(&cached.incoming) {
            self.core.metrics.duplicates.inc();
            Delivery::default()
        } else if self.trees.stage(&cached.incoming) {
            Delivery::default()
        } else {
            self.inbox.deliver(cached, Some(self.inbox.to_wake()))
        };
        // The header may stay cached, so release the payload.
        cached.incoming.content.payload.bytes = Bytes::new();
        delivery
    }

    /// Handles a peer's acknowledgements of messages published by this node.
    pub(super) fn on_acks(&self, from: NodeId, frame: &Frame) -> Result<(), RefuseReason> {
        let acks: wire::PublishAcks = frame.header().map_err(|_| RefuseReason::Malformed)?;
        if acks.epoch == self.core.epoch {
            if let Some(outbox) = self.core.outbox.get().filter(|_| !frame.payload().is_empty()) {
                outbox.on_receipts(from, frame.payload().clone());
            }
            let link = self.core.routes.link(&Contact { id: from, addrs: Vec::new() });
            read(&acks).for_each(|(number, outcome)| link.acknowledge(number, outcome));
        }
        Ok(())
    }
}
