//! Counts the messages that a node publishes to its own subscriptions, so that a restored node can tell how many it has lost.
//!
//! Ordinals reveal the lost messages of other publishers. For its own, the node leaves a tally with those publishers in its
//! acknowledgements, and they return it when they open a stream.

use bytes::{Buf as _, Bytes};

use super::record::{Origin, Reader, Run, Tally};

impl Tally {
    pub(crate) fn to_bytes(self) -> Bytes {
        [self.run.to_be_bytes(), self.messages.to_be_bytes()].concat().into()
    }

    pub(crate) fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        Some(Self { run: bytes.try_get_u64().ok()?, messages: bytes.try_get_u64().ok()? })
    }

    /// Returns the tally as the position of a publisher without an id, which is how a reader stores it.
    pub(crate) fn to_origin(self) -> Origin {
        Origin { run: self.run, sequence: self.messages, ..Origin::default() }
    }
}

impl Reader {
    /// Returns the number of this node's own messages that the reader has queued in `run`.
    pub(crate) fn tally(&self, run: u64) -> Tally {
        let known = self.own_runs().iter().rfind(|known| known.id == run);
        Tally { run, messages: known.map_or(0, |known| known.sequence) }
    }

    pub(super) fn own_runs(&self) -> &[Run] {
        self.sources.get(&Origin::default().source_key()).map_or(&[], |source| &source.runs)
    }
}
