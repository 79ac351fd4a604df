//! The sans-IO state machines with which gateways agree on a session's owner, subscriptions and messages.
//!
//! All times are durations since the gateway started.

mod backlog;
mod epoch;
mod holders;
mod lapses;
mod order;
mod ownership;
mod positions;
mod report_log;
mod revisions;

pub(crate) use backlog::{
    Completed, DONE_MAX, Done, Holdings, SavedGaps, SessionBacklog, Shortfall, remove_covered,
};
pub use epoch::{Epoch, EpochClock};
pub(crate) use holders::{Holders, NAMES_MAX, NameHash, Names};
pub use lapses::{Due, Lapses, Processed};
pub(crate) use order::{OrderKey, merge_order, merged};
pub use ownership::{Claim, Decision, Duty, Leftover, Ownership};
pub use report_log::Excerpt;
pub(crate) use report_log::Unreported;
pub(crate) use revisions::{Revision, Revisions};
