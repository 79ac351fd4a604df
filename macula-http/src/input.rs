//! What a handler takes beside the request. Its type says how it is read, and how it is described.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::failure::Failure;
use crate::openapi::Operation;
use crate::received::Received;

/// A parameter of a handler.
pub trait Input: Sized + Send + 'static {
    /// Reads it.
    fn read(request: &mut Received) -> impl Future<Output = Result<Self, Failure>> + Send;

    /// Says what it is.
    fn describe(operation: &mut Operation<'_>);
}

/// The variable parts of the path: one value, or a tuple.
pub struct Path<P>(pub P);

/// The query, each field a parameter.
pub struct Query<Q>(pub Q);

/// The JSON document that was sent.
pub struct Body<B>(pub B);

/// Which one is meant: see [`Received::which`].
pub struct Which<W>(pub W);

/// Accepts any query without reading it. For web pages, to whose addresses browsers and other sites add parameters.
pub struct IgnoredQuery;

impl Input for IgnoredQuery {
    async fn read(_: &mut Received) -> Result<Self, Failure> {
        Ok(Self)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.ignores_query();
    }
}

impl<P: DeserializeOwned + JsonSchema + Send + 'static> Input for Path<P> {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        request.path().await.map(Self)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_path::<P>();
    }
}

impl<Q: DeserializeOwned + JsonSchema + Send + 'static> Input for Query<Q> {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        request.query().map(Self)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Q>();
    }
}

impl<B: DeserializeOwned + JsonSchema + Send + 'static> Input for Body<B> {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        request.json().map(Self)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_body::<B>();
    }
}

impl<W: DeserializeOwned + JsonSchema + Send + 'static> Input for Which<W> {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        request.which().map(Self)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query_or_body::<W>();
    }
}
