//! The context that resolvers receive.

use std::sync::Arc;

use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::Failure;
use macula_proto::erase::Opaque;

use super::budget::Budget;
use super::errors::ResolverError;
use super::schema::Reads;

/// The authenticated client for which an operation runs.
#[derive(Clone)]
pub(in crate::http) struct Caller {
    pub(in crate::http) hub: Arc<Hub>,
    pub(in crate::http) client: Arc<Client>,
    /// Whether the operation came in a `GET` request. Any web page can send one without an `Origin` header, so it
    /// must have no side effects.
    pub(in crate::http) is_get: bool,
}

/// The state of one running operation.
pub(super) struct Context {
    pub(super) caller: Opaque<Caller>,
    pub(super) budget: Budget,
    pub(super) reads: Reads,
}

impl juniper::Context for Context {}

impl Caller {
    /// Converts a failure, adding names to the node ids in its message.
    pub(super) fn error(&self, failure: impl Into<Failure>) -> ResolverError {
        failure.into().with_names(&self.hub.node).into()
    }
}
