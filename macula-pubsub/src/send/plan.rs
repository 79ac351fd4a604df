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
use macula_dht::Directory;
use macula_proto::limits::{PAYLOAD_BYTES_MAX, is_long_name};
use macula_proto::{Frame, FrameKind, ProtoError, Series, SeriesKinds, wire};
use macula_transport::{Outgoing, Transport};
use prost::Message as _;

use crate::Payload;
use crate::deliver::audience::Audience;
use crate::interest::route::Route;
use crate::interest::subscribers::Subscribers;
use crate::message::{Content, Headers};
use crate::pubsub::Inner;
use crate::send::dispatch::SendOptions;
use crate::send::link::PeerAlias;

/// The cached recipients and header of a topic.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The message being sent. Between sends, this holds the previous message without its payload.
    pub(crate) content: Content,
    /// How long the message may wait for room.
    wait: Duration,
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

/// Messages that share a header and are sent unchanged to every subscriber.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch<'a> {
    /// The first message. Its payload is ignored in favour of `payload`.
    pub(crate) content: &'a Content,
    pub(crate) wait: Duration,
    /// A single payload or, if `is_multiple` is set, a series of length-prefixed ones.
    pub(crate) payload: &'a Bytes,
    pub(crate) is_multiple: bool,
}

impl Plan {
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

impl Batch<'_> {
    /// Encodes the batch with its full header, assigning it the alias `number` unless that is 0.
    pub(crate) fn frame(&self, number: u32) -> Result<Frame, ProtoError> {
        let header = wire::Publish { number, ..self.content.to_header(self.wait) };
        let kind = if self.is_multiple { FrameKind::PUBLISH_SERIES } else { FrameKind::PUBLISH };
        Frame::new(kind, &header, self.payload.clone())
    }

    /// Encodes the batch with the short `header` that refers to its topic alias.
    #[inline]
    pub(crate) fn under<'a>(&'a self, header: &'a Series) -> Result<Outgoing<'a>, ProtoError> {
        Ok(if self.is_multiple {
            Outgoing::Frame(header.frame(self.content.sequence, self.payload.clone())?)
        } else {
            Outgoing::Part(header.part(self.content.sequence, self.payload)?)
        })
    }
}

/// Builds the short header that refers to the alias `number`.
pub(crate) fn alias_header(number: u32) -> Result<Series, ProtoError> {
    let kinds = SeriesKinds { one: FrameKind::PUBLISH, many: FrameKind::PUBLISH_SERIES };
    let number = wire::Publish { number, ..wire::Publish::default() };
    // The sequence number (field 5) is encoded first, followed by the alias.
    Series::new(kinds, &[], 5, &number.encode_to_vec())
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Returns the plan cached in `cached`, rebuilding it if the subscribers have changed.
    pub(crate) fn plan_for<'p>(&self, route: &Route, cached: &'p mut Option<Box<Plan>>) -> &'p mut Plan {
        let generation = self.routes.generation(route, &*self.gate);
        if let Some(old) = cached.take_if(|plan| plan.remote.generation != generation) {
            self.routes.note_lost(route, old.remote.peers());
        }
        cached.get_or_insert_with(|| {
            self.refresh_policy();
            Box::new(Plan {
                content: self.content(route.realm(), route.topic(), Payload::default()),
                wait: Duration::ZERO,
                has_long_topic: is_long_name(route.topic().as_str()),
                remote: self.routes.subscribers(route, self.gate.as_ref(), &self.metrics),
                local: Audience::default(),
                aliases: Vec::new(),
                checked_at: None,
            })
        })
    }
}
