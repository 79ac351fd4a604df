//! Handlers for publishing, subscribing and retained values.

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use macula::authorization::Right;
use macula::pubsub::spelling::{Spelling, canonical};
use macula::pubsub::{MissReason, Missed, SubscribeOptions};
use macula::{Error, Message, Publish, Subscription};
use macula_http::RequiredRight;
use macula_http::messaging::{check_lifetime, name, text_headers};
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::mpsc::WeakSender;
use tokio::time::timeout;

use crate::answer::{Document, LINES_MAX, LineSender, Stream, json, line, send};
use crate::api;
use crate::api::latest::SubscribeEvent;
use crate::failure::Failure;
use crate::fields::texts;
use crate::input::{Body, Query};
use crate::request::{Request, millis};

/// Maximum time that a new subscription waits for the node to join the mesh.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum queue length that a client can request, in messages.
const QUEUE_MESSAGES_MAX: NonZeroUsize = NonZeroUsize::new(1_000_000).expect("not zero");

pub(crate) async fn publish(
    request: Request,
    Body(params): Body<api::Publish>,
) -> Document<api::Sent<api::Published>> {
    let published = request.node.publish_with(message(&request, &params)?).await?;
    json(api::Sent { silent: silent(&request, &params, &published)?, published: delivery_counts(published) })
}

pub(crate) async fn publish_retained(
    request: Request,
    Body(params): Body<api::Publish>,
) -> Document<api::Sent<api::Retained>> {
    let retained = request.node.publish_retained(retained_message(&request, &params)?).await?;
    let macula::pubsub::Retained { published, holders } = retained;
    let silent = silent(&request, &params, &published)?;
    json(api::Sent { published: api::Retained { holders, published: delivery_counts(published) }, silent })
}

/// Returns the unresponsive subscribers, which may miss the message.
fn silent(
    request: &Request,
    params: &api::Publish,
    published: &macula::pubsub::Published,
) -> Result<Vec<api::SilentNode>, Failure> {
    if published.peers == 0 {
        return Ok(Vec::new());
    }
    let to_api = |silent: macula::pubsub::SilentNode| api::SilentNode {
        node: silent.node.to_string(),
        silent_ms: millis(silent.silent_for),
    };
    let realm = request.realm(params.realm.as_deref())?;
    let silent = request.node.operator().silent_subscribers(&realm, &canonical(&params.topic))?;
    Ok(silent.into_iter().map(to_api).collect())
}

fn delivery_counts(published: macula::pubsub::Published) -> api::Published {
    api::Published {
        peers: published.peers,
        local: published.local,
        dropped: published.dropped,
        failed: published.failed,
        unnamed: published.unnamed,
        by_trees: published.by_trees,
        groups: published.groups,
        unserved: published.unserved,
    }
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Topic {
    /// Topic name.
    topic: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
}

pub(crate) async fn clear_retained(
    request: Request,
    Query(Topic { topic, realm }): Query<Topic>,
) -> Document<api::RetainedCleared> {
    let realm = request.realm(realm.as_deref())?;
    let topic = name(&canonical(&topic))?;
    let cleared = crate::retained::clear(&request.node, &realm, &topic).await?;
    request.shared.sources.retained_clears.fetch_add(1, Relaxed);
    json(api::RetainedCleared { cleared })
}

pub(crate) async fn publish_acknowledged(
    request: Request,
    Body(api::PublishAcknowledged { message: params, within_ms }): Body<api::PublishAcknowledged>,
) -> Document<api::Acknowledged> {
    let within = Duration::from_millis(within_ms);
    let acknowledged = request.node.publish_acknowledged(message(&request, &params)?, within).await?;
    json(delivery_report(&acknowledged))
}

pub(crate) async fn publish_retained_acknowledged(
    request: Request,
    Body(api::PublishAcknowledged { message: params, within_ms }): Body<api::PublishAcknowledged>,
) -> Document<api::Acknowledged> {
    let within = Duration::from_millis(within_ms);
    let message = retained_message(&request, &params)?;
    json(delivery_report(&request.node.publish_retained_acknowledged(message, within).await?))
}

fn delivery_report(acknowledged: &macula::pubsub::Acknowledged) -> api::Acknowledged {
    let is_queued = |missed: &Missed| missed.reason == MissReason::InOutbox;
    let queued = acknowledged.missed.iter().filter(|missed| is_queued(missed));
    let failed = acknowledged.missed.iter().filter(|missed| !is_queued(missed));
    let missed =
        |missed: &Missed| api::Missed { node: missed.node.to_string(), reason: missed.reason.to_string() };
    let groups = acknowledged.groups.iter().map(|(group, node)| (group.to_string(), node.to_string()));
    api::Acknowledged {
        complete: acknowledged.is_complete(),
        taken: texts(&acknowledged.taken),
        queued: queued.map(|queued| queued.node.to_string()).collect(),
        missed: failed.map(missed).collect_tree(),
        groups: groups.collect_tree(),
        unserved: texts(&acknowledged.unserved),
        unnamed: acknowledged.unnamed,
        unresolved: acknowledged.unresolved,
    }
}

/// Builds a message that is not retained.
pub(crate) fn message(request: &Request, params: &api::Publish) -> Result<Publish, Failure> {
    let hint = "leave it out, or use `POST /v1/publish-retained`";
    check_lifetime(params.for_ms, false).map_err(|failure| failure.hint(Some(hint)))?;
    retained_message(request, params)
}

fn retained_message(request: &Request, params: &api::Publish) -> Result<Publish, Failure> {
    let (bytes, content_type) = params.payload.to_bytes().map_err(Failure::invalid)?;
    let mut message = Publish::new(&canonical(&params.topic), (bytes, content_type))?;
    message = message.realm(request.realm(params.realm.as_deref())?);
    for (name, value) in crate::trace::headers(request, &params.headers) {
        message = message.header(&name, value);
    }
    if let Some(wait) = params.wait_ms {
        message = message.wait(Duration::from_millis(wait));
    }
    if let Some(lifetime) = params.for_ms {
        message = message.retain_for(Duration::from_millis(lifetime));
    }
    Ok(message)
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Subscribe {
    /// A topic or pattern.
    pattern: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Filter expression, such as `json.amount > 10`.
    filter: Option<String>,
    /// Queue group: each message goes to one of its members.
    group: Option<String>,
    /// Behaviour when the queue is full.
    lag: Option<api::Lag>,
    /// Length of the queue, in messages.
    queue: Option<NonZeroUsize>,
    /// Whether to start with the retained values of the matching topics.
    #[serde(default)]
    retained: bool,
    /// Whether this is a monitoring subscription, which traces and surveys omit.
    #[serde(default)]
    look: bool,
}

impl Subscribe {
    /// Returns whether the subscription affects nobody else. Queue groups take messages away from other members, and
    /// `wait` slows publishers.
    fn is_observer(&self) -> bool {
        self.group.is_none() && self.lag != Some(api::Lag::Wait)
    }

    fn options(&self) -> Result<SubscribeOptions, Error> {
        let mut options = SubscribeOptions::default();
        if let Some(filter) = &self.filter {
            options = options.filter(filter)?;
        }
        if let Some(group) = &self.group {
            options = options.group(group)?;
        }
        if let Some(lag) = self.lag {
            options.lag = lag.into();
        }
        if let Some(messages) = self.queue {
            options.queue_messages = messages.min(QUEUE_MESSAGES_MAX);
        }
        Ok(options)
    }
}

pub(crate) async fn subscribe(request: Request, Query(params): Query<Subscribe>) -> Stream<SubscribeEvent> {
    if !params.is_observer() {
        request.caller.check_operator()?;
    }
    let node = &request.node;
    let realm = request.realm(params.realm.as_deref())?;
    let options = params.options()?;
    // Wait for the join, so that `subscribed` means that the mesh knows the subscription. If joining fails,
    // subscribe anyway.
    let _ = timeout(JOIN_TIMEOUT, node.arrived()).await;
    let pattern = canonical(&params.pattern).into_owned();
    let spelling = node.operator().spelling_for(&params.pattern);
    let right = RequiredRight::new(node, &realm, Right::Subscribe, &pattern);
    let subscription = match params.retained {
        true => node.subscribe_with_retained(realm, &pattern, options).await?,
        false => node.subscribe_in(realm, &pattern, options).await?,
    };
    if params.is_observer() {
        subscription.make_observer();
    }
    if params.look {
        node.operator().hide_from_traces(&subscription);
    }
    let macula::pubsub::RetainedReport { queued, lost, failed } = subscription.retained();
    let first = SubscribeEvent::Subscribed {
        pattern: params.pattern,
        holders: subscription.announced().holders,
        retained: queued,
        retained_lost: lost,
        retained_failed: failed,
    };
    request.stream(LINES_MAX, |lines| async move {
        send(&lines, &first).await?;
        right.guard(&lines, forward(subscription, spelling, &lines)).await
    })
}

/// Streams messages until the subscription ends.
async fn forward(
    mut subscription: Subscription,
    spelling: Spelling,
    lines: &LineSender<SubscribeEvent>,
) -> Option<()> {
    let mut lost = subscription.retained().lost;
    loop {
        let message = subscription.recv().await?;
        let lagged = subscription.lagged();
        if lagged > lost {
            send(lines, &SubscribeEvent::Lagged { lost: lagged - lost }).await?;
            lost = lagged;
        }
        let text = line(&SubscribeEvent::Message(to_api(&message, spelling)));
        lines
            .send(Bytes::from_owner(PendingMessage { text, message, lines: lines.downgrade() }))
            .await
            .ok()?;
    }
}

/// A message buffered for the client. Unless an observer has acknowledged it already, dropping it after the socket
/// write does so. If the client disconnects first, the message is declined.
struct PendingMessage {
    text: Vec<u8>,
    message: Message,
    lines: WeakSender<Bytes>,
}

impl AsRef<[u8]> for PendingMessage {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Drop for PendingMessage {
    fn drop(&mut self) {
        if self.lines.upgrade().is_none_or(|lines| lines.is_closed()) {
            self.message.decline();
        }
    }
}

pub(crate) fn to_api(message: &Message, spelling: Spelling) -> api::latest::Message {
    api::latest::Message {
        topic: spelling.apply(message.topic.as_str()).into_owned(),
        realm: message.realm.to_string(),
        publisher: message.publisher.to_string(),
        sequence: message.sequence,
        retained: message.is_retained,
        time: message.time.into(),
        payload: api::Payload::show(&message.payload, &message.content_type),
        headers: text_headers(&message.headers),
    }
}
