//! A single Raft group, built on openraft, a [`LogStore`](crate::LogStore) and mesh streams.

mod appends;
mod candidacy;
pub(crate) mod codec;
mod entries;
mod error;
mod follower_offset;
mod group;
mod link;
mod log;
mod network;
mod pace;
mod panicked;
mod propose;
mod quiet;
pub(crate) mod recovery;
mod restore;
mod roles;
mod server;
mod state;
mod ticker;
mod timing;
mod types;

pub(crate) use candidacy::Claim;
pub use error::GroupError;
pub use group::{Group, GroupStatus};
pub(crate) use link::RecipientFilter;
pub(crate) use log::DurableState;
pub(crate) use panicked::Panicked;
pub use roles::Roles;
pub use state::LogEntry;
pub use timing::Timing;
pub use types::VoterId;
pub(crate) use types::{Lead, Position};

#[cfg(test)]
#[path = "raft/store_test.rs"]
mod store_tests;

#[cfg(test)]
#[path = "raft/state_test.rs"]
mod state_tests;

#[cfg(test)]
#[path = "raft/group_test.rs"]
mod group_tests;
