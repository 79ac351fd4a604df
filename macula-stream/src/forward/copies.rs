//! Sends a message once although the streams of several subscriptions carry it to the same peer.
//!
//! ```text
//!   publisher                                        subscriber
//!     stream A: the message, `references: 1` ─────▶  keeps a copy
//!               ◀──────────────────────────────────  DURABLE_STORED
//!     stream B: `is_reference` ───────────────────▶  restores the message, and frees the copy
//! ```
//!
//! Both sides have a [queue] of the copies that each subscription has brought, and evict the oldest ones at the same
//! limit. A reference that finds no copy ends its stream, and the next one carries the messages.

mod kept;
mod queue;
mod sent;

pub(super) use self::kept::KeptCopies;
pub(super) use self::sent::{CopySender, Referrer, SentCopies};

#[cfg(test)]
#[path = "copies_test.rs"]
mod tests;
