//! Messages of the tree protocol, and the effects that the state machine emits.

use macula_proto::{Contact, NodeId};

/// Maximum number of spans in one announcement or request.
pub const SPANS_MAX: usize = 64;

/// Maximum number of messages in one span.
pub const SPAN_NUMBERS_MAX: u64 = 256;

/// Maximum number of contacts in one control message.
pub const CONTACTS_MAX: usize = 8;

/// Value of [`Span::hops`] when the hop count is not reported.
pub const HOPS_UNKNOWN: u32 = u32::MAX;

/// Identifies a gapless sequence of messages from one publisher in one tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// The publisher.
    pub origin: NodeId,
    /// Random value, regenerated whenever the publisher restarts its numbering.
    pub run: u64,
}

/// An inclusive range of message numbers in one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The stream that the messages belong to.
    pub stream: StreamId,
    /// The first number.
    pub first: u64,
    /// The last number.
    pub last: u64,
    /// Hop count of the last message at the announcing node. Used only by older versions, which ignore
    /// [`HOPS_UNKNOWN`].
    pub hops: u32,
    /// Whether the sender would normally have pushed these messages, but only announces them because it
    /// received them late, on request.
    pub late: bool,
}

/// Message content, which is opaque to the state machine apart from its size.
pub trait Body: Clone {
    /// Returns the size in bytes.
    fn bytes(&self) -> usize;
}

/// A message broadcast through a tree (`GOSSIP` in Plumtree).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gossip<M> {
    /// The stream that the message belongs to.
    pub stream: StreamId,
    /// Position in the stream, counted from 1 without gaps.
    pub number: u64,
    /// Lowest message number that was published in the few seconds before this message. A node that is new to
    /// the stream starts from that number.
    pub since: u64,
    /// Whether the publisher was sending direct copies outside the tree shortly before this stream began.
    pub continued: bool,
    /// Number of hops travelled so far.
    pub hops: u32,
    /// Whether this copy answers a request.
    pub answer: bool,
    /// The content.
    pub body: M,
}

/// A control message between the members of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlMessage {
    /// Requests a link (`NEIGHBOR` in HyParView).
    Ask {
        /// Whether the sender has no links, in which case the request must not be refused.
        urgent: bool,
    },
    /// Accepts a link request.
    Accept,
    /// Refuses a link request because the active view is full.
    Refuse {
        /// Other nodes to try.
        others: Vec<Contact>,
    },
    /// Closes the link, or reports that none exists.
    Leave,
    /// Asks the receiver, which has pushed a duplicate, to only announce messages from now on (`PRUNE`).
    Prune,
    /// Announces available messages (`IHAVE`). An empty list serves as a keep-alive.
    Have(Vec<Span>),
    /// Requests messages, and optionally eager push (`GRAFT`).
    Want {
        /// The requested messages. An empty span (`last < first`) only identifies a publisher.
        spans: Vec<Span>,
        /// Whether to also push future messages from the publishers in `spans`, or from all publishers if
        /// `spans` is empty.
        graft: bool,
    },
    /// Shares a sample of the sender's peers (`SHUFFLE` in HyParView).
    Others {
        /// The sampled peers.
        others: Vec<Contact>,
        /// Whether the receiver should reply with its own sample.
        reply: bool,
    },
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<M> {
    /// Send a control message.
    Tell {
        /// The recipient.
        to: Contact,
        /// The control message.
        word: ControlMessage,
    },
    /// Send a message.
    Push {
        /// The recipients.
        to: Vec<NodeId>,
        /// The message, whose `hops` includes this hop.
        parcel: Gossip<M>,
    },
    /// Deliver a message to local subscribers. Each stream is delivered in order, without duplicates.
    Deliver(Gossip<M>),
    /// Supply more contacts: the node has no links and no candidates left.
    Alone,
}
