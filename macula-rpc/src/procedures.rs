//! The [`Procedures`] trait, which is the application's interface to RPC.

use std::future::Future;
use std::time::Duration;

use macula_dht::DirectoryError;
use macula_proto::{Contact, Name, Realm};

use crate::{
    CallError, CallRequest, Handler, PartSender, RegisterError, RegisterOptions, Registration, Reply,
    ResultStream,
};

/// Registers and calls procedures. Clones are cheap and refer to the same node.
///
/// # Guarantees
/// - A handler never runs twice for one call unless the call is marked idempotent. Once the request may have
///   been delivered, a failure is reported ([`CallError::may_have_run`]) instead of retried.
/// - The handler is stopped when the call's future or [`ResultStream`] is dropped, or when the deadline
///   passes.
/// - Local and remote calls are subject to the same concurrency limits, deadlines, size limits and policy.
pub trait Procedures: Clone + Send + Sync + 'static {
    /// Registers a procedure on this node, and returns once other nodes can find it.
    ///
    /// # Errors
    /// Returns a [`RegisterError`], in which case nothing is registered.
    fn register(
        &self,
        realm: Realm,
        procedure: Name,
        options: RegisterOptions,
        handler: impl Handler,
    ) -> impl Future<Output = Result<Registration, RegisterError>> + Send;

    /// Calls a procedure and waits for its reply. Any progress that the handler sends is discarded.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the call fails.
    fn call(&self, request: CallRequest) -> impl Future<Output = Result<Reply, CallError>> + Send;

    /// Calls a procedure with a streaming response. Returns once a provider has started the handler.
    ///
    /// # Errors
    /// Returns a [`CallError`] if no provider confirmed the start of a handler.
    fn call_stream(
        &self,
        request: CallRequest,
    ) -> impl Future<Output = Result<ResultStream, CallError>> + Send;

    /// Like [`call_stream`](Self::call_stream), but the request is streamed too.
    ///
    /// # Errors
    /// Returns a [`CallError`] if no provider confirmed the start of a handler.
    fn call_duplex(
        &self,
        request: CallRequest,
    ) -> impl Future<Output = Result<(PartSender, ResultStream), CallError>> + Send;

    /// Returns the providers of a procedure, sorted by node id.
    ///
    /// # Errors
    /// Returns a [`DirectoryError`] if the lookup fails.
    fn providers(
        &self,
        realm: Realm,
        procedure: Name,
    ) -> impl Future<Output = Result<Vec<ProviderInfo>, DirectoryError>> + Send;
}

/// One provider of a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProviderInfo {
    /// The provider's id and addresses.
    pub contact: Contact,
    /// Whether the provider is the local node.
    pub local: bool,
    /// The provider's human-readable description of the procedure.
    pub description: String,
    /// The provider's advertised concurrency limit, or zero if unknown.
    pub concurrency_max: u32,
    /// Estimated number of calls running at the provider.
    pub load: u32,
    /// Whether the provider is tried last because it recently failed or is suspected or dead.
    pub penalised: bool,
    /// How long the provider allows its replies to be cached.
    pub cache_for: Option<Duration>,
}
