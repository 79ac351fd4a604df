//! Core types of the Macula mesh: ids, keys, names, wire messages and the frame codec.
//!
//! ```text
//!   NodeId  = SHA-256(public key)          Name   = "be.cortexiq.home.kitchen"
//!   Key     = SHA-256(domain, realm, name) Realm  = "default"
//!
//!   Frame   = length · kind · header length · header (protobuf) · payload (raw bytes)
//! ```
//!
//! This crate is synchronous and performs no I/O. Decoding allocates at most a small multiple of the size of
//! the input (see [`limits`]).
//!
//! ```
//! use bytes::Bytes;
//! use macula_proto::{Frame, FrameDecoder, FrameKind, wire};
//!
//! let frame = Frame::new(FrameKind::LANE_OPEN, &wire::LaneOpen { lane: 1 }, Bytes::from_static(b"tail"))?;
//!
//! let mut decoder = FrameDecoder::default();
//! decoder.feed(frame.to_bytes());
//! let back = decoder.next_frame()?.expect("one whole frame was fed");
//! assert_eq!(back.header::<wire::LaneOpen>()?.lane, 1);
//! assert_eq!(back.payload().as_ref(), b"tail");
//! # Ok::<(), macula_proto::ProtoError>(())
//! ```
//!
//! This crate must not depend on sockets, tasks or any particular policy.

#![warn(missing_debug_implementations)]

mod backoff;
mod causes;
mod clock;
mod contact;
mod debug;
#[doc(hidden)]
pub mod erase;
mod event;
mod frame;
mod gate;
mod id;
mod keys;
pub mod limits;
mod liveness;
mod message;
mod misspelling;
mod name;
mod network;
#[doc(hidden)]
pub mod pacing;
#[doc(hidden)]
pub mod patterns;
mod rate_limit;
mod realm;
mod series;
mod small_map;
#[doc(hidden)]
pub mod sort;
pub mod spelling;
mod text_form;
mod timers;
mod varint;
mod version;

/// Wire messages, generated from `proto/*.proto` by `cargo xtask wire`.
///
/// The fields are documented in those files and in `docs/internals/protocol.md`. Later versions may add fields, so
/// construct messages with `..Default::default()`.
#[allow(missing_docs, clippy::all, clippy::use_self, unused_qualifications, unreachable_pub)]
pub mod wire {
    include!("wire/macula.v1.rs");

    impl DurableDefinition {
        /// Returns whether the owner subscribes on behalf of clients, as a gateway does.
        pub const fn is_proxy(&self) -> bool {
            self.is_gateway
        }
    }
}

pub use backoff::Backoff;
pub use clock::{Clock, PublicationTime, SystemClock, Timestamp, UnixMillis};
pub use contact::{Contact, ContactError, decode_addrs, encode_addrs};
pub use event::{Events, LayerEvent, Severity};
pub use frame::{Frame, FrameDecoder, FrameKind, ProtoError, Service};
pub use gate::{Access, Action, AllowAll, Forbidden, Gate, Object, Permit, UNCOUNTED};
pub use id::{Distance, IdError, Key, NodeId};
pub use keys::{
    Domain, Ed25519Verifier, KeyError, PublicKey, SecretKey, Signature, SignedBytes, SignedError, Signer,
    Verifier, open, seal,
};
pub use liveness::{Liveness, Unwatched};
pub use message::{MessageError, decode};
pub use misspelling::Misspelling;
pub use name::{Name, NameError};
pub use network::{IdPrefix, NETWORK_TAG, NetworkInfo, Reachability};
pub use rate_limit::{RateLimit, RateLimiter};
pub use realm::{Realm, RealmError};
pub use series::{OpenSeries, Part, Series, SeriesBuilder, SeriesKinds, first_payload, next_payload};
pub use small_map::SmallMap;
pub use timers::Timers;
pub use version::{ALPN, Capabilities, Version, VersionRange};
