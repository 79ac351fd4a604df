//! Size limits that every node enforces. Lengths are checked *before* any memory is allocated.
//!
//! These limits bound the memory that a peer can tie up with one frame. The frame itself takes at most
//! [`LARGE_FRAME_BYTES_MAX`], and its payload is shared without copying. The decoded header takes at most
//! [`DECODED_BYTES_PER_BYTE`] · header size + [`DECODED_BYTES_FREE`].

/// Maximum size of a frame's protobuf header, in bytes.
pub const HEADER_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a frame's payload, in bytes. This also limits calls and, by default, published messages.
pub const PAYLOAD_BYTES_MAX: usize = 1024 * 1024;

/// Maximum size of a frame, in bytes, excluding its length field.
pub const FRAME_BYTES_MAX: usize = HEADER_BYTES_MAX + PAYLOAD_BYTES_MAX + 32;

/// Maximum payload size of a published message, in bytes, and so the highest value of `pubsub.payload_bytes_max`.
///
/// Only a [`PUBLISH`](crate::FrameKind::PUBLISH) frame may exceed [`PAYLOAD_BYTES_MAX`], and only for a peer with
/// [`LARGE_MESSAGES`](crate::Capabilities::LARGE_MESSAGES).
pub const LARGE_PAYLOAD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a [`PUBLISH`](crate::FrameKind::PUBLISH) frame, in bytes, excluding its length field.
pub const LARGE_FRAME_BYTES_MAX: usize = FRAME_BYTES_MAX - PAYLOAD_BYTES_MAX + LARGE_PAYLOAD_BYTES_MAX;

/// Maximum size of a frame that batches several messages, in bytes. The receiver processes a batch in one go.
pub const SERIES_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of addresses in a [`Contact`](crate::Contact).
pub const CONTACT_ADDRS_MAX: usize = 8;

/// Maximum length of a topic or procedure name, in bytes. Holds an MQTT topic of 1,024 bytes that are all
/// [escaped](crate::spelling), and a link's prefix.
pub const NAME_BYTES_MAX: usize = 5 * 1024;

/// Maximum number of segments in a topic or procedure name. Pattern matchers need it to be below 64.
pub const NAME_SEGMENTS_MAX: usize = 48;

/// Maximum length of a name that every node accepts, even without
/// [`LARGE_MESSAGES`](crate::Capabilities::LARGE_MESSAGES), in bytes.
pub const BASE_NAME_BYTES_MAX: usize = 255;

/// Maximum number of segments in a name that every node accepts.
pub const BASE_NAME_SEGMENTS_MAX: usize = 16;

/// Returns whether a name or pattern exceeds [`BASE_NAME_BYTES_MAX`] or [`BASE_NAME_SEGMENTS_MAX`].
pub fn is_long_name(name: &str) -> bool {
    name.len() > BASE_NAME_BYTES_MAX
        || (name.len() > 2 * BASE_NAME_SEGMENTS_MAX && name.split('.').count() > BASE_NAME_SEGMENTS_MAX)
}

/// Maximum length of a realm name, in bytes.
pub const REALM_BYTES_MAX: usize = 63;

/// Maximum number of realms that a node can join.
pub const REALMS_MAX: usize = 64;

/// Number of length-delimited fields that any message may contain, regardless of its size.
pub const MESSAGE_ELEMENTS_FREE: usize = 256;

/// Number of message bytes required for each length-delimited field beyond [`MESSAGE_ELEMENTS_FREE`].
///
/// Without this limit, a repeated field of empty messages would take far more memory than its encoding.
pub const MESSAGE_BYTES_PER_ELEMENT: usize = 32;

/// Decoding a message of `n` bytes uses at most `n` times this value plus [`DECODED_BYTES_FREE`] bytes of
/// heap, for any input. A frame's payload is not copied and does not count.
///
/// The bound follows from `MESSAGE_ELEMENTS_FREE` and `MESSAGE_BYTES_PER_ELEMENT`. The largest element of a
/// repeated field takes about 300 bytes in memory, and a growing vector briefly holds both its old and its
/// new allocation, up to three times the size it needs. `tests/allocation.rs` checks the bound for every
/// message type.
pub const DECODED_BYTES_PER_BYTE: usize = 32;

/// The constant term of the bound described at [`DECODED_BYTES_PER_BYTE`], in bytes.
pub const DECODED_BYTES_FREE: usize = 256 * 1024;

/// Maximum ratio of allocated to received bytes for an incomplete frame.
///
/// The buffer grows with the received data and not with the declared length, so it never exceeds this
/// multiple of [`LARGE_FRAME_BYTES_MAX`].
pub const FRAME_PENDING_FACTOR: usize = 3;

/// Maximum number of bytes that [sealing](crate::Gate::seal) adds to a directory value.
pub const SEAL_BYTES_MAX: usize = 40;
