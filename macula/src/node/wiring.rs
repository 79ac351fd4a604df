//! Adapters that build each component from the configuration and connect it to the node's layers.

pub(crate) mod admin;
pub(crate) mod anchors;
pub(crate) mod authorization;
#[cfg(feature = "coordination")]
pub(crate) mod capture;
pub(crate) mod certificates;
pub(crate) mod discovery;
pub(crate) mod durable;
pub(crate) mod enrolment;
pub(crate) mod enrolment_wait;
pub(crate) mod first_seeds;
pub(crate) mod gossip;
#[cfg_attr(not(feature = "coordination"), path = "wiring/no_groups.rs")]
pub(crate) mod groups;
pub(crate) mod multicast;
pub(crate) mod network;
pub(crate) mod renames;
pub(crate) mod restoration;
#[cfg(feature = "coordination")]
mod retained;
pub(crate) mod saved_members;
pub(crate) mod scope;
pub(crate) mod segments;
#[cfg(feature = "coordination")]
mod site_classifier;
pub(crate) mod sites;
#[cfg(feature = "coordination")]
pub(crate) mod state;
pub(crate) mod tags;
#[cfg(feature = "tunnel")]
pub(crate) mod tunnel;
pub(crate) mod upgrade;

/// The reserved tag with which a node without a scope says that it never offers to join a Raft group.
const NO_VOTE_TAG: &str = "@novote";
