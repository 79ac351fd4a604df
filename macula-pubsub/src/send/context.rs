//! Per-message settings that the layers above pass down with a message.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Name, NodeId, PublicationTime};

use crate::{Group, Turn};

/// Settings for one message; see [`PubSub::with_context`](crate::PubSub::with_context).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SendContext {
    /// The message's position in its [`Sequence`](crate::Sequence).
    pub turn: Turn,
    /// The value of [`Envelope::outbox_position`](crate::Envelope::outbox_position) for an acknowledged
    /// message.
    pub outbox_position: Bytes,
    /// The index of the message in the [`Outbox`](crate::Outbox), or 0 if it has nothing to attach.
    pub outbox_index: u64,
    /// The value of [`Envelope::time`](crate::Envelope::time) for an acknowledged message.
    pub time: Option<PublicationTime>,
    /// If set, an acknowledged publish does not wait for unresponsive nodes. Their copies are retransmitted in
    /// the background, and the handler is told about those that are not acknowledged.
    ///
    /// On a node with a [scope](crate::Scope), no publish then waits for a slow uplink. An acknowledged one counts as
    /// [unresolved](crate::Acknowledged::unresolved) if it returns before the nodes outside the scope have answered.
    pub on_miss: Option<MissHandler>,
    /// Queue groups for which the caller stores the message if they end up
    /// [unserved](crate::Acknowledged::unserved). With [`on_miss`](Self::on_miss), their unresponsive members
    /// are skipped, and neither retried in the background nor reported.
    pub stored_groups: Vec<Group>,
    /// Queue groups to which the caller delivers an acknowledged message itself.
    pub skipped_groups: Vec<Group>,
    /// The [id](crate::Payload::or_id) of an acknowledged message's copies for queue groups, if the caller may deliver it
    /// to them again.
    pub id_for_groups: Option<String>,
    /// Whether an acknowledged message is sent only once all subscribers have been looked up; see
    /// [`publish_to_all`](crate::PubSub::publish_to_all).
    pub all_or_none: bool,
    /// Whether a retained value is synced to the disk within seconds, instead of before the call returns.
    pub defers_sync: bool,
}

/// Callback for acknowledged messages that may not have reached a subscribing node.
#[derive(Clone)]
pub struct MissHandler(Arc<Callbacks>);

struct Callbacks {
    on_miss: Box<MissCallback>,
    on_doubt: Box<dyn Fn(NodeId) + Send + Sync>,
}

type MissCallback = dyn Fn(&Name, Option<NodeId>) + Send + Sync;

impl SendContext {
    /// Creates a context with only a turn.
    pub fn new(turn: Turn) -> Self {
        Self { turn, ..Self::default() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        !self.turn.is_in_sequence()
            && self.outbox_position.is_empty()
            && self.outbox_index == 0
            && self.time.is_none()
            && self.on_miss.is_none()
            && self.skipped_groups.is_empty()
            && self.id_for_groups.is_none()
            && !self.all_or_none
            && !self.defers_sync
    }
}

impl MissHandler {
    /// Creates a handler. `callback` gets the topic and the node, or `None` if the subscribers are unknown. It
    /// must not block.
    pub fn new(callback: impl Fn(&Name, Option<NodeId>) + Send + Sync + 'static) -> Self {
        Self::with_doubts(callback, |_| {})
    }

    /// Like [`new`](Self::new), and calls `on_doubt` for a node that the publish stops waiting for. `on_miss` follows at
    /// the publish's timeout, unless the node has answered by then.
    pub fn with_doubts(
        on_miss: impl Fn(&Name, Option<NodeId>) + Send + Sync + 'static,
        on_doubt: impl Fn(NodeId) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Callbacks { on_miss: Box::new(on_miss), on_doubt: Box::new(on_doubt) }))
    }

    pub(crate) fn doubt(&self, node: NodeId) {
        (self.0.on_doubt)(node);
    }

    /// Invokes the callback.
    pub fn report(&self, topic: &Name, node: Option<NodeId>) {
        (self.0.on_miss)(topic, node);
    }
}

// The handler has no state of its own. Without these, types that contain one would lose the traits.
impl UnwindSafe for MissHandler {}
impl RefUnwindSafe for MissHandler {}

impl fmt::Debug for MissHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MissHandler")
    }
}
