//! Side effects of commands: notifications for watchers and writes for the log store.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};

use super::names::{ElectionName, LockName, LogName};
use super::position::{FencingToken, LogId, LogIndex, LogOffset, RequestId, SessionId};

/// The side effects of one or more commands, to be carried out by the caller.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// Notifications for watchers, in order.
    pub changes: Vec<Change>,
    /// Writes for the log store, in order. They must become durable together with the state.
    pub writes: Vec<LogWrite>,
}

/// A notification for watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// An election's leader, or the leader's value, changed.
    Election {
        /// Index of the command that caused the change.
        at: LogIndex,
        /// The election.
        election: ElectionName,
        /// The new leader, if any.
        leader: Option<Leader>,
    },
    /// A lock request was granted or has ended.
    Lock {
        /// Index of the command that caused the change.
        at: LogIndex,
        /// The lock.
        lock: LockName,
        /// The session that made the request.
        session: SessionId,
        /// The request.
        request: RequestId,
        /// The request's new state.
        change: LockChange,
    },
    /// A session opened or ended. Its elections and locks are reported separately.
    Session {
        /// Index of the command that caused the change.
        at: LogIndex,
        /// The session.
        session: SessionId,
        /// The node that owns the session.
        owner: NodeId,
        /// The session's new state.
        change: SessionChange,
    },
    /// A log was created, appended to, trimmed or deleted, or one of its consumers was opened or deleted.
    Log {
        /// Index of the command that caused the change.
        at: LogIndex,
        /// The log.
        log: LogName,
        /// Distinguishes the log from earlier ones of the same name.
        id: LogId,
        /// The first and next offsets, or `None` if the log was deleted.
        bounds: Option<(LogOffset, LogOffset)>,
    },
}

/// The leader of an election.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// The leader's session.
    pub session: SessionId,
    /// The session's node.
    pub owner: NodeId,
    /// The value that the leader campaigns with.
    pub value: Bytes,
    /// The fencing token of this leadership.
    pub token: FencingToken,
}

/// A state change of a lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockChange {
    /// The lock was granted.
    Granted {
        /// Shared or exclusive.
        mode: LockMode,
        /// The fencing token of the grant.
        token: FencingToken,
    },
    /// The lock was released, or lost with its session.
    Released,
    /// The queued request was withdrawn, or its session ended.
    Withdrawn,
}

/// A state change of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionChange {
    /// The session was opened.
    Opened {
        /// The session's time to live.
        ttl: Duration,
    },
    /// The owner closed the session.
    Closed,
    /// No keep-alive arrived in time.
    Expired,
    /// The session was ended by a quorum-loss recovery.
    Lost,
}

/// An idempotent write to the log store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogWrite {
    /// Stores an entry.
    Put {
        /// The log.
        log: LogId,
        /// The entry's offset.
        offset: LogOffset,
        /// Time of the append by the leader's wall clock, adjusted to be monotonic.
        stamp: UnixMillis,
        /// The payload.
        entry: Bytes,
    },
    /// Deletes all entries before `up_to`.
    Trim {
        /// The log.
        log: LogId,
        /// The first offset to keep.
        up_to: LogOffset,
    },
    /// Deletes the log and all of its entries.
    Drop {
        /// The log.
        log: LogId,
    },
}

/// The mode in which a lock is held.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LockMode {
    /// Held together with other shared holders.
    Shared,
    /// Held by a single holder.
    Exclusive,
}
