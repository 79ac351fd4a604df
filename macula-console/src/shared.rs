//! The state that all requests share.

use std::sync::Arc;

use axum::Router;
use macula::WeakNode;
use macula::rpc::PartSender;
use macula_fleet::{FleetRollout, SiteSettings};
use tokio::sync::Mutex;

use crate::control::Control;
use crate::http::HttpServer;
use crate::id_table::IdTable;
use crate::live::Sources;
use crate::serve::Server;

/// The sender for a call's request parts. `None` after the client has ended the request.
pub(crate) type CallPartSender = Arc<Mutex<Option<PartSender>>>;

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
    pub(crate) rollout: FleetRollout,
    pub(crate) history: macula_history::History,
    pub(crate) site_settings: SiteSettings,
}
