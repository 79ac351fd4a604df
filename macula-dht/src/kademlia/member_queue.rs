//! Carries member reports from the handle to the driver.
//!
//! A joining node learns of thousands of members at once, which would overflow the command queue, and a lost
//! report would leave a role wrong indefinitely. Only the latest report per member is retained, so the member
//! list bounds this queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_proto::{Contact, NetworkInfo, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug)]
pub(super) enum MemberReport {
    Live(Arc<Contact>, Option<NetworkInfo>),
    Gone,
}

#[derive(Debug, Default)]
pub(super) struct MemberQueue {
    reports: Mutex<BTreeMap<NodeId, MemberReport>>,
    reported: Notify,
    /// The driver's latest [`Node::server_count`](super::Node::server_count).
    pub(super) server_count: Mutex<Option<usize>>,
}

impl MemberQueue {
    pub(super) fn push(&self, id: NodeId, report: MemberReport) {
        self.reports.lock().insert(id, report);
        self.reported.notify_one();
    }

    /// Waits for reports and takes all of them. Cancel safe.
    pub(super) async fn take(&self) -> BTreeMap<NodeId, MemberReport> {
        self.reported.notified().await;
        std::mem::take(&mut *self.reports.lock())
    }
}
