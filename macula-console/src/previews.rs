//! Previews of messages for the web console, which stay small however large a message is.

use bytes::Bytes;
use macula::authorization::Right;
use macula::pubsub::{DeferredValue, SubscribeOptions, spelling};
use macula::{Message, Realm, Subscription, WeakNode};
use macula_http::RequiredRight;
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{LINES_MAX, LineSender, Stream, send};
use crate::api::{Encoding, MessagePreview, Payload, PreviewEvent};
use crate::fields::now_ms;
use crate::input::Query;
use crate::request::Request;

/// Maximum number of payload bytes in a streamed preview.
const STREAMED_BYTES_MAX: usize = 16 * 1024;

/// Builds a preview with at most `bytes_max` bytes of content, and as many of headers.
///
/// The preview is a copy, because a slice would keep the whole message alive.
pub(crate) fn preview(message: &Message, bytes_max: usize) -> MessagePreview {
    let mut room = bytes_max;
    let header = |(name, value): (&str, &Bytes)| {
        room = room.checked_sub(name.len() + value.len())?;
        Some((name.to_owned(), String::from_utf8_lossy(value).into_owned()))
    };
    let at_ms = if message.is_retained { message.published_at.map(|at| at.0) } else { Some(now_ms()) };
    MessagePreview {
        topic: message.topic.to_string(),
        name: spelling::readable(message.topic.as_str()).into_owned(),
        publisher: message.publisher.to_string(),
        sequence: message.sequence,
        at_ms,
        retained: message.is_last_value(),
        live: !message.is_retained,
        bytes: message.payload.len(),
        truncated: message.payload.len() > bytes_max,
        payload: prefix(&message.payload, &message.content_type, bytes_max),
        headers: message.headers.iter().map_while(header).collect_tree(),
    }
}

/// Builds the preview of a large retained value without loading it, so the preview has no content.
pub(crate) fn preview_deferred(value: &DeferredValue, bytes_max: usize) -> MessagePreview {
    MessagePreview {
        bytes: value.payload_bytes(),
        truncated: true,
        ..preview(&value.without_payload(), bytes_max)
    }
}

fn prefix(content: &[u8], content_type: &str, bytes_max: usize) -> Payload {
    if content.len() <= bytes_max {
        return Payload::show(content, content_type);
    }
    let prefix = &content[..bytes_max];
    let length = match std::str::from_utf8(prefix) {
        Ok(text) => text.len(),
        // The truncation split a character.
        Err(error) if error.error_len().is_none() => error.valid_up_to(),
        Err(_) => return Payload::exact(prefix),
    };
    let text = String::from_utf8_lossy(&prefix[..length]).into_owned();
    Payload { encoding: Encoding::Text, payload: text.into(), text: None }
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Previews {
    /// A topic or pattern.
    pattern: String,
    /// Realm name. Defaults to the node's first realm.
    realm: Option<String>,
    /// Filter expression, such as `json.amount > 10`.
    filter: Option<String>,
}

pub(crate) async fn previews(request: Request, Query(params): Query<Previews>) -> Stream<PreviewEvent> {
    let node = &request.node;
    let realm = request.realm(params.realm.as_deref())?;
    let pattern = spelling::canonical(&params.pattern).into_owned();
    let mut options = SubscribeOptions::default();
    if let Some(filter) = &params.filter {
        options = options.filter(filter).map_err(macula::Error::from)?;
    }
    let right = RequiredRight::new(node, &realm, Right::Subscribe, &pattern);
    let subscription = node.subscribe_with_retained(realm.clone(), &pattern, options).await?;
    subscription.make_observer();
    node.operator().hide_from_traces(&subscription);
    let name = spelling::readable(&pattern).into_owned();
    let first = PreviewEvent::Subscribed { pattern, name, retained_failed: subscription.retained().failed };
    let node = node.downgrade();
    request.stream(LINES_MAX, |lines| async move {
        send(&lines, &first).await?;
        right.guard(&lines, forward(node, realm, subscription, &lines)).await
    })
}

async fn forward(
    node: WeakNode,
    realm: Realm,
    mut subscription: Subscription,
    lines: &LineSender<PreviewEvent>,
) -> Option<()> {
    let mut lost = 0;
    loop {
        let shown = preview(&subscription.recv().await?, STREAMED_BYTES_MAX);
        let lagged = subscription.lagged();
        if lagged > lost {
            send(lines, &PreviewEvent::Lagged { lost: lagged - lost }).await?;
            lost = lagged;
        }
        // An MQTT client clears a retained value with an empty message.
        let may_clear = (shown.live && shown.bytes == 0).then(|| shown.topic.clone());
        send(lines, &PreviewEvent::Message(Box::new(shown))).await?;
        let Some(topic) = may_clear else { continue };
        let node = node.upgrade()?;
        let lookup = node.operator().list_retained(realm.clone(), &topic);
        drop(node);
        if lookup
            .await
            .is_ok_and(|found| found.values.is_empty() && found.deferred.is_empty() && found.failed == 0)
        {
            send(lines, &PreviewEvent::Cleared { topic }).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_payload_is_truncated() {
        let shown = prefix(format!("x{}", "é".repeat(1_024)).as_bytes(), crate::api::JSON, 1_024);
        assert_eq!(shown.encoding, Encoding::Text);
        assert_eq!(shown.payload, format!("x{}", "é".repeat(511)));
        assert_eq!(prefix(&[0xff; 5000], "", 1_024), Payload::exact(&[0xff; 1_024]));
    }
}
