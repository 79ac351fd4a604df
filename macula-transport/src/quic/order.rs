//! Preserves the order of a lane's frames when one connection replaces another, for example after a change of
//! trust.
//!
//! ```text
//!   older connection   LANE_OPEN  a  b ………… c  end
//!   newer connection          LANE_OPEN  LANE_FOLLOWS  d  e
//!   handler                   a  b  c  d  e
//! ```
//!
//! The two connections deliver their frames independently. If the lane is also open on an older connection,
//! the sender therefore writes LANE_FOLLOWS, and the receiver reads the older lane to its end first. If the
//! older connection was lost, LANE_FOLLOWS is not sent, and the receiver only delivers the frames that it has
//! already received on that connection.

use std::sync::{Arc, Weak};

use tokio::sync::watch;

use super::drain::silence;
use super::link::Link;
use crate::{CloseReason, LaneId};

/// The earlier connections to the same peer.
#[derive(Debug, Default)]
pub(crate) struct OlderLinks(Vec<Weak<Link>>);

/// A bit set of the peer's lanes that have been read to their end.
#[derive(Debug, Default)]
pub(crate) struct LanesRead(watch::Sender<u8>);

impl OlderLinks {
    pub(crate) fn new(links: &[Arc<Link>]) -> Self {
        Self(links.iter().map(Arc::downgrade).collect())
    }

    /// Returns whether frames on `lane` of an older connection may still be in flight. Lost connections do
    /// not count.
    pub(crate) fn have(&self, lane: LaneId) -> bool {
        let is_lost = |older: &Link| older.is_closed() && !older.draining.is_cancelled();
        self.0.iter().filter_map(Weak::upgrade).any(|older| older.has_lane(lane) && !is_lost(&older))
    }

    /// Waits until all older connections that are closed have delivered their frames on `lane`. If `follows`
    /// is set, also waits for older connections that are still open, and closes those that stop responding.
    pub(crate) async fn are_read(&self, lane: LaneId, follows: bool) {
        for older in self.0.iter().filter_map(Weak::upgrade) {
            if !follows && !older.is_closed() {
                continue;
            }
            tokio::select! {
                () = older.lanes_read.wait_for(lane) => {}
                () = silence(&older) => {
                    tracing::debug!(peer = %older.id.short(), "previous connection is unresponsive; closing it");
                    // If it recovered, its frames would arrive after newer ones.
                    older.close(CloseReason::Lost);
                    older.lanes_read.wait_for(lane).await;
                }
            }
        }
    }
}

impl LanesRead {
    pub(crate) fn add(&self, lane: LaneId) {
        self.0.send_modify(|read| *read |= 1 << lane.0);
    }

    /// Marks all lanes as read, after the connection has closed and its frames have been delivered.
    pub(crate) fn add_all(&self) {
        self.0.send_replace(u8::MAX);
    }

    async fn wait_for(&self, lane: LaneId) {
        let is_read = |read: &u8| read & (1 << lane.0) != 0;
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(is_read).await;
    }
}

#[cfg(test)]
#[path = "order_test.rs"]
mod tests;
