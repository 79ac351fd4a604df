//! HTTP access to topics: publishing, reading retained values and subscribing.

use std::time::Duration;

use axum::http::HeaderValue;
use axum::response::Response;
use macula::Name;
use macula::authorization::Right;
use macula::pubsub::spelling::{Spelling, canonical, readable};
use macula::pubsub::{Pattern, Payload, RetainedMessage, SubscribeOptions, Turn};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::message::{PLUGIN_PATH, is_shown};
use macula_gateway_core::namespace::Namespace;
use macula_gateway_core::publish::{Outgoing, Reached};
use macula_http::answer::{Answer, Document, Events, JsonBody, Replicated, json, line};
use macula_http::input::{Path, Query};
use macula_http::messaging::{check_lifetime, name};
use macula_http::retained::{ListFormat, RetainedList};
use macula_http::state::UNCONFIRMED_HINT;
use macula_http::{ErrorCode, Failure, Operation, whole_if_any};
use macula_mqtt::QoS;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::content::{Content, JsonPayload};
use super::events::{self, Subscribe};
use super::message::TopicValue;
use super::request::{Request, pattern};
use crate::mqtt::is_reserved;

/// Options for publishing a message.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(rename = "How")]
pub(super) struct PublishOptions {
    /// Whether to retain the message for later subscribers. An empty payload clears the retained value.
    pub(super) retain: bool,
    /// Lifetime of the retained value in milliseconds. Unlimited by default.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) for_ms: Option<u64>,
    /// Whether to wait up to 10 s for all subscribers to acknowledge the message.
    pub(super) acknowledged: bool,
}

/// The delivery result of a published message.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Sent")]
pub(super) struct PublishResult {
    /// Number of recipients: other nodes, queue groups and local subscriptions.
    reached: usize,
    /// Number of recipients that did not receive the message. More accurate with `acknowledged`.
    missed: usize,
    /// Number of recipients for which the message is still in the gateway's outbox on disk. Always 0 without
    /// `acknowledged`.
    queued: usize,
}

impl From<Reached> for PublishResult {
    fn from(reached: Reached) -> Self {
        Self { reached: reached.recipients, missed: reached.missed, queued: reached.queued }
    }
}

impl PublishOptions {
    /// Validates the options and builds the message.
    pub(super) fn message(&self, topic: &str, payload: Payload) -> Result<Outgoing, Failure> {
        check_lifetime(self.for_ms, self.retain)
            .map_err(|failure| failure.hint(Some("add `retain`, or leave it out")))?;
        let topic = name(&canonical(topic))?;
        if is_reserved(&topic) {
            let why = format!("`{}` is reserved for the gateway", readable(topic.as_str()));
            let hint = "choose a topic outside `$SYS/`, `$share/`, `$call/`, `$serve/` and `$answer/`";
            return Err(Failure::new(ErrorCode::Forbidden, why).hint(Some(hint)));
        }
        let lifetime = self.for_ms.map(Duration::from_millis);
        let qos = if self.acknowledged { QoS::AtLeastOnce } else { QoS::AtMostOnce };
        Ok(Outgoing {
            topic,
            payload: with_headers(payload, |name| name != PLUGIN_PATH),
            retain: self.retain,
            lifetime,
            qos,
            session: None,
            turn: Turn::default(),
        })
    }
}

pub(super) async fn publish(
    request: Request,
    Path(topic): Path<String>,
    Query(options): Query<PublishOptions>,
    Content(payload): Content,
) -> Document<PublishResult> {
    let message = options.message(&topic, payload)?;
    json(request.hub.publish(request.client()?, message).await?.into())
}

pub(super) async fn clear(request: Request, Path(topic): Path<String>) -> Document<PublishResult> {
    let options = PublishOptions { retain: true, ..PublishOptions::default() };
    let message = options.message(&topic, Payload::default())?;
    json(request.hub.publish(request.client()?, message).await?.into())
}

/// The format of a list of [`TopicValue`]s, with topics in the given spelling.
struct ValuesFormat {
    spelling: Spelling,
    namespace: Namespace,
}

impl ValuesFormat {
    fn shown(&self, topic: &Name, payload: Payload) -> TopicValue {
        let topic = self.spelling.apply(topic.as_str()).into_owned();
        TopicValue { topic, content: JsonPayload::of(&with_headers(payload, is_shown)), unavailable: false }
    }
}

impl ListFormat for ValuesFormat {
    type Document = Vec<TopicValue>;

    const START: &'static str = "[";

    fn value(&self, value: RetainedMessage) -> Vec<u8> {
        line(&self.shown(&value.topic, value.payload))
    }

    /// The header that marks a list as incomplete has already been sent, so the entry has to say it.
    fn unavailable(&self, topic: &Name) -> Option<Vec<u8>> {
        Some(line(&TopicValue { unavailable: true, ..self.shown(topic, Payload::default()) }))
    }

    fn stored_topic(&self, topic: &Name) -> Name {
        self.namespace.key(topic).into_owned()
    }

    fn end(&self, _: usize) -> String {
        "]".to_owned()
    }
}

/// The response to a `GET` of a topic or pattern.
pub(super) enum Read {
    One(Content),
    All(JsonBody<Vec<TopicValue>>),
    Messages(Events<events::Event>),
}

impl Answer for Read {
    fn respond(self) -> Response {
        match self {
            Self::One(content) => content.respond(),
            Self::All(values) => values.respond(),
            Self::Messages(events) => events.respond(),
        }
    }

    fn describe(operation: &mut Operation<'_>) {
        Content::describe(operation);
        JsonBody::<Vec<TopicValue>>::describe(operation);
        Events::<events::Event>::describe(operation);
    }
}

pub(super) async fn read(
    request: Request,
    Path(topic): Path<String>,
    subscribe: Subscribe,
) -> Result<Replicated<Read>, Failure> {
    let names_events = |types: &HeaderValue| {
        types.to_str().is_ok_and(|types| types.to_ascii_lowercase().contains("text/event-stream"))
    };
    if request.head.headers.get_all("accept").iter().any(names_events) {
        let answer = Read::Messages(events::subscribe(request, &topic, subscribe).await?);
        return Ok(Replicated { answer, is_complete: true });
    }
    if subscribe != Subscribe::default() {
        return Err(Failure::invalid("`also` and `retained` apply only to event streams")
            .hint(Some("send the header `Accept: text/event-stream`, or leave them out")));
    }
    let pattern = pattern(&topic)?;
    let node = &request.hub.node;
    request.client()?.may(Right::Subscribe, pattern.as_str())?;
    let mut found = find_retained(&request.hub, &pattern).await?;
    let is_complete = found.failed == 0;
    if !pattern.is_exact() {
        let format = ValuesFormat {
            spelling: node.operator().spelling_for(&topic),
            namespace: request.hub.namespace.clone(),
        };
        let list = if found.deferred.is_empty() {
            let values = found.values.into_iter().map(|value| format.shown(&value.topic, value.payload));
            JsonBody::whole(values.collect())
        } else {
            found.stream(node, format)
        };
        return Ok(Replicated { answer: Read::All(list), is_complete });
    }
    let value = found.values.pop().ok_or_else(|| {
        let hint = (!is_complete).then_some(UNCONFIRMED_HINT);
        Failure::not_found(format!("`{topic}` has no retained value")).hint(hint)
    })?;
    Ok(Replicated { answer: Read::One(Content(with_headers(value.payload, is_shown))), is_complete })
}

/// Looks up the retained values of a client's pattern.
pub(super) async fn find_retained(hub: &Hub, pattern: &Pattern) -> Result<RetainedList, Failure> {
    let feed = hub.node.feed(&SubscribeOptions::default());
    let found = hub.namespace.retained(&hub.node, feed.handle(), pattern).await?;
    Ok(RetainedList::new(&found, hub.node.realm()))
}

/// Keeps only the headers whose names pass `is_kept`.
fn with_headers(payload: Payload, is_kept: fn(&str) -> bool) -> Payload {
    if payload.headers.iter().all(|(name, _)| is_kept(name)) {
        return payload;
    }
    let bare = Payload::new(payload.bytes).content_type(&payload.content_type);
    let headers = payload.headers.iter().filter(|(name, _)| is_kept(name));
    headers.fold(bare, |payload, (name, value)| payload.header(name, value.clone()))
}
