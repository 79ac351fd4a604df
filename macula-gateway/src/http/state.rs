//! HTTP access to shared state.

use axum::Json;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt as _, StreamExt as _};
use macula::authorization::Right;
use macula::state::{Changes, ELEMENT_BYTES_MAX, EditError, Shared, StateError, VALUE_BYTES_MAX};
use macula::{Error, Name, Node};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::Charge;
use macula_gateway_core::state_usage::OVERHEAD_BYTES;
use macula_http::answer::{Document, Replicated, json};
use macula_http::input::{Path, Query};
use macula_http::state::{self, StateChanged, StateLocation, StateObject, StateUpdate};
use macula_http::{ErrorCode, Failure, whole_if_any};
use schemars::JsonSchema;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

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
        let location = StateLocation { path, ..location(name, self.kind) };
        let name = authorize(client, &location)?;
        let value_bytes = bytes.len();
        self.change.check_size(value_bytes)?;
        let _pending = hub.quotas.request(client.user(), value_bytes)?;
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
        let path_bytes: usize = location.path.iter().map(String::len).sum();
        let mut growth = (OVERHEAD_BYTES + 2 * location.name.len() + path_bytes + value_bytes) as u64;
        let usage = hub.state_usage();
        if !usage.refresh(&hub.quotas.state_bytes, client.user(), growth)
            && !self.change.adds(&hub.node, &location, value_bytes).await?
        {
            growth = 0;
        }
        let _reservation = usage.reserve(&hub.quotas.state_bytes, client.user(), name, growth)?;
        state::apply(&hub.node, &location, update, 0).await
    }
}

impl Change {
    fn check_size(self, bytes: usize) -> Result<(), Failure> {
        let (what, bytes_max) = match self {
            Self::Add => ("an element", ELEMENT_BYTES_MAX),
            Self::Set | Self::Remove | Self::Incr => ("the value", VALUE_BYTES_MAX),
        };
        if bytes > bytes_max {
            return Err(Error::State(StateError::Edit(EditError::TooLong { what, bytes, bytes_max })).into());
        }
        Ok(())
    }

    /// Returns whether the change needs more memory than its target has now.
    async fn adds(self, node: &Node, location: &StateLocation, value_bytes: usize) -> Result<bool, Failure> {
        let needed = match self {
            Self::Add => return Ok(true),
            Self::Remove => return Ok(false),
            Self::Set => value_bytes,
            Self::Incr => 0,
        };
        let current = Lookup::read(node, location.clone()).await?;
        Ok(!matches!(current, Lookup::Found(found) if found.object.bytes >= needed))
    }
}

/// An object as it was read.
pub(super) struct Snapshot {
    pub(super) object: StateObject,
    pub(super) is_complete: bool,
}

impl Snapshot {
    fn digest(&self) -> [u8; 32] {
        let json = serde_json::to_vec(&self.object).expect("all map keys are strings");
        Sha256::new_with_prefix(json).chain_update([u8::from(self.is_complete)]).finalize().into()
    }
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
    /// Reads an object or field on behalf of `client`.
    pub(super) async fn read_for(
        hub: &Hub,
        client: &Client,
        location: StateLocation,
    ) -> Result<Self, Failure> {
        authorize(client, &location)?;
        let _pending = hub.quotas.request(client.user(), 0)?;
        Self::read(&hub.node, location).await
    }

    async fn read(node: &Node, location: StateLocation) -> Result<Self, Failure> {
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
    /// Digest of the last value. A copy would multiply a large object by the number of its watches.
    previous: Option<[u8; 32]>,
    is_first: bool,
    _charges: [Charge; 2],
}

impl StateWatch {
    pub(super) async fn open(hub: &Hub, client: &Client, location: StateLocation) -> Result<Self, Failure> {
        authorize(client, &location)?;
        let charges = hub.quotas.watch(client.user())?;
        let node = &hub.node;
        let notifications = |object: &Shared| {
            let next = |mut changes: Changes<_>| async move { changes.next().await.map(|_| ((), changes)) };
            stream::unfold(object.changes(), next).boxed()
        };
        let changes = state::objects(node, &location).await?.iter().map(notifications).collect();
        Ok(Self { node: node.clone(), location, changes, previous: None, is_first: true, _charges: charges })
    }

    /// Returns the current value at first, and then waits for another. It is `None` while the object does not exist.
    pub(super) async fn next(&mut self) -> Result<Option<Snapshot>, Failure> {
        loop {
            self.changes.next().await.ok_or(Error::Closed)?;
            // One read covers all notifications that are already there.
            for _ in 0..self.changes.len() {
                self.changes.next().now_or_never();
            }
            let current = match Lookup::read(&self.node, self.location.clone()).await? {
                Lookup::Found(snapshot) => Some(snapshot),
                Lookup::Absent | Lookup::Unconfirmed(_) => None,
            };
            let digest = current.as_ref().map(Snapshot::digest);
            if std::mem::take(&mut self.is_first) || digest != self.previous {
                self.previous = digest;
                return Ok(current);
            }
        }
    }
}

/// Returns the location of a whole object.
pub(super) fn location(name: String, kind: Option<String>) -> StateLocation {
    StateLocation { name, kind, ..StateLocation::default() }
}

/// Checks that the location is valid and that the client may access it. Returns the object's name.
fn authorize(client: &Client, location: &StateLocation) -> Result<Name, Failure> {
    let name = location.check()?;
    client.may(Right::State, name.as_str())?;
    Ok(name)
}

/// Deletes an object or field on behalf of `client`.
pub(super) async fn delete_for(
    hub: &Hub,
    client: &Client,
    location: &StateLocation,
) -> Result<StateChanged, Failure> {
    let name = authorize(client, location)?;
    let _pending = hub.quotas.request(client.user(), 0)?;
    let _reservation = hub.state_usage().reserve(&hub.quotas.state_bytes, client.user(), name, 0)?;
    state::delete(&hub.node, location, 0).await
}

pub(super) async fn read(
    request: Request,
    Path(name): Path<String>,
    Query(which): Query<WhichKind>,
) -> Result<Replicated<Json<StateObject>>, Failure> {
    let client = request.client()?;
    let location = location(name, which.kind);
    authorize(client, &location)?;
    let _pending = request.hub.quotas.request(client.user(), 0)?;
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
    json(delete_for(&request.hub, request.client()?, &location(name, which.kind)).await?)
}
