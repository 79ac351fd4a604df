//! Tracks the durable subscriptions of all nodes in the mesh.
//!
//! ```text
//!   local subscriptions ─▶ signed announcement ─▶ table ◀══ gossip ══▶ the other nodes' tables
//!                                                   │
//!                                                   ▼
//!                                one reader per subscription ─▶ matcher
//! ```

mod gossip;
mod matcher;
mod registry;
mod table;

use macula_proto::{Access, Action, Forbidden, Gate, Name, NodeId, Realm};

pub(crate) use self::gossip::Gossip;
pub(crate) use self::matcher::Matcher;
pub(crate) use self::table::{Announcement, Table};

/// Maximum number of durable subscriptions on one node.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;

/// Checks that `peer` is allowed to subscribe durably to `pattern`.
pub(crate) fn check_subscriber(
    gate: &dyn Gate,
    peer: NodeId,
    realm: &Realm,
    pattern: &str,
) -> Result<(), Forbidden> {
    gate.check(Access { peer, realm, action: Action::Subscribe(pattern) })?;
    gate.check(Access { peer, realm, action: Action::SubscribeDurably(pattern) })
}

/// Like [`check_subscriber`], but for a gateway, whose pattern only has to be allowed for `topic`, or for any topic if
/// that is `None`.
pub(crate) fn check_gateway(
    gate: &dyn Gate,
    peer: NodeId,
    realm: &Realm,
    pattern: &str,
    topic: Option<&Name>,
) -> Result<(), Forbidden> {
    for action in [Action::Subscribe(pattern), Action::SubscribeDurably(pattern)] {
        let access = Access { peer, realm, action };
        if let Err(forbidden) = gate.check(access)
            && !gate.allows_part(access, topic)
        {
            return Err(forbidden);
        }
    }
    Ok(())
}
