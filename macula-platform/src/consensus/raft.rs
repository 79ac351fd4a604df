//! One Raft group: openraft on a [`LogStore`](crate::consensus::LogStore) and the mesh's streams.

mod appends;
mod candidacy;
pub(crate) mod codec;
mod error;
mod group;
mod held;
mod log;
mod network;
mod pace;
mod panicked;
mod propose;
mod pulse;
pub(crate) mod recovery;
mod restore;
mod server;
mod state;
mod types;

pub(crate) use candidacy::Claim;
pub use error::GroupError;
pub use group::{Group, GroupStatus, Roles, Timing};
pub(crate) use log::Kept;
pub(crate) use panicked::Panicked;
pub use state::LogEntry;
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
