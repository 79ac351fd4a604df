//! Message types and their wire encoding.

mod folding;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::LARGE_PAYLOAD_BYTES_MAX;
use macula_proto::{Frame, FrameKind, Name, NodeId, ProtoError, PublicationTime, Realm, UnixMillis, wire};

use crate::deliver::receipt::Receipt;
use crate::group::{GROUPS_MAX, Scope};
use crate::metrics::RefuseReason;
use crate::{Group, Pattern};

/// Maximum length of a content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 128;

/// Maximum number of headers per message, not counting the message id and those that gateways, links and plugins add.
pub const HEADERS_MAX: usize = 32;

/// Maximum number of headers per message, including [system headers](is_system).
const ALL_HEADERS_MAX: usize = HEADERS_MAX + 16;

/// Maximum length of a header name, in bytes.
pub const HEADER_NAME_BYTES_MAX: usize = 64;

/// Maximum total size of a message's header names and values, in bytes.
pub const HEADERS_BYTES_MAX: usize = 16 * 1024;

/// Name of the header that holds a message's [id](Payload::id).
pub const MESSAGE_ID: &str = "deduplication-id";

/// The content and metadata that an application publishes.
///
/// ```
/// use macula_pubsub::Payload;
///
/// let payload = Payload::new("21.5").content_type("text/plain").header("unit", "celsius");
/// assert_eq!(payload.bytes.len(), 4);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload {
    /// The content, up to 1 MiB unless the node has a higher limit. It is treated as opaque and never copied.
    pub bytes: Bytes,
    /// Media type of the content, or empty if unspecified.
    pub content_type: Arc<str>,
    /// Application-defined headers.
    pub headers: Headers,
}

/// A message's headers, in insertion order. A name may occur more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers(
    /// `None` rather than an empty list, so that messages without headers do not allocate.
    Option<Arc<Vec<Header>>>,
);

/// Name and value.
type Header = (Box<str>, Bytes);

/// A message that a subscriber receives. It dereferences to its [`Envelope`], so `message.topic` and
/// `message.publisher` work too.
#[derive(Clone, Debug)]
pub struct Message {
    /// The content.
    pub payload: Bytes,
    /// Sequence number, which increases per publisher, epoch and topic. A gap does not imply loss.
    pub sequence: u64,
    /// Whether this is a retained value, published before the subscription was created.
    pub is_retained: bool,
    /// Sequence number of the retained value with the same content, or 0 if there is none.
    pub(crate) retained_as: u64,
    pub(crate) envelope: Arc<Envelope>,
    /// Whether the publisher waits for an acknowledgement.
    pub(crate) is_awaited: bool,
    /// Reports the outcome when the message is dropped.
    pub(crate) receipt: Option<Receipt>,
}

/// A message's topic, publisher and other metadata. Messages with the same publisher, topic and subscription
/// share one envelope, unless their headers differ.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Envelope {
    /// The realm in which the message was published.
    pub realm: Realm,
    /// The topic on which the message was published.
    pub topic: Name,
    /// Media type of the content as given by the publisher. May be empty.
    pub content_type: Arc<str>,
    /// Application-defined headers.
    pub headers: Headers,
    /// The authenticated publisher.
    pub publisher: NodeId,
    /// Identifies the publisher's process. Changes whenever the publisher restarts.
    pub epoch: u64,
    /// The subscription that received the message.
    pub subscription: SubscriptionId,
    /// That subscription's pattern.
    pub pattern: Pattern,
    /// The message's position in its publisher's outbox, or empty if it is unknown. Opaque to this layer.
    pub outbox_position: Bytes,
    /// Time of publication of a [retained](Message::is_retained) value, by its publisher's clock. `None` for
    /// other messages, and for values from a release that does not record it.
    pub published_at: Option<UnixMillis>,
    /// Time of publication of a stored message. Every message of a durable subscription has one, and a live message
    /// may. That of a retained value is always uncertain.
    pub time: Option<PublicationTime>,
}

impl Deref for Message {
    type Target = Envelope;

    fn deref(&self) -> &Envelope {
        &self.envelope
    }
}

impl Message {
    /// Returns whether the publisher retained this message. Unlike [`is_retained`](Self::is_retained), this
    /// is also true when the message is received live.
    pub const fn is_last_value(&self) -> bool {
        self.is_retained || self.retained_as > 0
    }

    /// Returns this copy's envelope for modification, as a gateway needs to rename topics.
    pub fn envelope_mut(&mut self) -> &mut Envelope {
        Arc::make_mut(&mut self.envelope)
    }

    /// Returns whether the publisher is waiting for an acknowledgement.
    pub const fn is_awaited(&self) -> bool {
        self.is_awaited && self.receipt.is_some()
    }

    /// Returns the [id](Payload::id) set by the publisher, if any.
    pub fn id(&self) -> Option<&Bytes> {
        self.headers.id()
    }

    /// Returns whether the retained `value` is this message, or a newer one from the same publisher on the
    /// same topic.
    pub fn is_covered_by(&self, value: &Self) -> bool {
        let is_same = (1..=value.sequence).contains(&self.retained_as);
        let is_older = self.sequence <= value.sequence || is_same;
        is_older
            && self.epoch == value.epoch
            && self.publisher == value.publisher
            && self.topic == value.topic
    }

    /// Acknowledges the message now. Otherwise it is acknowledged when its last clone is dropped, except
    /// during a panic or if it [requires an acknowledgement](Self::require_acknowledgement).
    pub fn acknowledge(&mut self) {
        if let Some(receipt) = self.receipt.take() {
            receipt.set_needs_acknowledgement(false);
        }
    }

    /// Makes dropping the message [decline](Self::decline) it, unless it or a clone was
    /// [acknowledged](Self::acknowledge).
    pub fn require_acknowledgement(&self) {
        if let Some(receipt) = &self.receipt {
            receipt.set_needs_acknowledgement(true);
        }
    }

    /// Reports the message as lost to a publisher that waits for an acknowledgement. Dropping the message
    /// afterwards does not acknowledge it.
    pub fn decline(&mut self) {
        if let Some(receipt) = self.receipt.take() {
            receipt.lost();
        }
    }
}

impl Payload {
    /// Creates a payload with no content type or headers.
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self { bytes: bytes.into(), ..Self::default() }
    }

    /// Sets the media type of the content.
    #[must_use]
    pub fn content_type(mut self, content_type: &str) -> Self {
        self.content_type = content_type.into();
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        // Most messages have at most one, and caches keep the last list of each topic.
        let headers = self.headers.0.get_or_insert_with(|| Arc::new(Vec::with_capacity(1)));
        Arc::make_mut(headers).push((name.into(), value.into()));
        self
    }

    /// Sets the message id used for deduplication, replacing any previous one.
    ///
    /// Each node delivers only one message per topic and id, among the last
    /// [`IDS_REMEMBERED`](crate::IDS_REMEMBERED) ids it has seen. A caller that is unsure whether publishing
    /// succeeded can therefore safely retry, even through another node.
    ///
    /// The id is sent in the [`MESSAGE_ID`] header, and is ignored if empty. Older versions pass the header
    /// on but do not deduplicate.
    #[must_use]
    pub fn id(mut self, id: &str) -> Self {
        if let Some(headers) = self.headers.0.as_mut() {
            Arc::make_mut(headers).retain(|(name, _)| **name != *MESSAGE_ID);
        }
        self.header(MESSAGE_ID, id.to_owned())
    }

    /// Sets the [id](Self::id), unless the message has one or no further header fits.
    #[must_use]
    pub fn or_id(self, id: &str) -> Self {
        let identified = self.headers.id().is_none().then(|| self.clone().id(id));
        identified.filter(|identified| identified.check().is_ok()).unwrap_or(self)
    }

    /// Checks the payload against the limits of the protocol. A node may have a lower limit for the content that it
    /// publishes; see [`check_within`](Self::check_within).
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check(&self) -> Result<(), PayloadError> {
        self.check_within(LARGE_PAYLOAD_BYTES_MAX)
    }

    /// Like [`check`](Self::check), but limits the content to `bytes_max` bytes.
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check_within(&self, bytes_max: usize) -> Result<(), PayloadError> {
        if self.bytes.len() > bytes_max.min(LARGE_PAYLOAD_BYTES_MAX) {
            return Err(PayloadError::Bytes(self.bytes.len()));
        }
        if self.content_type.len() > CONTENT_TYPE_BYTES_MAX {
            return Err(PayloadError::ContentType(self.content_type.len()));
        }
        self.headers.check()
    }
}

impl Headers {
    pub(crate) fn new(headers: Vec<Header>) -> Self {
        Self((!headers.is_empty()).then(|| Arc::new(headers)))
    }

    /// Returns the first value of the header `name`.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.iter().find(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// Returns the message id, if present and not empty.
    pub(crate) fn id(&self) -> Option<&Bytes> {
        self.get(MESSAGE_ID).filter(|id| !id.is_empty())
    }

    /// Iterates over the names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.0.iter().flat_map(|headers| headers.iter()).map(|(name, value)| (name.as_ref(), value))
    }

    /// Returns the number of headers.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |headers| headers.len())
    }

    /// Returns whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn check(&self) -> Result<(), PayloadError> {
        if self.len() > HEADERS_MAX {
            let counted = self.iter().filter(|(name, _)| !is_system(name)).count();
            if counted > HEADERS_MAX {
                return Err(PayloadError::Headers(counted));
            }
        }
        if self.len() > ALL_HEADERS_MAX {
            return Err(PayloadError::Headers(self.len()));
        }
        if let Some((name, _)) =
            self.iter().find(|(name, _)| !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()))
        {
            return Err(PayloadError::HeaderName(name.len()));
        }
        let mut bytes = self.iter().map(|(name, value)| name.len() + value.len()).sum();
        if self.needs_folding() {
            bytes += folding::OVERHEAD_BYTES_MAX;
        }
        if bytes > HEADERS_BYTES_MAX { Err(PayloadError::HeadersBytes(bytes)) } else { Ok(()) }
    }
}

/// Returns whether a header is one that Macula adds to an application's. The list is part of the protocol.
fn is_system(name: &str) -> bool {
    matches!(
        name,
        MESSAGE_ID
            | "macula-link"
            | "mqtt-correlation-data"
            | "mqtt-expires"
            | "mqtt-payload-format"
            | "mqtt-qos"
            | "mqtt-response-topic"
            | "plugin-path"
    )
}

/// The parts of a message that are the same for all subscribers.
#[derive(Clone, Debug)]
pub(crate) struct Content {
    pub(crate) realm: Realm,
    pub(crate) topic: Name,
    pub(crate) payload: Payload,
    pub(crate) publisher: NodeId,
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
    /// Sequence number of the retained value with the same content, or 0 if there is none.
    pub(crate) retained_as: u64,
    /// See [`Envelope::outbox_position`].
    pub(crate) outbox_position: Bytes,
    /// See [`Envelope::published_at`].
    pub(crate) published_at: Option<UnixMillis>,
    /// Time of publication of an acknowledged message.
    pub(crate) time: Option<PublicationTime>,
}

impl Content {
    pub(crate) fn to_message(&self, subscription: SubscriptionId, pattern: &Pattern) -> Message {
        Message {
            payload: self.payload.bytes.clone(),
            sequence: self.sequence,
            is_retained: false,
            retained_as: self.retained_as,
            envelope: Arc::new(self.envelope(subscription, pattern)),
            is_awaited: false,
            receipt: None,
        }
    }

    pub(crate) fn envelope(&self, subscription: SubscriptionId, pattern: &Pattern) -> Envelope {
        Envelope {
            realm: self.realm.clone(),
            topic: self.topic.clone(),
            content_type: self.payload.content_type.clone(),
            headers: self.payload.headers.clone(),
            publisher: self.publisher,
            epoch: self.epoch,
            subscription,
            pattern: pattern.clone(),
            outbox_position: self.outbox_position.clone(),
            published_at: self.published_at,
            time: self.time.or(self.published_at.map(PublicationTime::uncertain)),
        }
    }

    /// Encodes the frame for the remote subscribers in `scope`.
    pub(crate) fn to_frame(&self, wait: Duration, scope: &Scope) -> Result<Frame, PayloadError> {
        self.to_frame_at(wait, scope, None, &[])
    }

    /// Like [`to_frame`](Self::to_frame), with an acknowledgement number or tree positions.
    pub(crate) fn to_frame_at(
        &self,
        wait: Duration,
        scope: &Scope,
        number: Option<AckNumber>,
        positions: &[TreePosition],
    ) -> Result<Frame, PayloadError> {
        let header = self.to_wire(wait, scope, number, positions.iter().map(TreePosition::to_wire).collect());
        Frame::new(FrameKind::PUBLISH, &header, self.payload.bytes.clone()).map_err(PayloadError::Frame)
    }

    /// Builds the wire header with the default scope.
    pub(crate) fn to_header(&self, wait: Duration) -> wire::Publish {
        self.to_wire(wait, &Scope::default(), None, Vec::new())
    }

    /// Builds the wire header. The publisher's id is omitted because the connection identifies the sender.
    pub(crate) fn to_wire(
        &self,
        wait: Duration,
        scope: &Scope,
        number: Option<AckNumber>,
        positions: Vec<wire::TreePlace>,
    ) -> wire::Publish {
        // Only these copies can end up in a persistent session.
        let may_be_stored = !self.outbox_position.is_empty() || !scope.groups.is_empty();
        wire::Publish {
            time: self.time.filter(|_| may_be_stored).map_or(0, PublicationTime::to_wire),
            realm: self.realm.to_wire(),
            topic: self.topic.to_string(),
            publisher: Bytes::new(),
            epoch: self.epoch,
            sequence: self.sequence,
            content_type: self.payload.content_type.to_string(),
            headers: self.payload.headers.to_wire(),
            wait_millis: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            groups: scope.groups.iter().map(ToString::to_string).collect(),
            grouped: scope.grouped,
            handed_over: scope.handed_over,
            apart: scope.apart,
            acknowledge: number.map_or(0, |AckNumber(number)| number),
            retained: self.retained_as,
            places: positions,
            outbox_position: self.outbox_position.clone(),
            ..wire::Publish::default()
        }
    }
}

/// Maximum number of tree positions sent or accepted per message.
pub(crate) const POSITIONS_MAX: usize = 8;

/// Position of a message in its publisher's stream in one tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TreePosition {
    /// The pattern that identifies the tree.
    pub(crate) pattern: Pattern,
    pub(crate) run: u64,
    pub(crate) number: u64,
    pub(crate) since: u64,
    pub(crate) continued: bool,
}

impl TreePosition {
    pub(crate) fn to_wire(&self) -> wire::TreePlace {
        wire::TreePlace {
            pattern: self.pattern.to_string(),
            run: self.run,
            number: self.number,
            since: self.since,
            continued: self.continued,
        }
    }

    /// Decodes a position, or returns `None` if it is invalid.
    pub(crate) fn from_wire(position: &wire::TreePlace) -> Option<Self> {
        let wire::TreePlace { pattern, run, number, since, continued } = position;
        // Reject implausibly large numbers, so that later arithmetic cannot overflow.
        let is_numbered = (1..=*number).contains(since) && *number <= u64::MAX / 2;
        let pattern = pattern.parse().ok().filter(|_| is_numbered)?;
        Some(Self { pattern, run: *run, number: *number, since: *since, continued: *continued })
    }
}

/// A received and validated message.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) content: Content,
    /// How long the message may wait for room in a full subscriber queue, as set by the publisher.
    pub(crate) wait: Duration,
    /// The subscriptions that this copy is addressed to.
    pub(crate) scope: Scope,
    /// The acknowledgement number, if the publisher requests an acknowledgement.
    pub(crate) number: Option<AckNumber>,
    /// The message's position in each tree that matches its topic.
    pub(crate) positions: Vec<TreePosition>,
}

/// Reason for rejecting an incoming frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadFrame {
    /// The frame cannot be decoded or exceeds a limit.
    Malformed,
    /// The claimed publisher does not match the sender or the signature.
    Publisher,
}

impl From<BadFrame> for RefuseReason {
    fn from(bad: BadFrame) -> Self {
        match bad {
            BadFrame::Malformed => Self::Malformed,
            BadFrame::Publisher => Self::Publisher,
        }
    }
}

impl Incoming {
    /// Returns whether the message needs no special handling, and so may share a frame with others.
    pub(crate) fn is_plain(&self) -> bool {
        let Self { content, scope, number, positions, .. } = self;
        content.retained_as == 0
            && *scope == Scope::default()
            && number.is_none()
            && positions.is_empty()
            && content.payload.headers.id().is_none()
    }

    #[cfg(test)]
    pub(crate) fn from_frame(from: NodeId, frame: Frame) -> Result<Self, BadFrame> {
        let header: wire::Publish = frame.header().map_err(|_| BadFrame::Malformed)?;
        Self::from_wire(from, header, frame.into_payload())
    }

    /// Decodes and validates a message whose publisher has been authenticated as `from`.
    pub(crate) fn from_wire(from: NodeId, header: wire::Publish, payload: Bytes) -> Result<Self, BadFrame> {
        if !header.publisher.is_empty() && header.publisher.as_ref() != from.as_bytes() {
            return Err(BadFrame::Publisher);
        }
        let realm = Realm::from_wire(&header.realm).map_err(|_| BadFrame::Malformed)?;
        let topic: Name = header.topic.parse().map_err(|_| BadFrame::Malformed)?;
        if header.groups.len() > GROUPS_MAX {
            return Err(BadFrame::Malformed);
        }
        let groups: Result<Vec<Group>, _> = header.groups.iter().map(|group| group.parse()).collect();
        let scope = Scope {
            groups: groups.map_err(|_| BadFrame::Malformed)?,
            grouped: header.grouped,
            handed_over: header.handed_over,
            apart: header.apart,
        };
        let positions = header.places.iter().take(POSITIONS_MAX).filter_map(TreePosition::from_wire);
        let positions = positions.filter(|position| position.pattern.matches(&topic)).collect();
        let payload = Payload {
            bytes: payload,
            content_type: header.content_type.into(),
            headers: Headers::from_wire(header.headers),
        };
        payload.check().map_err(|_| BadFrame::Malformed)?;
        let wait = Duration::from_millis(header.wait_millis.into());
        let epoch = header.epoch;
        let sequence = header.sequence;
        let retained_as = header.retained;
        let number = (header.acknowledge > 0).then_some(AckNumber(header.acknowledge));
        // The entries that a carrier brings take their series from the position.
        let outbox_position =
            if number.is_some() || header.is_carrier { header.outbox_position } else { Bytes::new() };
        let content = Content {
            realm,
            topic,
            payload,
            publisher: from,
            epoch,
            sequence,
            retained_as,
            outbox_position,
            time: number.and(PublicationTime::from_wire(header.time)),
            published_at: None,
        };
        Ok(Self { content, wait, scope, number, positions })
    }
}

/// Publisher-assigned identifier of a message that requires an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AckNumber(pub(crate) u64);

/// Identifier of a subscription, unique on one node until it restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SubscriptionId(pub u64);

impl fmt::Display for SubscriptionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A payload exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PayloadError {
    /// The content is too large.
    #[error(
        "message of {0} bytes exceeds `pubsub.payload_bytes_max`, which is 1 MiB by default and at most 16 MiB"
    )]
    Bytes(usize),
    /// The content type is too long.
    #[error("content type of {0} bytes exceeds the limit of {CONTENT_TYPE_BYTES_MAX} bytes")]
    ContentType(usize),
    /// Too many headers.
    #[error("{0} headers exceed the limit of {HEADERS_MAX} per message")]
    Headers(usize),
    /// A header's name is empty or too long.
    #[error("a header name must be 1 to {HEADER_NAME_BYTES_MAX} bytes long, not {0}")]
    HeaderName(usize),
    /// The total size of the headers is too large.
    #[error("headers of {0} bytes in total exceed the limit of {HEADERS_BYTES_MAX} bytes")]
    HeadersBytes(usize),
    /// The message does not fit in a frame.
    #[error(transparent)]
    Frame(#[from] ProtoError),
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn content(payload: Payload) -> Content {
        Content {
            realm: Realm::default(),
            topic: "a.b".parse().unwrap(),
            payload,
            publisher: NodeId::from_bytes([1; 32]),
            epoch: 7,
            sequence: 9,
            retained_as: 5,
            outbox_position: Bytes::new(),
            published_at: None,
            time: None,
        }
    }

    #[test]
    fn a_carrier_keeps_the_position_for_its_entries() {
        let sent = Content { outbox_position: "position".into(), ..content(Payload::new("hi")) };
        for (is_carrier, position) in [(true, "position"), (false, "")] {
            let header = wire::Publish {
                is_carrier,
                ..sent.to_wire(Duration::ZERO, &Scope::default(), None, Vec::new())
            };
            let received = Incoming::from_wire(sent.publisher, header, Bytes::new()).unwrap();
            assert_eq!(received.content.outbox_position, position);
        }
    }

    #[test]
    fn message_round_trips() {
        let sent = content(Payload::new("hi").content_type("text/plain").header("k", "v"));
        let scope = Scope { grouped: true, groups: vec!["workers".parse().unwrap()], ..Scope::default() };
        let frame = sent.to_frame(Duration::from_millis(250), &scope).unwrap();
        let received = Incoming::from_frame(sent.publisher, frame).unwrap();
        assert_eq!(received.content.payload, sent.payload);
        let Content { epoch, sequence, retained_as, .. } = received.content;
        assert_eq!((epoch, sequence, retained_as), (7, 9, 5));
        assert_eq!(received.wait, Duration::from_millis(250));
        assert_eq!(received.scope, scope);
        assert_eq!(received.content.payload.headers.get("k").unwrap(), "v");
    }

    #[test]
    fn a_header_that_names_another_publisher_is_refused() {
        let header = wire::Publish {
            topic: "a".into(),
            publisher: Bytes::from(vec![2; 32]),
            ..wire::Publish::default()
        };
        let frame = Frame::new(FrameKind::PUBLISH, &header, Bytes::new()).unwrap();
        let refused = Incoming::from_frame(NodeId::from_bytes([1; 32]), frame.clone());
        assert_eq!(refused.unwrap_err(), BadFrame::Publisher);
        assert!(Incoming::from_frame(NodeId::from_bytes([2; 32]), frame).is_ok());
    }

    #[test]
    fn bad_topics_and_realms_are_refused() {
        for (realm, topic) in [("", ""), ("", "a.*"), ("", "a..b"), ("Bad", "a")] {
            let header =
                wire::Publish { realm: realm.into(), topic: topic.into(), ..wire::Publish::default() };
            let frame = Frame::new(FrameKind::PUBLISH, &header, Bytes::new()).unwrap();
            let refused = Incoming::from_frame(NodeId::from_bytes([1; 32]), frame);
            assert_eq!(refused.unwrap_err(), BadFrame::Malformed);
        }
    }

    #[test]
    fn each_limit_has_its_error() {
        let with_headers = |count: usize| {
            (0..count).fold(Payload::new(""), |payload, n| payload.header(&format!("h{n}"), "v"))
        };
        assert_eq!(with_headers(HEADERS_MAX).check(), Ok(()));
        assert_eq!(with_headers(HEADERS_MAX + 1).check(), Err(PayloadError::Headers(HEADERS_MAX + 1)));
        assert_eq!(Payload::new("").header("", "v").check(), Err(PayloadError::HeaderName(0)));
        let heavy = Payload::new("").header("h", vec![0; HEADERS_BYTES_MAX]);
        assert_eq!(heavy.check(), Err(PayloadError::HeadersBytes(HEADERS_BYTES_MAX + 1)));
        let long = Payload::new("").content_type(&"x".repeat(129));
        assert_eq!(long.check(), Err(PayloadError::ContentType(129)));
        let large = Payload::new(vec![0; LARGE_PAYLOAD_BYTES_MAX + 1]);
        assert_eq!(large.check(), Err(PayloadError::Bytes(LARGE_PAYLOAD_BYTES_MAX + 1)));
        assert_eq!(Payload::new("abc").check_within(2), Err(PayloadError::Bytes(3)));
    }

    proptest! {
        #[test]
        fn peer_input_is_within_limits_or_rejected(
            realm in "[a-z.A-Z]{0,70}",
            topic in "[a-z.*#é]{0,300}",
            publisher in prop::collection::vec(any::<u8>(), 0..40),
            content_type in ".{0,140}",
            headers in prop::collection::vec((".{0,70}", prop::collection::vec(any::<u8>(), 0..900)), 0..40),
            wait_millis: u32,
        ) {
            let headers = headers.iter().cloned().map(|(name, value)| wire::PublishHeader { name, value: value.into() });
            let header = wire::Publish {
                realm,
                topic,
                publisher: publisher.into(),
                content_type,
                headers: headers.collect(),
                wait_millis,
                ..wire::Publish::default()
            };
            let frame = Frame::new(FrameKind::PUBLISH, &header, Bytes::new()).unwrap();
            if let Ok(incoming) = Incoming::from_frame(NodeId::from_bytes([1; 32]), frame) {
                prop_assert_eq!(incoming.content.payload.check(), Ok(()));
                prop_assert_eq!(incoming.content.topic.as_str(), header.topic);
                prop_assert!(header.publisher.is_empty());
            }
        }
    }
}
