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
mod orders;
mod reconcile;
mod registry;
mod table;

pub(crate) use self::gossip::Gossip;
pub(crate) use self::matcher::Matcher;
pub(crate) use self::table::{Announcement, Table};

/// Maximum number of durable subscriptions on one node.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;
