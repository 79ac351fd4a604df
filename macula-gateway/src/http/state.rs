//! HTTP access to shared state.

use axum::Json;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt as _, StreamExt as _};
use macula::Node;
use macula::authorization::Right;
use macula::state::{Changes, Shared};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::answer::{Document, Replicated, json};
use macula_http::input::{Path, Query};
use macula_http::state::{self, StateChanged, StateLocation, StateObject, StateUpdate};
use macula_http::{ErrorCode, Failure, whole_if_any};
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
    /// Changes the object `name`, or its field at `path`, on behalf of `client`. `bytes` is the value, set element or increment.
    pub(super) async fn apply(
        self,
        hub: &Hub,
        client: &Client,
        name: String,
        path: Vec<String>,
        bytes: Bytes,
    ) -> Result<StateChanged, Failure> {
        let location = StateLocation { path, ..location(client, name, self.kind)? };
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

/// An object as it was read.
#[derive(Clone, PartialEq)]
pub(super) struct Snapshot {
    pub(super) object: StateObject,
    pub(super) is_complete: bool,
}

/// The outcome of reading an object.
pub(super) enum Lookup {
    Found(Snapshot),
    Absent,
    /// The object was not found, but unreachable replicas may have it.
    Unconfirmed(
        #[cfg_attr(not(feature = "graphql"), expect(dead_code, reason = "only GraphQL reports it"))] Failure,
    ),
}

impl Lookup {
    pub(super) async fn read(node: &Node, location: StateLocation) -> Result<Self, Failure> {
        match state::read(node, location).await {
            Ok(read) => Ok(Self::Found(Snapshot { object: read.answer.0, is_complete: read.is_complete })),
            Err(failure) if failure.code() == ErrorCode::NotFound => {
                let info = failure.into_info();
                Ok(match info.hint.as_deref() {
                    hint @ Some(state::UNCONFIRMED_HINT) => {
                        Self::Unconfirmed(Failure::not_found(info.message).hint(hint))
                    }
                    _ => Self::Absent,
                })
            }
            Err(failure) => Err(failure),
        }
    }
}

/// The successive values of an object or field.
pub(super) struct StateWatch {
    node: Node,
    pub(super) location: StateLocation,
    /// Notifications from the objects of all kinds with this name. Each starts with one.
    changes: SelectAll<BoxStream<'static, ()>>,
    previous: Option<Snapshot>,
    is_first: bool,
}

impl StateWatch {
    pub(super) async fn open(node: &Node, location: StateLocation) -> Result<Self, Failure> {
        let notifications = |object: &Shared| {
            let next = |mut changes: Changes<_>| async move { changes.next().await.map(|_| ((), changes)) };
            stream::unfold(object.changes(), next).boxed()
        };
        let changes = state::objects(node, &location).await?.iter().map(notifications).collect();
        Ok(Self { node: node.clone(), location, changes, previous: None, is_first: true })
    }

    /// Returns the current value at first, and then waits for another. It is `None` while the object does not exist.
    pub(super) async fn next(&mut self) -> Result<Option<Snapshot>, Failure> {
        loop {
            self.changes.next().await.ok_or(macula::Error::Closed)?;
            // One read covers all notifications that are already there.
            for _ in 0..self.changes.len() {
                self.changes.next().now_or_never();
            }
            let current = match Lookup::read(&self.node, self.location.clone()).await? {
                Lookup::Found(snapshot) => Some(snapshot),
                Lookup::Absent | Lookup::Unconfirmed(_) => None,
            };
            if std::mem::take(&mut self.is_first) || current != self.previous {
                self.previous.clone_from(&current);
                return Ok(current);
            }
        }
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
    json(options.apply(&request.hub, request.client()?, name, Vec::new(), payload.bytes).await?)
}

pub(super) async fn delete(
    request: Request,
    Path(name): Path<String>,
    Query(which): Query<WhichKind>,
) -> Document<StateChanged> {
    let location = location(request.client()?, name, which.kind)?;
    json(state::delete(&request.hub.node, &location, 0).await?)
}
