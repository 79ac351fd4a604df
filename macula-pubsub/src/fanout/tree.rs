//! Broadcast trees, which deliver a message to thousands of nodes while each node forwards only a few copies.
//!
//! ```text
//!   publisher ──▶ ○ ──▶ ○ ──▶ ○        ──▶  eager push: this publisher's tree
//!                 │     ┆     ┆        ┄┄▶  lazy push: announcements, for repair
//!                 ▼     ▼     ▼
//!                 ○ ┄┄▶ ○ ──▶ ○
//! ```
//!
//! [`Tree`] is a sans-IO state machine for one member, based on Plumtree over a HyParView overlay. It
//! maintains links to a few random peers, tracks which links are eager for each publisher, requests missing
//! messages, and delivers each publisher's messages in order. Message content is opaque to it.
//!
//! # Bounds
//! [`TreeConfig`] limits the number of links, known peers and publishers, and of buffered, cached and missing
//! messages. Input from peers can displace entries, but never causes these limits to be exceeded. A message
//! that is still missing after [`give_up`](TreeConfig::give_up) is counted as lost and skipped.
//!
//! # Example
//! ```
//! use macula_proto::{Contact, NodeId, Timestamp};
//! use macula_pubsub::tree::{Body, ControlMessage, Effect, Gossip, StreamId, Tree, TreeConfig, TreeMetrics};
//!
//! #[derive(Clone, Debug, PartialEq)]
//! struct Text(&'static str);
//! impl Body for Text {
//!     fn bytes(&self) -> usize {
//!         self.0.len()
//!     }
//! }
//!
//! let contact = |n| Contact { id: NodeId::from_bytes([n; 32]), addrs: Vec::new() };
//! let now = Timestamp::ZERO;
//! let mut out = Vec::new();
//! let mut tree = Tree::new(now, contact(1), TreeConfig::default(), TreeMetrics::default(), 7);
//! tree.on_control(now, &contact(2), ControlMessage::Ask { urgent: true }, &mut out);
//! assert_eq!(out, [Effect::Tell { to: contact(2), word: ControlMessage::Accept }]);
//!
//! // The neighbour asks for eager push.
//! tree.on_control(now, &contact(2), ControlMessage::Want { spans: Vec::new(), graft: true }, &mut out);
//! out.clear();
//! let stream = StreamId { origin: contact(1).id, run: 1 };
//! let body = Text("hello");
//! let hello = Gossip { stream, number: 1, since: 1, continued: false, hops: 0, answer: false, body };
//! tree.publish(now, hello.clone(), &mut out);
//! assert_eq!(out, [Effect::Push { to: vec![contact(2).id], parcel: Gossip { hops: 1, ..hello } }]);
//! ```

mod cache;
mod config;
mod effect;
mod links;
mod machine;
mod metrics;
mod peers;
mod reorder;
mod repair;
mod stream;

pub(crate) use cache::Cache;
pub use config::TreeConfig;
pub use effect::{
    Body, CONTACTS_MAX, ControlMessage, Effect, Gossip, HOPS_UNKNOWN, SPAN_NUMBERS_MAX, SPANS_MAX, Span,
    StreamId,
};
pub use machine::{LinkInfo, Tree};
pub use metrics::TreeMetrics;

#[allow(deprecated, reason = "re-exports the former names")]
pub use crate::deprecated::{Parcel, Word};
