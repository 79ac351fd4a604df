//! Topic aliases: short numbers that stand for a whole message header, apart from the sequence number.
//!
//! A publisher may assign an alias to a header. Later messages on the same lane carry only the alias, so they
//! are smaller and the receiver does not have to decode the header or look up subscribers again.

use bytes::Bytes;
use macula_proto::{NodeId, Permit, wire};

use crate::deliver::audience::Audience;
use crate::deliver::window::Slot;
use crate::message::{BadFrame, Incoming};

/// Number of aliases per lane. Aliases are numbered from 1, and reassigning one replaces its header.
pub(crate) const ALIASES_MAX: u32 = 1_024;

/// Maximum size in bytes of a header that can be given an alias.
pub(crate) const ALIASED_HEADER_BYTES_MAX: usize = 512;

/// A decoded message header, along with lookup results that later messages with this header can reuse.
#[derive(Debug)]
pub(crate) struct CachedHeader {
    /// The most recent message with this header. Its payload is cleared after delivery.
    pub(crate) incoming: Incoming,
    pub(crate) audience: Audience,
    /// Position of the topic in the deduplication window.
    pub(crate) slot: Option<Slot>,
    /// Whether the message was forwarded by a node other than its publisher.
    pub(crate) is_relayed: bool,
    /// Cached permission of the publisher to publish on this topic.
    pub(crate) permit: Permit,
}

/// The topic aliases of one lane.
#[derive(Debug, Default)]
pub(crate) struct TopicAliases(Vec<Option<Box<CachedHeader>>>);

impl CachedHeader {
    pub(crate) fn new(incoming: Incoming) -> Self {
        Self {
            incoming,
            audience: Audience::default(),
            slot: None,
            is_relayed: false,
            permit: Permit::default(),
        }
    }
}

impl TopicAliases {
    /// Resolves a header, registering its alias if it defines one. `bytes` is the header's encoded size.
    ///
    /// A header without an alias is not cached, and is stored in `other` instead.
    pub(crate) fn resolve<'h>(
        &'h mut self,
        from: NodeId,
        header: wire::Publish,
        bytes: usize,
        other: &'h mut Option<CachedHeader>,
    ) -> Result<&'h mut CachedHeader, BadFrame> {
        let number = header.number;
        if number == 0 {
            return Ok(other.insert(CachedHeader::new(Incoming::from_wire(from, header, Bytes::new())?)));
        }
        if number > ALIASES_MAX || bytes > ALIASED_HEADER_BYTES_MAX {
            return Err(BadFrame::Malformed);
        }
        let at = number as usize - 1;
        // A header without a topic refers to an alias defined earlier.
        if !header.topic.is_empty() {
            let cached = CachedHeader::new(Incoming::from_wire(from, header, Bytes::new())?);
            if self.0.len() <= at {
                self.0.resize_with(at + 1, || None);
            }
            self.0[at] = Some(Box::new(cached));
        }
        self.0.get_mut(at).and_then(Option::as_deref_mut).ok_or(BadFrame::Malformed)
    }
}
