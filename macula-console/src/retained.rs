//! Lists and clears the retained values that match a pattern.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use macula::pubsub::spelling::{self, Spelling};
use macula::pubsub::{Payload, RetainedMessage};
use macula::{Error, Name, Node, Publish, Realm};
use macula_http::messaging::text_headers;
use macula_http::retained::{CLEARED, ListFormat, QUALITY_HEADER, RetainedList};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, JsonBody, json, line};
use crate::api;
use crate::failure::Failure;
use crate::fields::texts;
use crate::input::{Body, Query};
use crate::request::Request;

/// Maximum number of values that are cleared at the same time.
const CONCURRENT_CLEARS_MAX: usize = 64;

/// How long a clear waits for the subscribers to acknowledge its message.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of topics named in a response.
const EXAMPLES_MAX: usize = 10;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Topics {
    /// A topic or pattern.
    pattern: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Whether to only name the topics of the values that exceed 64 KiB, beyond the first 4 MiB of them.
    #[serde(default)]
    defer: bool,
}

pub(crate) async fn list(
    request: Request,
    Query(Topics { pattern, realm, defer }): Query<Topics>,
) -> Result<JsonBody<api::RetainedFound>, Failure> {
    let realm = request.realm(realm.as_deref())?;
    let found = RetainedList::find(&request.node, realm, &spelling::canonical(&pattern)).await?;
    let format = FoundFormat(request.node.operator().spelling_for(&pattern));
    if !defer && !found.deferred.is_empty() {
        return Ok(found.stream(&request.node, format));
    }
    let values = found.values.iter().map(|value| format.to_api(value)).collect();
    Ok(JsonBody::whole(api::RetainedFound { values, deferred: texts(&found.deferred), failed: found.failed }))
}

/// The format of [`api::RetainedFound`], with topics in the given spelling.
struct FoundFormat(Spelling);

impl FoundFormat {
    fn to_api(&self, value: &RetainedMessage) -> api::RetainedValue {
        api::RetainedValue {
            topic: self.0.apply(value.topic.as_str()).into_owned(),
            publisher: value.publisher.to_string(),
            payload: api::Payload::show(&value.payload.bytes, &value.payload.content_type),
            headers: text_headers(&value.payload.headers),
        }
    }
}

impl ListFormat for FoundFormat {
    type Document = api::RetainedFound;

    const START: &'static str = r#"{"values":["#;

    fn value(&self, value: RetainedMessage) -> Vec<u8> {
        line(&self.to_api(&value))
    }

    fn unavailable(&self, _: &Name) -> Option<Vec<u8>> {
        None
    }

    fn end(&self, failed: usize) -> String {
        format!(r#"],"failed":{failed}}}"#)
    }
}

pub(crate) async fn clear_matching(
    request: Request,
    Body(params): Body<api::ClearRetained>,
) -> Document<api::MatchingCleared> {
    let node = request.node.clone();
    let realm = request.realm(params.realm.as_deref())?;
    let pattern = spelling::canonical(&params.pattern).into_owned();
    let found = node.operator().list_retained(realm.clone(), &pattern).await?;
    let failed = found.failed;
    let mut topics: Vec<Name> = found.values.iter().map(|value| value.topic.clone()).collect();
    topics.extend(found.deferred.iter().map(|value| value.topic().clone()));
    topics.sort_unstable();
    drop(found);
    let spelling = node.operator().spelling();
    let examples =
        topics.iter().take(EXAMPLES_MAX).map(|topic| spelling.apply(topic.as_str()).into_owned()).collect();
    let mut summary = api::MatchingCleared { matched: topics.len(), cleared: 0, examples, failed };
    if params.dry_run {
        return json(summary);
    }
    let clears: Vec<_> = topics.iter().map(|topic| clear(&node, &realm, topic)).collect();
    let outcomes: Vec<_> = stream::iter(clears).buffered(CONCURRENT_CLEARS_MAX).collect().await;
    request.shared.sources.retained_clears.fetch_add(1, Relaxed);
    summary.cleared = outcomes.iter().filter(|outcome| matches!(outcome, Ok(true))).count();
    let first_error = topics.iter().zip(outcomes).find_map(|(topic, outcome)| Some((topic, outcome.err()?)));
    let Some((topic, error)) = first_error else { return json(summary) };
    let cause = Failure::from(error).into_info();
    let api::MatchingCleared { matched, cleared, .. } = summary;
    let why =
        format!("cleared {cleared} of {matched} retained values; `{}`: {}", readable(topic), cause.message);
    Err(Failure::new(cause.code, why).hint(cause.hint.as_deref()))
}

/// Clears a value and sends its subscribers an empty message, as an MQTT client does at QoS 1.
///
/// Sends the message even if no value was found, so that repeating a request whose message failed completes it.
pub(crate) async fn clear(node: &Node, realm: &Realm, topic: &Name) -> Result<bool, Error> {
    let was_cleared = node.clear_retained(realm.clone(), topic.as_str()).await?;
    let empty = Payload::default().header(QUALITY_HEADER, CLEARED);
    node.publish_acknowledged(Publish::to(topic.clone(), empty).realm(realm.clone()), NOTIFY_TIMEOUT).await?;
    Ok(was_cleared)
}

fn readable(topic: &Name) -> String {
    spelling::readable(topic.as_str()).into_owned()
}
