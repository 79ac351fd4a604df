//! Records the nodes whose messages pass through the queues.

use macula_proto::NodeId;

use crate::store::{CAUGHT_UP_KEY, HELD_KEY, Ledger};

/// Precedes the ids under [`HELD_KEY`], since an empty value would erase the key.
const HELD_MARKER: u8 = 1;

/// The nodes that get a message from the queues, and not at its publication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Deferral {
    /// A new node defers for all nodes but those that have caught up.
    AllBut(Vec<NodeId>),
    /// A restored node defers for those whose subscriptions it can learn only from themselves.
    Only(Vec<NodeId>),
}

impl Deferral {
    pub(crate) const NONE: Self = Self::Only(Vec::new());

    pub(crate) fn load(ledger: &Ledger) -> Self {
        let parse =
            |ids: &[u8]| ids.chunks(size_of::<NodeId>()).filter_map(|id| NodeId::try_from(id).ok()).collect();
        match ledger.metadata_at(HELD_KEY).split_first() {
            Some((_, held)) => Self::Only(parse(held)),
            None => Self::AllBut(parse(ledger.metadata_at(CAUGHT_UP_KEY))),
        }
    }

    pub(super) fn save(&self, ledger: &mut Ledger) {
        let (key, mut value, ids) = match self {
            Self::AllBut(ids) => (CAUGHT_UP_KEY, Vec::new(), ids),
            Self::Only(ids) => (HELD_KEY, vec![HELD_MARKER], ids),
        };
        value.extend(ids.iter().flat_map(NodeId::as_bytes));
        ledger.set_metadata(key, value);
    }

    pub(crate) fn includes(&self, node: &NodeId) -> bool {
        match self {
            Self::AllBut(ids) => !ids.contains(node),
            Self::Only(ids) => ids.contains(node),
        }
    }

    /// Records that `nodes` have caught up.
    pub(super) fn exclude(&mut self, nodes: &[NodeId]) {
        match self {
            Self::AllBut(ids) => ids.extend_from_slice(nodes),
            Self::Only(ids) => ids.retain(|id| !nodes.contains(id)),
        }
    }
}
