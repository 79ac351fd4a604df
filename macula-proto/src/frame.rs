//! Frames, the unit of data on streams, datagrams and lanes (long-lived, ordered channels to a peer).
//!
//! ```text
//!   length (varint) │ kind (varint) │ header length (varint) │ header │ payload
//!                   └──────────────── `length` bytes ────────────────────────┘
//! ```
//!
//! Integers are varints as defined in RFC 9000 §16. The header is a single protobuf message, and the payload
//! is opaque application data.

use std::fmt;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use prost::Message;

use crate::limits::{
    FRAME_BYTES_MAX, FRAME_PENDING_FACTOR, HEADER_BYTES_MAX, LARGE_FRAME_BYTES_MAX, LARGE_PAYLOAD_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
};
use crate::message::{MessageError, decode};
use crate::varint;

/// An error from encoding or decoding a frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtoError {
    /// The declared frame length exceeds the limit.
    #[error(
        "a frame of {0} bytes: at most {FRAME_BYTES_MAX} are allowed, or {LARGE_FRAME_BYTES_MAX} for a message"
    )]
    FrameTooLong(u64),
    /// The header exceeds the size limit.
    #[error("a frame header of {0} bytes: at most {HEADER_BYTES_MAX} are allowed")]
    HeaderTooLong(u64),
    /// The payload exceeds the size limit.
    #[error(
        "a payload of {0} bytes: at most {PAYLOAD_BYTES_MAX} are allowed, or {LARGE_PAYLOAD_BYTES_MAX} in a message"
    )]
    PayloadTooLong(usize),
    /// The frame's fields extend beyond its declared length.
    #[error("malformed frame: its fields extend beyond its declared length")]
    Malformed,
    /// The header is not a valid message of the type that the frame kind requires.
    #[error("kind {kind}: {cause}")]
    Header {
        /// The frame's kind.
        kind: FrameKind,
        /// The decoding error.
        cause: MessageError,
    },
}

/// The layer that handles a frame. Kinds are assigned in blocks of eight (`kind >> 3`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Service {
    /// Kinds 0–7 and 72–79.
    Transport,
    /// Kinds 8–15.
    Membership,
    /// Kinds 16–23.
    Directory,
    /// Kinds 24–31.
    PubSub,
    /// Kinds 32–39.
    Rpc,
    /// Kinds 40–55.
    Platform,
    /// Kinds 56–63.
    Mesh,
    /// Kinds 64–71.
    Trace,
    /// Any other kind. Such frames are skipped and counted.
    Unknown,
    /// Kinds 80–87.
    Durable,
    /// Kinds 88–95.
    Admin,
}

/// The type of a frame, which determines the message in its header.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrameKind(pub u32);

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal;)*) => {
        impl FrameKind {
            $($(#[$doc])* pub const $name: Self = Self($value);)*

            /// Returns the name of the kind, or `None` if this version does not know it.
            pub const fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($value => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    /// [`wire::Hello`](crate::wire::Hello).
    HELLO = 0;
    /// [`wire::Welcome`](crate::wire::Welcome).
    WELCOME = 1;
    /// [`wire::LaneOpen`](crate::wire::LaneOpen).
    LANE_OPEN = 2;
    /// [`wire::GoAway`](crate::wire::GoAway).
    GO_AWAY = 3;
    /// [`wire::Ping`](crate::wire::Ping).
    PING = 4;
    /// Marks a lane as the continuation of the same lane on an older connection.
    LANE_FOLLOWS = 5;
    /// SWIM direct probe.
    SWIM_PING = 8;
    /// SWIM acknowledgement of a probe.
    SWIM_ACK = 9;
    /// SWIM request for an indirect probe.
    SWIM_PING_REQ = 10;
    /// SWIM gossip without a probe.
    SWIM_GOSSIP = 11;
    /// SWIM anti-entropy exchange, on a stream.
    SWIM_SYNC = 12;
    /// SWIM response when an indirect probe did not reach its target.
    SWIM_NACK = 13;
    /// Directory request for the closest nodes to a key and, optionally, its records.
    DHT_FIND = 16;
    /// Response to [`DHT_FIND`](Self::DHT_FIND).
    DHT_FOUND = 17;
    /// Directory request to store records.
    DHT_STORE = 18;
    /// Response to [`DHT_STORE`](Self::DHT_STORE).
    DHT_STORED = 19;
    /// Notification that records at a watched key have changed.
    DHT_NOTIFY = 20;
    /// Acknowledgement of [`DHT_NOTIFY`](Self::DHT_NOTIFY).
    DHT_NOTIFIED = 21;
    /// Asks a node of the same scope for its records and their changes, or acknowledges a round of them.
    DHT_MIRROR = 22;
    /// One record in response to [`DHT_MIRROR`](Self::DHT_MIRROR), or the end of a round.
    DHT_MIRRORED = 23;
    /// A published message.
    PUBLISH = 24;
    /// Delivery outcomes of published messages that requested an acknowledgement.
    PUBLISHED = 25;
    /// A published message forwarded through a broadcast tree.
    TREE_MESSAGE = 26;
    /// Announces the messages that a neighbour in a broadcast tree can request.
    TREE_HAVE = 27;
    /// Requests messages from a neighbour in a broadcast tree.
    TREE_WANT = 28;
    /// Creates or removes a link in a broadcast tree.
    TREE_LINK = 29;
    /// A batch of published messages that differ only in sequence number and payload.
    PUBLISH_SERIES = 30;
    /// A compressed [`PUBLISH`](Self::PUBLISH) or [`PUBLISH_SERIES`](Self::PUBLISH_SERIES).
    PUBLISH_DEFLATED = 31;
    /// The request that starts a call.
    CALL = 32;
    /// A call's reply or one part of a streamed response.
    RESULT = 33;
    /// A call's failure.
    ERROR = 34;
    /// One part of a streamed request.
    CALL_PART = 35;
    /// Opens a stream that multiplexes small calls.
    CALLS = 36;
    /// A call on a multiplexed stream, or its cancellation.
    NUMBERED_CALL = 37;
    /// The response to a multiplexed call.
    NUMBERED_ANSWER = 38;
    /// Raft log entries or a heartbeat.
    RAFT_APPEND = 40;
    /// Raft response to an append, a snapshot or a leadership transfer.
    RAFT_APPENDED = 41;
    /// Raft vote request.
    RAFT_VOTE = 42;
    /// Raft vote response.
    RAFT_VOTED = 43;
    /// Starts a Raft snapshot transfer.
    RAFT_SNAPSHOT = 44;
    /// One chunk of a Raft snapshot.
    RAFT_SNAPSHOT_PART = 45;
    /// Raft leadership transfer request.
    RAFT_TRANSFER = 46;
    /// A request concerning a realm's consensus group.
    GROUP_ASK = 47;
    /// Response to [`GROUP_ASK`](Self::GROUP_ASK).
    GROUP_TOLD = 48;
    /// Subscribes to changes of a group's objects.
    GROUP_WATCH = 49;
    /// Notification that a watched object has changed.
    GROUP_CHANGE = 50;
    /// A query or response about how much of an application log a Raft follower already has.
    RAFT_HELD = 51;
    /// A shared-state replication message.
    STATE = 52;
    /// A request, a reply or a chunk in the transfer of a blob of shared state.
    STATE_BLOB = 53;
    /// A digest of the certificates and signed CA statements that a node holds.
    NOTICE_DIGEST = 56;
    /// A certificate or a signed CA statement.
    NOTICE = 57;
    /// A certificate request.
    CERTIFY = 58;
    /// Response to [`CERTIFY`](Self::CERTIFY).
    CERTIFIED = 59;
    /// Asks a node for its subscriptions or procedures that match a name.
    TRACE_ASK = 64;
    /// Response to [`TRACE_ASK`](Self::TRACE_ASK).
    TRACE_TOLD = 65;
    /// Asks a node for its status, for the list of sites.
    SITE_ASK = 66;
    /// Response to [`SITE_ASK`](Self::SITE_ASK).
    SITE_TOLD = 67;

    /// Reports the address that the receiver's packets come from.
    PATH_OBSERVED = 72;
    /// Asks for a test packet from a new port, to find out whether the sender is reachable.
    PATH_DIAL_BACK = 73;
    /// Asks a relay to keep the connection open.
    PATH_RESERVE = 74;
    /// Exchanges candidate addresses for hole punching.
    PATH_PUNCH = 75;
    /// Arranges a relayed certificate request.
    PATH_INTRODUCE = 76;
    /// Response to a dial-back, a reservation or an introduction.
    PATH_ANSWER = 77;
    /// The versions of the lists of durable subscriptions that a node holds.
    DURABLE_DIGEST = 80;
    /// A node's signed list of durable subscriptions.
    DURABLE_ANNOUNCE = 81;
    /// Opens the stream of one durable subscription's messages.
    DURABLE_OPEN = 82;
    /// Messages for a durable subscription.
    DURABLE_BATCH = 83;
    /// Acknowledges the batches that are on disk.
    DURABLE_STORED = 84;
    /// Opens a connection to the receiver's admin API.
    ADMIN_OPEN = 88;
    /// Response to [`ADMIN_OPEN`](Self::ADMIN_OPEN).
    ADMIN_OPENED = 89;
    /// Bytes of a connection to the admin API.
    ADMIN_DATA = 90;
    /// The version of the deployed policy that a node holds.
    POLICY_OFFER = 91;
    /// A request for the offered policy, or the policy itself.
    POLICY = 92;
    /// Asks the receiver to test whether it can open a new connection to the sender.
    ADMIN_PROBE = 93;
    /// Response to [`ADMIN_PROBE`](Self::ADMIN_PROBE).
    ADMIN_PROBED = 94;
    /// Opens, resumes or carries a connection to a TCP service that the receiver offers.
    FORWARD = 95;
}

impl FrameKind {
    /// Returns the layer that handles this kind.
    pub const fn service(self) -> Service {
        match self.0 >> 3 {
            0 | 9 => Service::Transport,
            1 => Service::Membership,
            2 => Service::Directory,
            3 => Service::PubSub,
            4 => Service::Rpc,
            5 | 6 => Service::Platform,
            7 => Service::Mesh,
            8 => Service::Trace,
            10 => Service::Durable,
            11 => Service::Admin,
            _ => Service::Unknown,
        }
    }

    const fn payload_bytes_max(self) -> usize {
        match self {
            Self::PUBLISH => LARGE_PAYLOAD_BYTES_MAX,
            _ => PAYLOAD_BYTES_MAX,
        }
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "{}", self.0),
        }
    }
}

impl fmt::Debug for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The varint fields that precede the header.
struct Prefix {
    kind: FrameKind,
    header_len: usize,
    /// Number of bytes after the length field.
    body: u64,
}

impl Prefix {
    fn of(kind: FrameKind, header_len: usize, payload_len: usize) -> Result<Self, ProtoError> {
        if header_len > HEADER_BYTES_MAX {
            return Err(ProtoError::HeaderTooLong(header_len as u64));
        }
        if payload_len > kind.payload_bytes_max() {
            return Err(ProtoError::PayloadTooLong(payload_len));
        }
        Ok(Self::unchecked(kind, header_len, payload_len))
    }

    /// Computes the prefix without checking the limits, for size calculations only.
    const fn unchecked(kind: FrameKind, header_len: usize, payload_len: usize) -> Self {
        let prefix = varint::len(kind.0 as u64) + varint::len(header_len as u64);
        Self { kind, header_len, body: (prefix + header_len + payload_len) as u64 }
    }

    /// Returns the size of the whole frame.
    const fn wire_len(&self) -> usize {
        varint::len(self.body) + self.body as usize
    }

    const fn len(&self) -> usize {
        varint::len(self.body) + varint::len(self.kind.0 as u64) + varint::len(self.header_len as u64)
    }

    fn put(&self, out: &mut BytesMut) {
        varint::put(out, self.body);
        varint::put(out, u64::from(self.kind.0));
        varint::put(out, self.header_len as u64);
    }
}

/// An encoded frame. Clones share the bytes, so a frame is encoded once and can be sent to any number of
/// peers.
#[derive(Clone, PartialEq, Eq)]
pub struct Frame {
    kind: FrameKind,
    /// Everything before the payload.
    head: Bytes,
    /// Offset of the protobuf header in `head`.
    header_at: usize,
    payload: Bytes,
}

impl Frame {
    /// Creates a frame by encoding `header` in front of `payload`.
    ///
    /// # Errors
    /// Returns [`ProtoError::HeaderTooLong`] or [`ProtoError::PayloadTooLong`] if a limit is exceeded.
    pub fn new(kind: FrameKind, header: &impl Message, payload: Bytes) -> Result<Self, ProtoError> {
        Self::encode(kind, header.encoded_len(), payload, |head| header.encode_raw(head))
    }

    /// Creates a frame whose header is the concatenation of the already encoded `parts`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`new`](Self::new).
    pub fn with_header(kind: FrameKind, parts: &[&[u8]], payload: Bytes) -> Result<Self, ProtoError> {
        let header_len = parts.iter().map(|part| part.len()).sum();
        Self::encode(kind, header_len, payload, |head| parts.iter().for_each(|part| head.put_slice(part)))
    }

    fn encode(
        kind: FrameKind,
        header_len: usize,
        payload: Bytes,
        put_header: impl FnOnce(&mut BytesMut),
    ) -> Result<Self, ProtoError> {
        let start = Prefix::of(kind, header_len, payload.len())?;
        let header_at = start.len();
        let mut head = BytesMut::with_capacity(header_at + header_len);
        start.put(&mut head);
        put_header(&mut head);
        Ok(Self { kind, head: head.freeze(), header_at, payload })
    }

    /// Encodes a frame directly into a buffer, avoiding the copy that [`new`](Self::new) would need, and
    /// returns its size.
    ///
    /// `room` receives the size of the frame and returns the buffer to append to.
    ///
    /// # Errors
    /// Fails under the same conditions as [`new`](Self::new), without appending anything.
    pub fn put<'o>(
        kind: FrameKind,
        header: &impl Message,
        payload: &[u8],
        room: impl FnOnce(usize) -> &'o mut BytesMut,
    ) -> Result<usize, ProtoError> {
        let start = Prefix::of(kind, header.encoded_len(), payload.len())?;
        let wire_len = start.wire_len();
        let out = room(wire_len);
        start.put(out);
        header.encode_raw(out);
        out.put_slice(payload);
        Ok(wire_len)
    }

    /// Returns the frame's kind.
    pub const fn kind(&self) -> FrameKind {
        self.kind
    }

    /// Returns the payload.
    pub const fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Consumes the frame and returns its payload.
    pub fn into_payload(self) -> Bytes {
        self.payload
    }

    /// Splits the frame into its [head](Self::head) and its payload.
    pub fn into_parts(self) -> (Bytes, Bytes) {
        (self.head, self.payload)
    }

    /// Returns the header bytes exactly as they were sent.
    pub fn header_bytes(&self) -> Bytes {
        self.head.slice(self.header_at..)
    }

    /// Borrows the header bytes.
    pub fn header_slice(&self) -> &[u8] {
        &self.head[self.header_at..]
    }

    /// Returns the bytes that precede the payload on the wire.
    pub const fn head(&self) -> &Bytes {
        &self.head
    }

    /// Returns the encoded size of a frame with the given header and payload lengths, without building it.
    pub const fn wire_len_with(kind: FrameKind, header_len: usize, payload_len: usize) -> usize {
        Prefix::unchecked(kind, header_len, payload_len).wire_len()
    }

    /// Returns the encoded size in bytes.
    pub fn wire_len(&self) -> usize {
        self.head.len() + self.payload.len()
    }

    /// Decodes the header as `M`, skipping unknown fields.
    ///
    /// # Errors
    /// Returns [`ProtoError::Header`] if the bytes are not a valid `M` or would need too much memory to
    /// decode.
    pub fn header<M: Message + Default>(&self) -> Result<M, ProtoError> {
        decode(self.header_bytes()).map_err(|cause| ProtoError::Header { kind: self.kind, cause })
    }

    /// Appends the whole frame to `out`.
    pub fn write_to(&self, out: &mut impl BufMut) {
        out.put_slice(&self.head);
        out.put_slice(&self.payload);
    }

    /// Copies the whole frame into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.wire_len());
        self.write_to(&mut out);
        out.freeze()
    }

    /// Splits a complete frame, whose length has been checked, into its parts.
    fn parse(mut frame: Bytes, length_bytes: usize) -> Result<Self, ProtoError> {
        let (kind, kind_bytes) = varint::get(&frame[length_bytes..]).ok_or(ProtoError::Malformed)?;
        let header_len_at = length_bytes + kind_bytes;
        let (header_len, len_bytes) = varint::get(&frame[header_len_at..]).ok_or(ProtoError::Malformed)?;
        if header_len > HEADER_BYTES_MAX as u64 {
            return Err(ProtoError::HeaderTooLong(header_len));
        }
        let header_at = header_len_at + len_bytes;
        let payload_at = header_at + header_len as usize;
        if payload_at > frame.len() {
            return Err(ProtoError::Malformed);
        }
        // A kind that overflows 32 bits is treated like any other unknown kind.
        let kind = FrameKind(u32::try_from(kind).unwrap_or(u32::MAX));
        if frame.len() - payload_at > kind.payload_bytes_max() {
            return Err(ProtoError::PayloadTooLong(frame.len() - payload_at));
        }
        Ok(Self { kind, head: frame.split_to(payload_at), header_at, payload: frame })
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header_bytes = self.head.len() - self.header_at;
        write!(f, "Frame({}, header {header_bytes} B, payload {} B)", self.kind, self.payload.len())
    }
}

/// Splits a byte stream into frames.
///
/// Feed it each chunk as it arrives, then take frames until none is left. A frame within a single chunk
/// shares that chunk's memory, and a frame that spans chunks is copied once. The decoder buffers at most one
/// incomplete frame, which is at most [`LARGE_FRAME_BYTES_MAX`] bytes in addition to the current chunk.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// The beginning of a frame that spans chunks.
    partial: BytesMut,
    /// The unread part of the current chunk.
    chunk: Bytes,
}

/// Maximum size of a varint.
const VARINT_BYTES_MAX: usize = 8;

/// Minimum size of an incomplete frame for which copying is deferred until the next chunk arrives.
const DEFER_COPY_BYTES_MIN: usize = 4 * 1024;

impl FrameDecoder {
    /// Adds the next chunk of the stream. Take all complete frames first, to avoid copying the rest of the
    /// previous chunk.
    pub fn feed(&mut self, chunk: Bytes) {
        if !self.chunk.is_empty() {
            self.buffer_chunk(chunk.len());
        }
        self.chunk = chunk;
    }

    /// Returns the next complete frame, or `None` if more data is needed.
    ///
    /// # Errors
    /// Fails if the frame is invalid. The decoder cannot resynchronise afterwards, so close the stream.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, ProtoError> {
        if self.partial.is_empty() {
            return self.next_in_chunk();
        }
        self.fill_partial(VARINT_BYTES_MAX);
        if frame_len(&self.partial)?.is_none() {
            // The length of a large frame is only valid for some kinds, so read the kind too.
            self.fill_partial(2 * VARINT_BYTES_MAX);
        }
        let Some((total, length_bytes)) = frame_len(&self.partial)? else { return Ok(None) };
        self.fill_partial(total);
        if self.partial.len() < total {
            return Ok(None);
        }
        let frame = self.partial.split_to(total).freeze();
        self.return_rest();
        Frame::parse(frame, length_bytes).map(Some)
    }

    /// Returns the number of buffered bytes that have not been returned as frames.
    pub fn pending_bytes(&self) -> usize {
        self.partial.len() + self.chunk.len()
    }

    fn next_in_chunk(&mut self) -> Result<Option<Frame>, ProtoError> {
        if let Some((total, length_bytes)) = frame_len(&self.chunk)?
            && self.chunk.len() >= total
        {
            let frame = self.chunk.split_to(total);
            return Frame::parse(frame, length_bytes).map(Some);
        }
        // Copy a short remainder now, so that it does not keep the whole packet in memory. Defer copying a
        // long one until the next chunk arrives, so that it is copied only once.
        if self.chunk.len() < DEFER_COPY_BYTES_MIN {
            self.buffer_chunk(0);
        }
        Ok(None)
    }

    /// Appends the current chunk to `partial`. `next` is the size of the chunk that has just arrived.
    fn buffer_chunk(&mut self, next: usize) {
        if self.partial.is_empty()
            && let Ok(Some((total, _))) = frame_len(&self.chunk)
        {
            // Reserve space for the whole frame, but only in proportion to the bytes received, because the
            // declared length is untrusted.
            self.partial.reserve(total.min(FRAME_PENDING_FACTOR * (self.chunk.len() + next)));
        }
        self.partial.extend_from_slice(&self.chunk);
        self.chunk.clear();
    }

    /// Moves bytes from the current chunk to `partial` until it holds `total` bytes or the chunk is empty.
    fn fill_partial(&mut self, total: usize) {
        let missing = total.saturating_sub(self.partial.len()).min(self.chunk.len());
        let received = self.partial.len() + missing;
        if received > self.partial.capacity() {
            // Doubling would copy the beginning more often, and could exceed the frame's size.
            let mut larger = BytesMut::with_capacity(total.min(FRAME_PENDING_FACTOR * received));
            larger.extend_from_slice(&self.partial);
            self.partial = larger;
        }
        self.partial.extend_from_slice(&self.chunk[..missing]);
        self.chunk.advance(missing);
    }

    /// Moves any bytes that were read past the end of a short frame from `partial` back to the chunk.
    fn return_rest(&mut self) {
        if self.partial.is_empty() {
            return;
        }
        if self.chunk.is_empty() {
            self.chunk = self.partial.split().freeze();
        } else {
            // Rare case: prepend the extra bytes (at most `VARINT_BYTES_MAX`) to the rest of the chunk.
            let rest = self.partial.split();
            let mut joined = BytesMut::with_capacity(rest.len() + self.chunk.len());
            joined.extend_from_slice(&rest);
            joined.extend_from_slice(&self.chunk);
            self.chunk = joined.freeze();
        }
    }
}

/// Returns the total length of the first frame in `bytes` and the size of its length field, or `None` if more
/// bytes are needed to check it.
fn frame_len(bytes: &[u8]) -> Result<Option<(usize, usize)>, ProtoError> {
    let Some((body, length_bytes)) = varint::get(bytes) else { return Ok(None) };
    if body > LARGE_FRAME_BYTES_MAX as u64 {
        return Err(ProtoError::FrameTooLong(body));
    }
    if body > FRAME_BYTES_MAX as u64 {
        let Some((kind, _)) = varint::get(&bytes[length_bytes..]) else { return Ok(None) };
        if kind != u64::from(FrameKind::PUBLISH.0) {
            return Err(ProtoError::FrameTooLong(body));
        }
    }
    Ok(Some((length_bytes + body as usize, length_bytes)))
}

#[cfg(test)]
#[path = "frame_test.rs"]
mod tests;
