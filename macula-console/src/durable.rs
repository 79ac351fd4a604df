//! Handlers for durable subscriptions and the outbox.

use macula::pubsub::durable::Backlog;
use macula::{Node, NodeId};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api::{self, BacklogState};
use crate::failure::Failure;
use crate::http::StillAdmitted;
use crate::input::{Body, Path, Query};
use crate::messages;
use crate::request::Request;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ListDurable {
    /// Whether to include the subscriptions of other nodes.
    #[serde(default)]
    all: bool,
}

pub(crate) async fn list(
    request: Request,
    Query(ListDurable { all }): Query<ListDurable>,
) -> Document<Vec<api::Backlog>> {
    json(backlogs(&request.node).into_iter().filter(|backlog| all || backlog.local).collect())
}

pub(crate) async fn pull(
    request: Request,
    Path(name): Path<String>,
    Body(params): Body<api::DurablePull>,
) -> Document<api::DurableBatch> {
    request.cancel_if_client_leaves();
    let realm = request.realm(params.realm.as_deref())?;
    let batch = macula_http::durable::pull(&request.node, realm, &name, &params.pull).await?;
    // The credentials may have been revoked during the wait.
    if let Some(admitted) = request.head.extensions.get::<StillAdmitted>() {
        admitted.check()?;
    }
    let spelling = request.node.operator().spelling_for(&params.pull.pattern);
    json(api::DurableBatch {
        gap: batch.gap,
        messages: batch.messages.iter().map(|message| messages::to_api(message, spelling)).collect(),
    })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct DeleteDurable {
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn delete(
    request: Request,
    Path(name): Path<String>,
    Query(DeleteDurable { realm }): Query<DeleteDurable>,
) -> Document<api::DurableDeleted> {
    let realm = request.realm(realm.as_deref())?;
    request.node.operator().delete_durable(realm, &name).await?;
    json(api::DurableDeleted { name })
}

pub(crate) async fn outbox(request: Request) -> Document<api::Outbox> {
    let node = &request.node;
    json(api::Outbox {
        persistent: node.operator().is_outbox_persistent(),
        disk_error: node.operator().outbox_error(),
        backlogs: backlogs(node).into_iter().filter(|backlog| !backlog.local).collect(),
    })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct DiscardBacklog {
    /// Id of the subscribing node.
    node: String,
    /// The subscription's name.
    name: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn discard(
    request: Request,
    Query(params): Query<DiscardBacklog>,
) -> Document<api::BacklogDiscarded> {
    let owner = params.node.parse::<NodeId>().map_err(Failure::invalid)?;
    let realm = request.realm(params.realm.as_deref())?;
    let messages = request.node.operator().discard_backlog(realm, owner, &params.name).await?;
    json(api::BacklogDiscarded { messages })
}

/// Returns the node's backlogs, for both its own subscriptions and those of other nodes.
pub(crate) fn backlogs(node: &Node) -> Vec<api::Backlog> {
    node.operator().backlogs().into_iter().map(|backlog| to_api(node, backlog)).collect()
}

fn to_api(node: &Node, backlog: Backlog) -> api::Backlog {
    let state = state(&backlog, node.operator().is_silent(&backlog.owner));
    api::Backlog {
        name: backlog.name,
        realm: backlog.realm.to_string(),
        node: backlog.owner.to_string(),
        node_name: node.operator().name_of(&backlog.owner).map(|name| name.to_string()),
        local: backlog.is_local,
        patterns: backlog
            .patterns
            .iter()
            .map(|pattern| node.operator().spelling().apply(pattern).into_owned())
            .collect(),
        filter: backlog.filter,
        messages: backlog.messages,
        bytes: backlog.bytes,
        age_s: backlog.age.map(|age| age.as_secs()),
        dropped: backlog.dropped,
        state,
        idle_s: backlog.idle.as_secs(),
        expiry_s: backlog.expiry.as_secs(),
    }
}

fn state(backlog: &Backlog, is_owner_silent: bool) -> BacklogState {
    if backlog.is_expired() {
        BacklogState::Expired
    } else if backlog.is_full {
        BacklogState::Full
    } else if backlog.is_active && !is_owner_silent {
        BacklogState::Active
    } else if backlog.is_local {
        BacklogState::Idle
    } else {
        BacklogState::Absent
    }
}
