//! A session's subscriptions. Each change is persisted and replicated individually, so that its cost does not depend on
//! the number of subscriptions.

mod driver;

use std::sync::Arc;

use tokio::time::Instant;

use crate::delivery::Subscription;
use crate::protocol::Revision;
use crate::router::Interest;
use crate::store::SavedSubscription;

pub(super) struct Subscribed {
    pub(super) wanted: Arc<Subscription>,
    /// `None` if the session is not persistent, or an older release has accepted the subscription.
    pub(super) revision: Option<Revision>,
    pub(super) provenance: Provenance,
    /// The registration with the mesh, or `None` until it is established.
    pub(super) interest: Option<Interest>,
    /// When this gateway read the subscription's retained values. A refresh only sends later changes.
    pub(super) looked_up_at: Option<Instant>,
}

/// The way in which a gateway has come by a subscription.
///
/// A publisher's backlog may be older than a subscription that it matches. This tells where such messages are owed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Provenance {
    /// The client has made it here, so its messages were never stored for another gateway alone.
    Client,
    /// The current owner has sent it to this replica, and gets its messages without the replica's help.
    Owner,
    /// It predates a change of owner, or an outage.
    Earlier,
}

impl Subscribed {
    pub(super) const fn new(
        wanted: Arc<Subscription>,
        revision: Option<Revision>,
        provenance: Provenance,
    ) -> Self {
        Self { wanted, revision, provenance, interest: None, looked_up_at: None }
    }

    pub(super) fn saved(&self) -> SavedSubscription {
        let mut saved = SavedSubscription::from(&*self.wanted);
        saved.revision = self.revision;
        saved
    }
}

/// Changes that another gateway has made to a session's subscriptions.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether some subscriptions still have to be announced to the mesh.
    pub(super) are_new: bool,
    /// The subscriptions that are new, or whose options have changed.
    pub(super) other: Vec<Arc<Subscription>>,
    pub(super) gone: Vec<Subscribed>,
}
