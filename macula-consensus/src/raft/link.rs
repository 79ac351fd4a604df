//! The connection from the local member to another one.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::NodeId;
use macula_transport::Transport;
use openraft::RaftMetrics;
use openraft::errors::{NetworkError, RPCError, Timeout};
use openraft::network::RPCTypes;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::candidacy::ElectionState;
use super::state::LogEntries;
use super::types::{Types, VoterId};
use crate::{GroupId, LogStore};

pub(super) type Rpc<T> = Result<T, RPCError<Types>>;

/// A test of whether a node may receive the log, given the current voters.
pub(crate) type RecipientFilter = Box<dyn Fn(NodeId, &[VoterId]) -> bool + Send + Sync>;

/// The local member's state, shared by all of its links.
pub(crate) struct LocalMember<T, S> {
    pub(crate) group: GroupId,
    pub(crate) me: VoterId,
    pub(crate) transport: T,
    pub(crate) log_entries: LogEntries<S>,
    /// End index of the local log.
    pub(crate) log_end: watch::Receiver<u64>,
    /// The engine's metrics, set once it has started.
    pub(crate) metrics: OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>,
    pub(crate) election_state: ElectionState,
    pub(crate) recipients: RecipientFilter,
}

/// The RPC client for one other member.
pub(crate) struct Link<T: Transport, S> {
    pub(super) local: Arc<LocalMember<T, S>>,
    pub(super) to: VoterId,
    /// Whether the link carries only heartbeats.
    pub(super) is_heartbeat: bool,
    /// The append stream, kept for reuse. The mutex is never locked and only makes the link `Sync` for
    /// openraft.
    pub(super) appends: Mutex<Option<(T::Tx, T::Rx)>>,
}

pub(super) fn broken(cause: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&cause))
}

pub(super) fn over() -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string("the stream ended before the answer"))
}

impl<T: Transport, S: LogStore> Link<T, S> {
    pub(super) fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<Types> {
        Timeout { action, id: self.local.me, target: self.to, timeout }.into()
    }
}
