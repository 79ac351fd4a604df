//! The state that all requests share.

use std::sync::Arc;

use axum::Router;
use macula::WeakNode;

use crate::calls::CallPartSender;
use crate::control::Control;
use crate::http::HttpServer;
use crate::id_table::IdTable;
use crate::live::Sources;
use crate::rollout::Rollout;
use crate::serve::Server;

/// State shared by all requests.
pub(crate) struct Shared {
    pub(crate) node: WeakNode,
    /// Builds the router for a listener, which thereby does not depend on the handlers.
    pub(crate) router: fn(Arc<Self>) -> Router,
    pub(crate) request_bytes_max: usize,
    pub(crate) control: Control,
    /// Clients that serve a procedure.
    pub(crate) servers: Arc<IdTable<Arc<Server>>>,
    /// Calls whose request is streamed in parts.
    pub(crate) calls: Arc<IdTable<CallPartSender>>,
    /// Sources of the web console's live views.
    pub(crate) sources: Sources,
    pub(crate) http_server: HttpServer,
    pub(crate) rollout: Arc<Rollout>,
    /// Locked while this node's part of the fleet file is read or changed.
    pub(crate) assigning: tokio::sync::Mutex<()>,
}
