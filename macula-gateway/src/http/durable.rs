//! HTTP access to durable subscriptions: pulling messages, listing and deleting.

use macula::Error;
use macula::pubsub::Message;
use macula::pubsub::durable::Backlog;
use macula::pubsub::durable::DurableOptions;
use macula::pubsub::spelling::Spelling;
use macula_gateway_core::hub::durable::{check_rights, may_read};
use macula_gateway_core::message::is_shown;
use macula_http::answer::{Document, json, millis};
use macula_http::durable::{self, Pull};
use macula_http::input::{Path, Query};
use macula_http::times::MessageTime;
use macula_http::{messaging, whole_if_any};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::content::JsonPayload;
use super::request::{Request, pattern};

/// Options for pulling messages.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PullOptions {
    /// A topic or pattern.
    pattern: String,
    /// Acknowledges all messages up to and including this sequence number. Unless it is 0, the subscription
    /// must exist.
    #[serde(default, deserialize_with = "whole_if_any")]
    after: Option<u64>,
    /// Maximum number of messages to return: 100 by default, and at most 1,000. With 0, the request only
    /// creates the subscription or acknowledges messages.
    #[serde(default, deserialize_with = "whole_if_any")]
    max: Option<u64>,
    /// Time in milliseconds to wait if no message is queued: 0 by default, and at most 60,000.
    #[serde(default, deserialize_with = "whole_if_any")]
    wait_ms: Option<u64>,
}

/// The oldest unacknowledged messages of a durable subscription.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DurableBatch {
    /// The messages, in order.
    messages: Vec<DurableMessage>,
    /// Number of messages that were dropped, or that the policy no longer lets the user read.
    lost: u64,
    /// The value of the parameter `after` that acknowledges this batch.
    after: u64,
}

/// A message of a durable subscription.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DurableMessage {
    /// Position in the subscription, which stays the same if the message is delivered again.
    sequence: u64,
    /// The topic on which the message was published.
    topic: String,
    #[serde(flatten)]
    content: JsonPayload,
    #[serde(flatten)]
    time: MessageTime,
}

/// A durable subscription and its backlog on this gateway.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DurableStatus {
    /// The name that the user gave the subscription.
    name: String,
    /// The subscribed patterns.
    patterns: Vec<String>,
    /// Number of unacknowledged messages.
    messages: u64,
    /// Size of those messages, including their topics and headers.
    bytes: u64,
    /// Age of the oldest of them in milliseconds.
    age_ms: Option<u64>,
    /// Number of messages that this gateway has dropped for the subscription.
    dropped: u64,
    /// Whether a client is consuming the subscription.
    active: bool,
}

/// The result of deleting a durable subscription.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DurableDeleted {
    /// Whether the subscription existed.
    was_there: bool,
}

pub(super) async fn pull(
    request: Request,
    Path(name): Path<String>,
    Query(options): Query<PullOptions>,
) -> Document<DurableBatch> {
    request.cancel_if_client_leaves();
    let hub = &request.hub;
    let client = request.client()?;
    let pattern = pattern(&options.pattern)?;
    let spelling = hub.node.operator().spelling_for(&options.pattern);
    let admitted = hub.admit_durable(client, &name, pattern.as_str())?;
    let mut patterns = hub.namespace.mesh_patterns(&pattern)?;
    let params = Pull {
        pattern: patterns.remove(0).to_string(),
        after: options.after,
        max: options.max.map(|max| usize::try_from(max).unwrap_or(usize::MAX)),
        wait_ms: options.wait_ms,
        ..Pull::default()
    };
    let for_user = |options: DurableOptions| options.for_user(client.user()).with_patterns(patterns);
    let batch = tokio::select! {
        batch = durable::pull_with(&hub.node, hub.node.realm(), admitted.name.as_str(), &params, for_user) => batch,
        forbidden = hub.until_forbidden(client, pattern.as_str()) => Err(forbidden.into()),
        () = client.ended().cancelled() => Err(Error::Closed.into()),
    };
    // Check rights first, so that a revoked client is told why.
    check_rights(client, pattern.as_str())?;
    let mut batch = batch?;

    let mut response =
        DurableBatch { messages: Vec::new(), lost: batch.gap, after: params.after.unwrap_or(0) };
    for message in &mut batch.messages {
        response.after = message.sequence;
        if hub.namespace.matches_only_prefixed(&pattern, &message.topic) {
            continue;
        }
        hub.namespace.localize(message);
        if may_read(client, message.topic.as_str()) {
            client.count_out(message.payload.len());
            response.messages.push(DurableMessage::of(message, spelling));
        } else {
            response.lost += 1;
        }
    }
    json(response)
}

pub(super) async fn list(request: Request) -> Document<Vec<DurableStatus>> {
    let backlogs = request.hub.durable_backlogs(request.client()?);
    let spelling = request.hub.node.operator().spelling();
    json(backlogs.into_iter().map(|backlog| DurableStatus::of(backlog, spelling)).collect())
}

pub(super) async fn delete(request: Request, Path(name): Path<String>) -> Document<DurableDeleted> {
    let was_there = request.hub.delete_durable(request.client()?, &name).await?;
    json(DurableDeleted { was_there })
}

impl DurableMessage {
    pub(super) fn of(message: &Message, spelling: Spelling) -> Self {
        let mut headers = messaging::text_headers(&message.headers);
        headers.retain(|name, _| is_shown(name));
        Self {
            sequence: message.sequence,
            time: message.time.into(),
            topic: spelling.apply(message.topic.as_str()).into_owned(),
            content: JsonPayload::new(&message.payload, &message.content_type, headers),
        }
    }
}

impl DurableStatus {
    fn of(backlog: Backlog, spelling: Spelling) -> Self {
        let Backlog { name, patterns, messages, bytes, age, dropped, is_active, .. } = backlog;
        let patterns = patterns.iter().map(|pattern| spelling.apply(pattern).into_owned()).collect();
        Self { name, patterns, messages, bytes, age_ms: age.map(millis), dropped, active: is_active }
    }
}
