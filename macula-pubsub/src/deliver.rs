//! The receive path, from a peer's frame to each subscription's queue.
//!
//! ```text
//!   receive.rs          checks permissions and drops duplicates (window.rs)
//!     ├ alias.rs        resolves topic aliases to cached headers
//!     ├ run.rs          splits a frame into messages
//!     └ audience.rs     finds the matching subscriptions in local.rs
//!         └ mailbox.rs  bounded queue of one subscription ──▶ subscription.rs, the public handle
//!   receipt.rs, acks.rs track and acknowledge the outcome of delivery
//!   wakeups.rs          wakes a subscriber once for a batch of local messages
//!   partial.rs          filters the topics of a partly allowed pattern
//!   dedup.rs            deduplicates by message id, across publishers
//! ```

pub(crate) mod acks;
pub(crate) mod alias;
pub(crate) mod audience;
pub(crate) mod coverage;
pub(crate) mod dedup;
pub(crate) mod feed;
pub(crate) mod inbox;
pub(crate) mod local;
pub(crate) mod mailbox;
pub(crate) mod partial;
pub(crate) mod queue;
pub(crate) mod receipt;
pub(crate) mod receive;
pub(crate) mod run;
pub(crate) mod stored;
pub(crate) mod subscription;
pub(crate) mod wakeups;
pub(crate) mod window;
