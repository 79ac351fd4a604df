//! The interface by which a message also serves as its entry in the publisher's outbox.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Name, NodeId, PublicationTime, Realm};

use crate::Payload;

/// A store of messages whose entries are *attached* to the messages' frames, so that each crosses the network once.
///
/// Attachments and receipts are opaque to pub/sub, and may be lost. No method may block.
pub trait Outbox: Send + Sync + 'static {
    /// Returns the attachments of the entry at [`index`](crate::SendContext::outbox_index), whose message is about to be sent to
    /// `peers`. Both lists are sorted. `time` is the time of publication that its frame states.
    fn attach(&self, index: u64, peers: &[NodeId], time: Option<PublicationTime>) -> Vec<(NodeId, Bytes)>;

    /// Returns the nodes beyond a site's uplink that should get the entry at `index` in a message's frame, even if they have no
    /// live subscriber.
    fn uplink_recipients(&self, _index: u64) -> Vec<NodeId> {
        Vec::new()
    }

    /// Stores a peer's message. Its acknowledgement waits briefly until `receipts` is dropped, in order to include them.
    fn store(&self, message: AttachedMessage<'_>, receipts: ReceiptSender);

    /// Handles the concatenated receipts of a peer.
    fn on_receipts(&self, from: NodeId, receipts: Bytes);

    /// Sets a callback for the retained messages that peers forward in other ways than as attachments.
    fn observe_retained(&self, _observer: RetainedObserver) {}
}

/// Takes the realm, topic and payload of a retained message, so that a large payload need not be transferred again for its value.
pub type RetainedObserver = Box<dyn Fn(&Realm, &Name, &Bytes) + Send + Sync>;

/// Sends a receipt to the publisher of an [`AttachedMessage`].
pub type ReceiptSender = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// A received message with an attachment for the [`Outbox`]. Its publisher's rights have not been checked.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AttachedMessage<'a> {
    /// The authenticated publisher.
    pub publisher: NodeId,
    /// The result of [`Outbox::attach`] on that node.
    pub attachment: &'a Bytes,
    /// The topic on which it is published.
    pub topic: &'a Name,
    /// The content, with its type and headers.
    pub payload: &'a Payload,
    /// Whether it is also the topic's retained value.
    pub is_retained: bool,
    /// See [`Envelope::outbox_position`](crate::Envelope::outbox_position).
    pub outbox_position: &'a [u8],
    /// The time of publication that the frame states.
    pub time: Option<PublicationTime>,
    /// Whether the frame asks for an acknowledgement, with which a prompt receipt travels at no cost.
    pub is_answered: bool,
}

impl<'a> AttachedMessage<'a> {
    /// Describes a message that is not retained, and has neither a position nor a time.
    pub const fn new(
        publisher: NodeId,
        attachment: &'a Bytes,
        topic: &'a Name,
        payload: &'a Payload,
    ) -> Self {
        Self {
            publisher,
            attachment,
            topic,
            payload,
            is_retained: false,
            outbox_position: &[],
            time: None,
            is_answered: false,
        }
    }
}
