//! Handlers for durable subscriptions and the outbox.

use macula::gateway::ClientInfo;
use macula::pubsub::durable::{Backlog, DurableOptions, Loss, UNROUTED_QUEUE, Undelivered, WhenFull};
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
) -> Document<api::latest::DurableBatch> {
    request.cancel_if_client_leaves();
    let realm = request.realm(params.realm.as_deref())?;
    let adjust = |mut options: DurableOptions| {
        options.keeps_limits = true;
        options.backlog_bytes_max = params.backlog_bytes_max;
        options.when_full = params.when_full.map(|policy| match policy {
            api::WhenFull::Refuse => WhenFull::Refuse,
            api::WhenFull::DropOldest => WhenFull::DropOldest,
        });
        options
    };
    let batch = macula_http::durable::pull_with(&request.node, realm, &name, &params.pull, adjust).await?;
    // The credentials may have been revoked during the wait.
    if let Some(admitted) = request.head.extensions.get::<StillAdmitted>() {
        admitted.check()?;
    }
    let spelling = request.node.operator().spelling_for(&params.pull.pattern);
    json(api::latest::DurableBatch {
        gap: batch.gap,
        messages: batch.messages.iter().map(|message| messages::to_api(message, spelling)).collect(),
    })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct DeleteDurable {
    /// Id of the subscribing node. Defaults to this node.
    node: Option<String>,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn delete(
    request: Request,
    Path(name): Path<String>,
    Query(DeleteDurable { node, realm }): Query<DeleteDurable>,
) -> Document<api::DurableDeleted> {
    let realm = request.realm(realm.as_deref())?;
    let owner = node.map_or_else(|| Ok(request.node.node_id()), |id| id.parse()).map_err(Failure::invalid)?;
    request.node.operator().delete_durable_on(realm, owner, &name).await?;
    json(api::DurableDeleted { name })
}

pub(crate) async fn move_here(
    request: Request,
    Path(name): Path<String>,
    Body(api::DurableMove { from, realm }): Body<api::DurableMove>,
) -> Document<api::DurableMoved> {
    let realm = request.realm(realm.as_deref())?;
    let owner = from.parse::<NodeId>().map_err(Failure::invalid)?;
    request.node.operator().move_durable(realm, owner, &name).await?;
    json(api::DurableMoved { name })
}

pub(crate) async fn assign(
    request: Request,
    Path(name): Path<String>,
    Body(api::DurableAssignment { from, to, realm }): Body<api::DurableAssignment>,
) -> Document<api::DurableMoved> {
    let realm = request.realm(realm.as_deref())?;
    let owner = from.parse::<NodeId>().map_err(Failure::invalid)?;
    let successor = to.parse::<NodeId>().map_err(Failure::invalid)?;
    request.node.operator().assign_durable(realm, owner, &name, successor).await?;
    json(api::DurableMoved { name })
}

pub(crate) async fn losses(request: Request) -> Document<Vec<api::Loss>> {
    json(losses_to_api(&request.node, request.node.operator().losses()))
}

pub(crate) async fn clear_losses(request: Request) -> Document<Vec<api::Loss>> {
    json(losses_to_api(&request.node, request.node.operator().clear_losses()))
}

fn losses_to_api(node: &Node, losses: Vec<Loss>) -> Vec<api::Loss> {
    let convert = |loss: Loss| api::Loss {
        name: loss.name,
        node: loss.owner.to_string(),
        node_name: node.operator().name_of(&loss.owner).map(|name| name.to_string()),
        reason: loss.reason.as_str().into(),
        messages: loss.messages,
        last_unix_ms: loss.last_at.0,
    };
    losses.into_iter().map(convert).collect()
}

/// Returns the number of acknowledged messages that only a departed node has, and a sentence about them.
pub(crate) fn describe_undelivered(node: &Node) -> Option<(u64, String)> {
    const LISTED_MAX: usize = 3;
    let all = node.operator().undelivered();
    let total = all.iter().map(|undelivered| undelivered.messages).reduce(u64::saturating_add)?;
    let describe = |Undelivered { name, owner, messages, .. }: &Undelivered| match *owner == node.node_id() {
        true => format!("{messages} for `{name}`"),
        false => format!("{messages} for `{name}` on node {}", owner.short()),
    };
    let mut listed: Vec<String> = all.iter().take(LISTED_MAX).map(describe).collect();
    listed
        .extend((all.len() > LISTED_MAX).then(|| format!("and the rest in {} more", all.len() - LISTED_MAX)));
    let noun = if total == 1 { "message" } else { "messages" };
    let outcome = match node.operator().is_outbox_persistent() {
        true => "Delivery resumes when this node returns with its data directory",
        false => "This node has no data directory, so stopping it loses them",
    };
    let text = format!("could not hand over {total} undelivered {noun}: {}. {outcome}", listed.join(", "));
    Some((total, node.operator().with_names(&text)))
}

pub(crate) async fn outbox(request: Request) -> Document<api::OutboxReport> {
    let node = &request.node;
    let is_outgoing =
        |it: &api::Backlog| !it.local || (it.name.starts_with(UNROUTED_QUEUE) && it.messages > 0);
    let mut clients = node.operator().gateway().map(|gateway| gateway.clients()).unwrap_or_default();
    clients.retain(|client| client.from.is_none() && client.queued > 0);
    let session = |it: ClientInfo| api::SessionBacklog {
        user: it.user,
        client: it.client,
        messages: it.queued,
        bytes: it.queued_bytes,
    };
    let outbox = api::Outbox {
        persistent: node.operator().is_outbox_persistent(),
        disk_error: node.operator().outbox_error(),
        backlogs: backlogs(node).into_iter().filter(is_outgoing).collect(),
    };
    json(api::OutboxReport { outbox, sessions: clients.into_iter().map(session).collect() })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct DiscardBacklog {
    /// Id of the subscribing node.
    node: String,
    /// The subscription's name. Defaults to all subscriptions of that node, in all realms.
    name: Option<String>,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Whether all nodes drop their backlogs if the subscribing node is absent. This node must be an operator.
    #[serde(default)]
    everywhere: bool,
}

pub(crate) async fn discard(
    request: Request,
    Query(params): Query<DiscardBacklog>,
) -> Document<api::BacklogDiscarded> {
    let owner = params.node.parse::<NodeId>().map_err(Failure::invalid)?;
    let realm = request.realm(params.realm.as_deref())?;
    let operator = request.node.operator();
    let is_absent = request.node.members().iter().all(|member| member.id() != owner);
    let messages = match params.name.as_deref() {
        name if params.everywhere => operator.discard_backlogs_everywhere(realm, owner, name).await?,
        Some(name) => operator.discard_backlog(realm, owner, name).await?,
        None => operator.discard_backlogs(owner).await?,
    };
    json(api::BacklogDiscarded { messages, everywhere: params.everywhere && is_absent })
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
        node_name: node
            .operator()
            .name_of(&backlog.owner)
            .or_else(|| node.operator().mesh().label_with(&backlog.owner, backlog.owner_name.as_deref()?))
            .map(|name| name.to_string()),
        local: backlog.is_local,
        patterns: backlog
            .patterns
            .iter()
            .map(|pattern| node.operator().spelling().apply(pattern).into_owned())
            .collect(),
        filter: backlog.filter,
        messages: backlog.messages,
        bytes: backlog.bytes,
        bytes_max: backlog.bytes_max,
        when_full: match backlog.when_full {
            WhenFull::Refuse => api::WhenFull::Refuse,
            WhenFull::DropOldest => api::WhenFull::DropOldest,
        },
        parked: backlog.parked.map(|parked| parked.explanation().into()),
        moved_to: backlog.moved_to.map(|id| id.to_string()),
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
