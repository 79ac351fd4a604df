//! A server's knowledge of its sites: their last reports, and when to ask them again.

pub mod encoding;
pub mod roster;
pub mod schedule;
pub mod state;
