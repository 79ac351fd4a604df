//! HTTP access to shared state.

use axum::Json;
use bytes::Bytes;
use macula::authorization::Right;
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::answer::{Document, Replicated, json};
use macula_http::input::{Path, Query};
use macula_http::state::{self, StateChanged, StateLocation, StateObject, StateUpdate};
use macula_http::{Failure, whole_if_any};
use schemars::JsonSchema;
use serde::Deserialize;

use super::content::Content;
use super::request::Request;

/// The operation to apply with the request body.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum Change {
    /// Sets the value.
    #[default]
    Set,
    /// Adds an element to a set.
    Add,
    /// Removes an element from a set.
    Remove,
    /// Adds an integer to a counter.
    Incr,
}

/// Options for updating an object.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "How")]
pub(super) struct ChangeOptions {
    /// The operation. Defaults to `set`.
    pub(super) change: Change,
    /// Lifetime of the value in milliseconds. Only valid with `set`.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) for_ms: Option<u64>,
    /// `lww`, `mv`, `counter`, `set` or `map`. Required only if several objects share the name.
    pub(super) kind: Option<String>,
}

/// Selects one of several objects that share a name.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct WhichKind {
    /// `lww`, `mv`, `counter`, `set` or `map`. Required only if several objects share the name.
    kind: Option<String>,
}

impl ChangeOptions {
    /// Changes the object `name` on behalf of `client`. `bytes` is the value, set element or increment.
    pub(super) async fn apply(
        self,
        hub: &Hub,
        client: &Client,
        name: String,
        bytes: Bytes,
    ) -> Result<StateChanged, Failure> {
        let location = location(client, name, self.kind)?;
        let update = match (self.change, self.for_ms) {
            (Change::Set, for_ms) => StateUpdate::Write { value: bytes, for_ms },
            (_, Some(_)) => return Err(Failure::invalid("`for_ms` applies only to `change=set`")),
            (Change::Add, None) => StateUpdate::Add(vec![bytes]),
            (Change::Remove, None) => StateUpdate::Remove(vec![bytes]),
            (Change::Incr, None) => {
                let by = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim().parse().ok());
                let by = by.ok_or_else(|| {
                    Failure::invalid("a counter increment must be an integer, such as `-1`")
                })?;
                StateUpdate::Increment(by)
            }
        };
        state::apply(&hub.node, &location, update, 0).await
    }
}

/// Checks that the client may access the object, and returns its address.
pub(super) fn location(
    client: &Client,
    name: String,
    kind: Option<String>,
) -> Result<StateLocation, Failure> {
    client.may(Right::State, &name)?;
    Ok(StateLocation { name, kind, ..StateLocation::default() })
}

pub(super) async fn read(
    request: Request,
    Path(name): Path<String>,
    Query(which): Query<WhichKind>,
) -> Result<Replicated<Json<StateObject>>, Failure> {
    let location = location(request.client()?, name, which.kind)?;
    state::read(&request.hub.node, location).await
}

pub(super) async fn change(
    request: Request,
    Path(name): Path<String>,
    Query(options): Query<ChangeOptions>,
    Content(payload): Content,
) -> Document<StateChanged> {
    if let Some((name, _)) = payload.headers.iter().next() {
        return Err(Failure::invalid(format!("shared state has no headers: leave out `Macula-{name}`")));
    }
    json(options.apply(&request.hub, request.client()?, name, payload.bytes).await?)
}

pub(super) async fn delete(
    request: Request,
    Path(name): Path<String>,
    Query(which): Query<WhichKind>,
) -> Document<StateChanged> {
    let location = location(request.client()?, name, which.kind)?;
    json(state::delete(&request.hub.node, &location, 0).await?)
}
