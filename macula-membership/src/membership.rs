//! The [`Membership`] trait.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use macula_transport::{Target, TransportError};

use crate::{EventReceiver, Member, Tags, TagsError};

/// One node's view of the members of a mesh. Clones are cheap and refer to the same node.
///
/// # Guarantees
/// - A snapshot contains this node (until it leaves) and every live or suspected member, sorted by id.
/// - Snapshots reflect an event by the time a subscriber receives it.
/// - A member's contact, tags and leave are signed by that member and cannot be forged.
/// - A member that was wrongly declared dead, or that restarts with the same id, becomes alive again.
pub trait Membership: Clone + Send + Sync + 'static {
    /// Returns this node's member entry.
    fn local(&self) -> Member;

    /// Returns a snapshot of all live and suspected members.
    fn members(&self) -> Arc<[Member]>;

    /// Subscribes to future membership events.
    fn subscribe(&self) -> EventReceiver;

    /// Joins the mesh through any of `seeds`.
    ///
    /// Returns once the member list of the first responding seed has been merged, and keeps trying the other
    /// seeds in the background. The seeds are retried whenever this node becomes isolated. If `seeds` is
    /// empty or names only this node, the call succeeds and starts a new mesh.
    ///
    /// # Errors
    /// [`MembershipError::Unreachable`] if no seed responded.
    fn join(&self, seeds: Vec<Target>) -> impl Future<Output = Result<Joined, MembershipError>> + Send;

    /// Leaves the mesh and waits for the neighbours to acknowledge it.
    ///
    /// # Errors
    /// [`MembershipError::GoodbyeUnheard`] if acknowledgements are missing after `timeout`. The node has
    /// still left.
    fn leave(&self, timeout: Duration) -> impl Future<Output = Result<(), MembershipError>> + Send;

    /// Replaces this node's tags and announces them to the mesh.
    ///
    /// # Errors
    /// [`MembershipError::Tags`] if the tags exceed the limits, or [`MembershipError::Unsupported`] if the
    /// implementation has no tags. The current tags are left unchanged.
    fn set_tags(&self, tags: Tags) -> Result<(), MembershipError>;
}

/// The result of joining.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Joined {
    /// Number of seeds whose member list was merged. This is 1, or 0 for the first node of a mesh.
    pub seeds: usize,
    /// Number of members known after joining, including this node.
    pub members: usize,
}

/// An error returned by a [`Membership`] operation.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    // Caused by the caller.
    /// The tags exceed the limits.
    #[error(transparent)]
    Tags(#[from] TagsError),
    /// This implementation does not support the call.
    #[error("this membership implementation does not support {0}")]
    Unsupported(&'static str),

    // Caused by the environment.
    /// No seed could be joined.
    #[error("none of the {} seeds could be joined: {}", .0.len(), list(.0))]
    Unreachable(Vec<SeedFailure>),
    /// Some neighbours did not acknowledge the leave in time.
    #[error("not all neighbours acknowledged the leave within {0:?}")]
    GoodbyeUnheard(Duration),
}

/// A failed attempt to join through one seed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{target}: {cause}")]
pub struct SeedFailure {
    /// The seed that was tried.
    pub target: Target,
    /// The reason for the failure.
    pub cause: SyncError,
}

/// An error during an anti-entropy sync.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SyncError {
    /// A connection or stream could not be opened.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The stream failed.
    #[error(transparent)]
    Stream(#[from] macula_transport::StreamError),
    /// The peer finished before the exchange was complete.
    #[error("the peer ended the exchange before it was complete")]
    Incomplete,
    /// The peer sent a message that is invalid or out of order.
    #[error("protocol violation during member list exchange: {0}")]
    Protocol(crate::CodecError),
    /// An outgoing frame exceeds the size limits.
    #[error(transparent)]
    Frame(#[from] macula_proto::ProtoError),
    /// The sync did not complete in time.
    #[error("member list exchange timed out after {0:?}")]
    TimedOut(Duration),
}

macula_proto::from_causes!(SyncError: Protocol(crate::CodecError));

fn list(failures: &[SeedFailure]) -> String {
    failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
