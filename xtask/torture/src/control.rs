//! The control protocol between the driver and a node.

use std::net::SocketAddr;
use std::time::Duration;

use macula::coordination::GroupStatus;
use macula::testing::{LineFaults, NodeStore};
use macula_transport::AnyTransport;
use serde::{Deserialize, Serialize};

use crate::clock::NodeClock;
use crate::disk::{Condition, Disk};
use crate::work::Worker;

/// A request from the driver, which the node answers with a [`Status`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Drop all packets to these nodes.
    Cut(Vec<SocketAddr>),
    /// Delay packets to these nodes by the given number of milliseconds.
    Slow(Vec<SocketAddr>, u64),
    /// End all network faults.
    Heal,
    /// Move the clock by the given number of milliseconds.
    Jump(i64),
    /// Set the condition of the disk.
    Disk(Condition),
    /// Only report the status.
    Status,
    /// Read every log to its end.
    ReadAll,
    /// Shut down gracefully.
    Stop,
}

/// A node's fault counters and Raft role.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    /// Number of packets dropped by injected faults.
    pub(crate) lost: u64,
    /// Number of packets delayed by injected faults.
    pub(crate) late: u64,
    /// Number of writes and syncs that failed or were delayed.
    pub(crate) disk_faults: u64,
    /// Whether the node is a voter in a stable configuration.
    pub(crate) votes: bool,
    /// Whether the node is the Raft leader.
    pub(crate) leads: bool,
    /// Whether the request succeeded.
    pub(crate) done: bool,
}

/// Handles to the node's fault-injecting components.
#[derive(Clone)]
pub(crate) struct FaultHandles {
    pub(crate) lines: LineFaults,
    pub(crate) clock: NodeClock,
    pub(crate) disk: Disk,
}

impl Request {
    /// Executes the request and returns the resulting status.
    pub(crate) async fn execute(
        self,
        worker: &Worker<AnyTransport, NodeStore>,
        handles: &FaultHandles,
    ) -> Status {
        let mut done = true;
        match self {
            Self::Cut(to) => to.into_iter().for_each(|to| handles.lines.cut(to)),
            Self::Slow(to, millis) => {
                to.into_iter().for_each(|to| handles.lines.slow(to, Duration::from_millis(millis)));
            }
            Self::Heal => handles.lines.heal(),
            Self::Jump(millis) => handles.clock.jump(millis),
            Self::Disk(condition) => handles.disk.set(condition),
            Self::ReadAll => done = worker.read_all().await,
            Self::Status | Self::Stop => {}
        }
        let member = worker.service.status().pop().and_then(|group| group.member);
        let votes = |member: &GroupStatus| member.voters.contains(&member.me) && !member.is_changing;
        Status {
            lost: handles.lines.lost(),
            late: handles.lines.late(),
            disk_faults: handles.disk.faults(),
            votes: member.as_ref().is_some_and(votes),
            leads: member.as_ref().is_some_and(GroupStatus::is_leader),
            done,
        }
    }
}
