//! Handlers for shared state. The logic shared with the gateway is in [`macula_http::state`].

use axum::Json;
use macula::Node;
use macula::plugin::OBJECT_PREFIX;
use macula::state::{ObjectInfo, ObjectList};
use macula_http::state::{self, content, size};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, LINES_MAX, Lines, Replicated, json, send};
use crate::api;
use crate::failure::Failure;
use crate::input::{Body, Query};
use crate::request::Request;

mod watch;

pub(crate) use watch::watch;

/// Maximum content size that a list includes.
const LISTED_BYTES_MAX: usize = 1_024;
/// Memory size above which a list does not read an object's content.
const LISTED_MEMORY_MAX: usize = 16 * LISTED_BYTES_MAX;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ListQuery {
    /// Only lists objects whose name starts with this prefix. The internal objects of plugins are listed only if
    /// it starts with `-_24plugins.`, which requires an operator.
    #[serde(default)]
    prefix: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn list(
    request: Request,
    Query(ListQuery { prefix, realm }): Query<ListQuery>,
) -> Result<Replicated<Lines<api::StateObject>>, Failure> {
    check_access(&request, &prefix)?;
    let state = request.node.state_in(request.realm(realm.as_deref())?);
    let ObjectList { mut objects, is_complete, .. } = state.list(&prefix, LISTED_MEMORY_MAX).await?;
    if !prefix.starts_with(OBJECT_PREFIX) {
        objects.retain(|object| !object.id.name.as_str().starts_with(OBJECT_PREFIX));
    }
    let answer = request.stream(LINES_MAX, |lines| async move {
        for object in objects {
            send(&lines, &listed(object)).await?;
        }
        Some(())
    })?;
    Ok(Replicated { answer, is_complete })
}

/// Requires an operator for the internal objects of plugins, because they contain the plugins' settings.
fn check_access(request: &Request, name: &str) -> Result<(), Failure> {
    if name.starts_with(OBJECT_PREFIX) { request.caller.check_secrets() } else { Ok(()) }
}

fn listed(ObjectInfo { id, bytes, view, .. }: ObjectInfo) -> api::StateObject {
    let bytes = view.as_ref().map_or(bytes, size);
    let shown = view.filter(|_| bytes <= LISTED_BYTES_MAX);
    let name = id.name.to_string();
    let kind = id.kind.to_string();
    api::StateObject { name, kind, bytes, content: shown.and_then(content) }
}

pub(crate) async fn get(
    request: Request,
    location: api::StateLocation,
) -> Result<Replicated<Json<api::StateObject>>, Failure> {
    check_access(&request, &location.name)?;
    state::read(&request.node, location).await
}

pub(crate) async fn change(
    request: Request,
    Body(params): Body<api::ChangeState>,
) -> Document<api::StateChanged> {
    json(state::change(&request.node, params).await?)
}

/// Returns the amount of shared state on the node, or `None` if there is none.
pub(crate) fn held(node: &Node) -> Option<api::StateHeld> {
    let mut held = api::StateHeld::default();
    for status in node.operator().realms().into_iter().filter_map(|realm| node.state_in(realm).status().ok())
    {
        held.objects += status.objects;
        held.bytes += status.bytes;
    }
    (held.objects > 0).then_some(held)
}
