//! Input and output types of a [`Node`](super::Node).

use std::time::Duration;

use macula_proto::{Contact, Key, Timestamp, UnixMillis};

use super::super::lookup::LookupTrace;
use super::super::message::{Request, Response};
use crate::{Announced, DirectoryError, Found};

/// The current monotonic and wall-clock time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time, used for local timers.
    pub at: Timestamp,
    /// Wall-clock time, used for timestamps that other nodes read.
    pub unix: UnixMillis,
}

/// Identifier of a command, chosen by the caller and returned with the command's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Op(pub u64);

/// Identifier of an inbound request, chosen by the caller and returned with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo(pub u64);

/// Identifier of an outbound request. Ids are never reused, so late responses are ignored safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub(super) u64);

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// Send a request to `to`. Pass the response to [`Node::on_response`](super::Node::on_response), or call
    /// [`Node::on_failure`](super::Node::on_failure) on failure. The state machine gives up on its own after
    /// `timeout`.
    Send {
        /// Identifier to pass back with the response or failure.
        id: RequestId,
        /// The destination node.
        to: Contact,
        /// The request to send.
        request: Request,
        /// Time after which a response is ignored.
        timeout: Duration,
    },
    /// Answer an incoming request.
    Reply {
        /// The request being answered.
        to: ReplyTo,
        /// The response to send.
        response: Response,
    },
    /// Publish a new result or error to the watches of a key.
    Watched {
        /// The watched key.
        key: Key,
        /// The new result or error.
        found: Result<Found, DirectoryError>,
    },
    /// Return the result of a command.
    Done {
        /// The command that completed.
        op: Op,
        /// The result of the command.
        outcome: Done,
    },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Done {
    /// Result of [`Node::announce`](super::Node::announce).
    Announced(Result<Announced, DirectoryError>),
    /// Result of [`Node::withdraw`](super::Node::withdraw).
    Withdrawn(Result<(), DirectoryError>),
    /// Result of [`Node::find`](super::Node::find).
    Found(Result<Found, DirectoryError>),
    /// Result of [`Node::find_node`](super::Node::find_node).
    Nodes(Result<LookupTrace, DirectoryError>),
    /// Result of [`Node::trace`](super::Node::trace).
    Traced(Result<(LookupTrace, Found), DirectoryError>),
    /// Result of [`Node::bootstrap`](super::Node::bootstrap), with the number of contacts in the routing
    /// table.
    Bootstrapped(Result<usize, DirectoryError>),
}

/// The reason that an outbound request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The peer cannot be reached, did not answer in time, or sent an invalid response.
    Peer,
    /// This node was too busy to send the request, so the peer is not at fault.
    Local,
}
