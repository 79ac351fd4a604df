//! The sans-IO state machines with which gateways agree on a session's owner, subscriptions and messages.
//!
//! All times are durations since the gateway started.

mod backlog;
mod convergence;
mod epoch;
mod handover;
mod holders;
mod lapses;
mod lost;
mod order;
mod ownership;
mod report_log;
mod revisions;
mod runs;
mod shortfall;
mod spans;

pub(crate) use backlog::{DONE_MAX, Done, SessionBacklog};
pub(crate) use convergence::{Convergence, Difference, NextRound, ReplicaFacts, RoundOutcome};
pub use epoch::{Epoch, EpochClock};
pub(crate) use handover::{FoundCopy, HandoverPlan, OwnCopy};
pub(crate) use holders::{Holders, NAMES_MAX, NameHash, Names};
pub use lapses::{Due, Lapses, Processed};
pub(crate) use lost::{LostMessages, Reporter};
pub(crate) use order::{OrderKey, merge_order, merged};
pub use ownership::{Claim, Decision, Duty, Leftover, Ownership};
pub use report_log::Excerpt;
pub(crate) use report_log::Unreported;
pub(crate) use revisions::{Revision, Revisions};
pub(crate) use runs::Runs;
pub(crate) use shortfall::Shortfall;
pub(crate) use spans::{Completed, Holdings, remove_covered, uncovered};
