//! Topics by plain requests: publishing, retained values, and messages as they come.

use std::time::Duration;

use axum::http::HeaderValue;
use axum::response::{IntoResponse as _, Response};
use macula::Payload;
use macula::authorization::Right;
use macula_http::answer::{Answer, Document, Events, json};
use macula_http::input::{Path, Query};
use macula_http::{Failure, Operation, whole_if_any};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::content::{Content, Shown};
use super::events::{self, Subscribe};
use super::request::{Request, name, pattern};
use crate::publish::{Outgoing, Reached};
use crate::router::is_shown;
use crate::session::Quality;

/// How a message is published.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct How {
    /// Whether later subscribers get it, too, until another one takes its place. Without content, it clears the one that there is.
    pub(super) retain: bool,
    /// For how long, in milliseconds; for ever if absent.
    #[serde(deserialize_with = "whole_if_any")]
    pub(super) for_ms: Option<u64>,
    /// Whether to answer only when all who subscribe have taken it, or after 10 s.
    pub(super) acknowledged: bool,
}

/// Whom a message reached.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Sent {
    /// The number of those who subscribe: other nodes, queue groups, and subscriptions of this node.
    reached: usize,
    /// Of these, those that did not get it. Who waits for them to take it learns more.
    missed: usize,
}

impl From<Reached> for Sent {
    fn from(reached: Reached) -> Self {
        Self { reached: reached.takers, missed: reached.missed }
    }
}

impl How {
    /// The message to publish.
    pub(super) fn message(&self, topic: &str, payload: Payload) -> Result<Outgoing, Failure> {
        if self.for_ms.is_some() && !self.retain {
            return Err(Failure::invalid("`for_ms` applies only to retained messages")
                .hint(Some("add `retain`, or leave it out")));
        }
        let topic = name(topic)?;
        let lifetime = self.for_ms.map(Duration::from_millis);
        let quality = if self.acknowledged { Quality::AtLeastOnce } else { Quality::AtMostOnce };
        Ok(Outgoing { topic, payload, retain: self.retain, lifetime, quality, session: None })
    }
}

pub(super) async fn publish(
    request: Request,
    Path(topic): Path<String>,
    Query(how): Query<How>,
    Content(payload): Content,
) -> Document<Sent> {
    let message = how.message(&topic, payload)?;
    json(request.hub.publish(request.client()?, message).await?.into())
}

pub(super) async fn clear(request: Request, Path(topic): Path<String>) -> Document<Sent> {
    let how = How { retain: true, ..How::default() };
    let message = how.message(&topic, Payload::default())?;
    json(request.hub.publish(request.client()?, message).await?.into())
}

/// The retained value of a topic.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Value {
    pub(super) topic: String,
    #[serde(flatten)]
    pub(super) content: Shown,
}

/// What is known of a topic, or of those that a pattern matches.
pub(super) enum Read {
    One(Content),
    All(Vec<Value>),
    Messages(Events<events::Event>),
}

impl Answer for Read {
    fn respond(self) -> Response {
        match self {
            Self::One(content) => content.respond(),
            Self::All(values) => axum::Json(values).into_response(),
            Self::Messages(events) => events.respond(),
        }
    }

    fn describe(operation: &mut Operation<'_>) {
        Content::describe(operation);
        axum::Json::<Vec<Value>>::describe(operation);
        Events::<events::Event>::describe(operation);
    }
}

pub(super) async fn read(
    request: Request,
    Path(topic): Path<String>,
    subscribe: Subscribe,
) -> Result<Read, Failure> {
    let names_events = |types: &HeaderValue| {
        types.to_str().is_ok_and(|types| types.to_ascii_lowercase().contains("text/event-stream"))
    };
    if request.head.headers.get_all("accept").iter().any(names_events) {
        return events::subscribe(request, &topic, subscribe).await.map(Read::Messages);
    }
    if subscribe != Subscribe::default() {
        return Err(Failure::invalid("`also` and `retained` apply only to event streams")
            .hint(Some("send the header `Accept: text/event-stream`, or leave them out")));
    }
    let pattern = pattern(&topic)?;
    request.client()?.may(Right::Subscribe, pattern.as_str())?;
    let node = &request.hub.node;
    let mut values = node.retained(node.realm(), pattern.as_str()).await?.values;
    if name(&topic).is_err() {
        let shown = |value: macula::RetainedMessage| Value {
            topic: value.topic.to_string(),
            content: Shown::of(&visible(value.payload)),
        };
        return Ok(Read::All(values.into_iter().map(shown).collect()));
    }
    let value = values.pop().ok_or_else(|| Failure::not_found(format!("`{topic}` has no retained value")))?;
    Ok(Read::One(Content(visible(value.payload))))
}

/// Without headers that are there for nodes alone.
fn visible(payload: Payload) -> Payload {
    if payload.headers.iter().all(|(name, _)| is_shown(name)) {
        return payload;
    }
    let bare = Payload::new(payload.bytes).content_type(&payload.content_type);
    let headers = payload.headers.iter().filter(|(name, _)| is_shown(name));
    headers.fold(bare, |payload, (name, value)| payload.header(name, value.clone()))
}
