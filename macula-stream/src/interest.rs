//! Tracks the durable subscriptions of all nodes in the mesh.
//!
//! ```text
//!   local subscriptions ─▶ signed announcement ─▶ table ◀══ gossip ══▶ the other nodes' tables
//!                                                   │
//!                                                   ▼
//!                                one reader per subscription ─▶ matcher
//! ```
//!
//! Subscriptions are gossiped instead of being looked up in the directory, because a site must know them when
//! it publishes on a new topic while offline.

mod adoption;
mod announcement;
mod assignment;
mod directives;
mod discard;
mod gossip;
mod matcher;
mod namesakes;
mod reconcile;
mod registry;
mod replacement;
mod table;

#[cfg(feature = "testing")]
pub(crate) use self::announcement::Amendment;
pub(crate) use self::announcement::Announcement;
pub(crate) use self::assignment::Assignments;
pub(crate) use self::discard::Reach;
pub(crate) use self::gossip::{Gossip, GossipSources};
pub(crate) use self::matcher::{Matcher, Matches};
pub(crate) use self::namesakes::Namesakes;
pub(crate) use self::registry::{Registry, find_subscription};
pub(crate) use self::replacement::Replacement;
pub(crate) use self::table::Table;

/// Maximum number of durable subscriptions on one node.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;
