//! Watches, by which a node learns of sealed values that it has not asked for by name.
//!
//! ```text
//!   Watch ──▶ Watched    the selected registers that the watcher does not follow yet, and the replica's time
//!         ◀── Keep       the first value of each further one
//! ```
//!
//! A watch only discovers registers. The watcher then follows them like any other object (`follow.rs`).

mod driver;

use std::time::Duration;

use macula_proto::patterns::matches;
use macula_proto::{NodeId, Timestamp};

use crate::backoff;
use crate::content::Kind;
use crate::follow::{PRIVATE_DOUBLINGS_MAX, REFRESH_INTERVAL};
use crate::mesh_time::ClockReading;
use crate::object::ObjectId;
use crate::selection::Selection;

/// Time after which an unanswered request is repeated. After a broken connection, it is repeated at once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// This node's watch of one realm.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) selection: Selection,
    requests: Vec<WatchRequest>,
    last_number: u64,
    /// Whether the registers that were offered in the latest replies have arrived.
    has_values: bool,
    /// The time of the first watched replica, until the driver takes it.
    pub(crate) reading: Option<ClockReading>,
}

#[derive(Debug)]
struct WatchRequest {
    replica: NodeId,
    /// The number and time of the latest request, or `None` if one is due.
    sent: Option<(u64, Timestamp)>,
    is_pending: bool,
    /// Number of replies since the replica may last have dropped the watch.
    answers: u32,
    /// Whether the replica runs a release without watches.
    is_unsupported: bool,
}

impl WatchRequest {
    const fn new(replica: NodeId) -> Self {
        Self { replica, sent: None, is_pending: false, answers: 0, is_unsupported: false }
    }

    fn is_due(&self, now: Timestamp) -> bool {
        match self.sent {
            None => true,
            Some((_, at)) if self.is_pending => now.since(at) >= ANSWER_TIMEOUT,
            Some((_, at)) => {
                backoff::is_due(now, at, REFRESH_INTERVAL, self.answers.min(PRIVATE_DOUBLINGS_MAX))
            }
        }
    }
}

impl Watch {
    /// Returns whether this node keeps a copy of a register regardless of its use.
    pub(crate) fn holds(&self, id: &ObjectId) -> bool {
        let Selection::Matching(patterns) = &self.selection else { return false };
        id.kind == Kind::Sealed && patterns.iter().any(|pattern| matches(pattern, id.name.as_str()))
    }

    /// Returns whether any replica is watched.
    pub(crate) const fn is_active(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether a replica runs a release without watches.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.requests.iter().any(|request| request.is_unsupported)
    }

    /// Repeats the request to a replica that may have dropped it.
    pub(crate) fn lost(&mut self, node: &NodeId) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.replica == *node) {
            *request = WatchRequest::new(*node);
            self.has_values = false;
        }
    }

    /// Repeats all requests, and disregards the replies to earlier ones.
    pub(crate) fn repeat(&mut self) {
        self.requests.iter_mut().for_each(|request| request.sent = None);
    }

    /// Records that a replica has taken the request for a search.
    pub(crate) fn on_unsupported(&mut self, from: &NodeId) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.replica == *from) {
            request.is_pending = false;
            request.answers = PRIVATE_DOUBLINGS_MAX;
            request.is_unsupported = true;
        }
    }
}
