//! The data that all parts of one link share.

use std::sync::Arc;

use macula::Realm;
use macula_gateway_core::hub::Hub;

use crate::permit::Permit;
use crate::progress::SharedProgress;
use crate::scope::LinkScope;
use crate::status::Status;

/// The settings and handles that the parts of one link share.
pub(crate) struct LinkContext {
    pub(crate) hub: Arc<Hub>,
    pub(crate) realm: Realm,
    /// Name of the link's durable subscription, which identifies the link on this node.
    pub(crate) name: String,
    /// Whether `name` changes when the peer restarts, because the peer has no [link id](crate::frame::Hello::link_id).
    pub(crate) is_transient: bool,
    pub(crate) scope: LinkScope,
    pub(crate) permit: Permit,
    pub(crate) status: Arc<Status>,
    /// Set for a bridge with failover.
    pub(crate) progress: Option<Arc<SharedProgress>>,
}
