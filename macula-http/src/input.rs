//! Typed handler parameters. Each type parses itself from the request and describes itself in the OpenAPI
//! document.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;

use crate::failure::Failure;
use crate::openapi::Operation;
use crate::received::Received;

/// A handler parameter that is extracted from the request.
pub trait Input: Sized + Send + 'static {
    /// Extracts the value from `request`.
    fn read(request: &mut Received) -> impl Future<Output = Result<Self, Failure>> + Send;

    /// Adds the parameter to the OpenAPI operation.
    fn describe(operation: &mut Operation<'_>);
}

/// Path parameters, as a single value or a tuple.
#[derive(Debug)]
pub struct Path<P>(pub P);

/// Query parameters, one per field of `Q`.
#[derive(Debug)]
pub struct Query<Q>(pub Q);

/// A JSON request body.
#[derive(Debug)]
pub struct Body<B>(pub B);

/// Fields that may be sent either as a JSON body or as a query. See [`Received::which`].
#[derive(Debug)]
pub struct Which<W>(pub W);

/// Accepts any query without reading it. Used for web pages, where browsers and referring sites may add
/// parameters.
#[derive(Debug)]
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
