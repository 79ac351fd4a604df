//! Send plans, which cache a topic's recipients and the header shared by its messages.
//!
//! ```text
//!   remote subscribers, from the directory ─┐
//!                                           ├─▶ Plan ─▶ dispatch.rs
//!   local subscribers ──────────────────────┘
//! ```
//!
//! A plan is stored in the topic's route until the subscribers change.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::PAYLOAD_BYTES_MAX;

use crate::Payload;
use crate::deliver::audience::Audience;
use crate::interest::subscribers::Subscribers;
use crate::message::{Content, Headers};
use crate::options::SendOptions;
use crate::send::link::PeerAlias;

/// The cached recipients and header of a topic.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The message being sent. Between sends, this holds the previous message without its payload.
    pub(crate) content: Content,
    /// How long the message may wait for room.
    pub(crate) wait: Duration,
    /// Whether the topic exceeds the limits of older releases.
    pub(crate) has_long_topic: bool,
    /// Remote subscribers.
    pub(crate) remote: Subscribers,
    /// Local subscribers.
    pub(crate) local: Audience,
    /// Topic alias for each peer in `remote.links`, in the same order. Empty until two consecutive messages
    /// have the same header.
    pub(crate) aliases: Vec<PeerAlias>,
    /// The route's generation at which messages may take the [short path](super::repeat).
    pub(crate) checked_at: Option<u64>,
}

impl Plan {
    /// Returns a plan for sending one message to some of the recipients.
    pub(crate) const fn part(&self, content: Content, remote: Subscribers, local: Audience) -> Self {
        Self { content, remote, local, aliases: Vec::new(), checked_at: None, ..*self }
    }

    /// Loads the next message, resetting the aliases if its header differs.
    #[inline]
    pub(crate) fn load(&mut self, sequence: u64, payload: Payload, terms: SendOptions) {
        let Self { content, wait, remote, aliases, .. } = self;
        let has_same_header = content.sequence > 0
            && *wait == terms.options.wait
            && content.payload.content_type == payload.content_type;
        if has_same_header {
            aliases.resize_with(remote.links.len(), PeerAlias::default);
        } else {
            aliases.clear();
        }
        *wait = terms.options.wait;
        content.sequence = sequence;
        content.payload = payload;
        content.retained_as = terms.retained_as;
    }

    /// Returns whether a message has the header of the last two, and no local subscriber.
    #[inline]
    pub(crate) fn is_repeatable(&self, content_type: &str, wait: Duration) -> bool {
        self.local.is_empty()
            && self.aliases.len() == self.remote.links.len()
            && self.content.retained_as == 0
            && self.wait == wait
            && *self.content.payload.content_type == *content_type
    }

    /// Releases the payload and headers, since the plan stays cached.
    #[inline]
    pub(crate) fn unload(&mut self) {
        let Payload { bytes, headers, .. } = &mut self.content.payload;
        *bytes = Bytes::new();
        *headers = Headers::default();
    }

    /// Returns whether every subscriber gets the loaded message unchanged.
    pub(crate) fn is_plain(&self) -> bool {
        let Content { payload, retained_as, .. } = &self.content;
        self.remote.is_plain() && payload.headers.is_empty() && *retained_as == 0 && !self.is_large()
    }

    /// Returns whether only peers with [`LARGE_MESSAGES`](macula_proto::Capabilities::LARGE_MESSAGES) can receive
    /// the loaded message.
    pub(crate) fn is_large(&self) -> bool {
        self.has_long_topic || self.content.payload.bytes.len() > PAYLOAD_BYTES_MAX
    }
}
