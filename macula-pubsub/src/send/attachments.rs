//! Adds a message's outbox entries and retained value to the frames of the nodes that store them.

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, PublicationTime, wire};

use crate::message::Content;
use crate::retain::attached;
use crate::send::link::Link;
use crate::{LastValues, Outbox};

/// The attachments of one message. Their stores send those that no frame takes.
pub(super) struct Attachments<'a> {
    content: &'a Content,
    /// Sorted by node.
    entries: Vec<(NodeId, Bytes)>,
    value: Option<UnsentValue<'a>>,
}

struct UnsentValue<'a> {
    store: &'a dyn LastValues,
    peer: NodeId,
    bytes: Bytes,
    is_attached: bool,
}

impl<'a> Attachments<'a> {
    /// Collects the retained value of `content`, if `store` has yet to send it.
    pub(super) fn new(content: &'a Content, store: Option<&'a dyn LastValues>) -> Self {
        let value = store.filter(|_| content.retained_as > 0).and_then(|store| {
            let (peer, bytes) = store.unsent(&content.realm, &content.topic)?;
            Some(UnsentValue { store, peer, bytes, is_attached: false })
        });
        Self { content, entries: Vec::new(), value }
    }

    /// Returns the node that needs the retained value.
    pub(super) fn value_recipient(&self) -> Option<NodeId> {
        self.value.as_ref().map(|value| value.peer)
    }

    /// Collects the attachments of the entry at `index` for `peers`. `time` is that of the message's header.
    pub(super) fn add_entries(&mut self, outbox: &dyn Outbox, index: u64, mut peers: Vec<NodeId>, time: u64) {
        peers.sort_unstable();
        self.entries = outbox.attach(index, &peers, PublicationTime::from_wire(time));
    }

    /// Returns the frame for the peer of `link`, or `None` if it has no attachment.
    pub(super) fn frame_for(&mut self, link: &Link, header: &wire::Publish) -> Option<Frame> {
        let peer = link.peer();
        let entries = self.entries.binary_search_by_key(&peer, |(node, _)| *node).ok();
        let value = self.value.as_mut().filter(|value| value.peer == peer && link.takes_attached_values());
        let attached_value = value.as_ref().and_then(|value| attached::encode(self.content, &value.bytes));
        let large_value = value.as_ref().map(|value| value.bytes.clone()).filter(|value| {
            attached_value.is_none()
                && link.takes_uplink_messages()
                && attached::is_large_value_of(self.content, value)
        });
        let has_value = attached_value.is_some() || large_value.is_some();
        if entries.is_none() && !has_value {
            return None;
        }
        let header = wire::Publish {
            attached_entries: entries.map(|at| self.entries[at].1.clone()).unwrap_or_default(),
            attached_value: attached_value.unwrap_or_default(),
            attached_large_value: large_value.unwrap_or_default(),
            ..header.clone()
        };
        let frame = Frame::new(FrameKind::PUBLISH, &header, self.content.payload.bytes.clone()).ok()?;
        if let Some(value) = value {
            value.is_attached = has_value;
        }
        Some(frame)
    }

    /// Records whether `link` has accepted its frame. The store only repairs losses that end a connection, so a value
    /// does not count as sent while its frame is queued.
    pub(super) fn on_offered(&mut self, link: &Link, is_accepted: bool) {
        if let Some(value) = self.value.as_mut().filter(|value| value.peer == link.peer()) {
            value.is_attached &= is_accepted && link.takes_attached_values();
        }
    }
}

impl Drop for Attachments<'_> {
    fn drop(&mut self) {
        if let Some(UnsentValue { store, peer, bytes, is_attached }) = &self.value {
            store.release_unsent(
                &self.content.realm,
                &self.content.topic,
                *peer,
                is_attached.then_some(bytes),
            );
        }
    }
}
