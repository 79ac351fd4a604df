//! `publish` and `subscribe`, and the payload handling shared with other commands.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;
use std::pin::pin;
use std::time::Duration;

use hyper::Method;
use macula::config::decoded;
use macula::pubsub::spelling::{Spelling, canonical};
use macula_console::api::latest::{Message, SubscribeEvent};
use macula_console::api::{
    Acknowledged, ConfigEntry, Encoding, Mesh, Payload, Publish, PublishAcknowledged, Published, Sent,
    SilentNode, Status,
};
use macula_proto::sort::CollectTree as _;

use super::lines::{is_text_char, other_text};
use super::names;
use crate::cli::{self, Named, RealmArg};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, count};
use crate::signals;
use crate::spelling::spelled;

/// Maximum size of a message read from stdin, which is the highest limit that a node can have.
const INPUT_BYTES_MAX: usize = macula::pubsub::LARGE_PAYLOAD_BYTES_MAX;

pub(crate) async fn publish(client: &Client, args: &cli::Publish) -> Result<(), CliError> {
    let id = args.id.iter().map(|id| (macula::pubsub::MESSAGE_ID.to_owned(), id.clone()));
    let body = Publish {
        topic: args.topic.clone(),
        realm: args.scope.realm.clone(),
        payload: input(&args.message)?,
        headers: args.header.iter().cloned().chain(id).collect_tree(),
        wait_ms: args.wait.map(millis),
        for_ms: args.lifetime.map(millis),
    };
    if args.ack {
        let path = if args.retain { "/v1/publish-retained-acknowledged" } else { "/v1/publish-acknowledged" };
        return publish_acknowledged(client, path, body, args.timeout).await;
    }
    if args.retain {
        return super::retained::publish(client, &body).await;
    }
    let sent: Sent<Published> = client.send(Method::POST, "/v1/publish", &body).await?;
    if !output::is_human_readable() {
        return output::one(&sent, String::new);
    }
    report(&sent.published, &sent.silent);
    let Published { peers, local, dropped, failed, unnamed, by_trees, groups, unserved } = sent.published;
    if [peers, local, dropped, failed, unnamed, by_trees, groups, unserved] == [0; 8] {
        output::say(&no_recipient_reason(client).await);
    }
    Ok(())
}

/// Explains why a message had no recipients. A failed status request is ignored, since the publish succeeded.
async fn no_recipient_reason(client: &Client) -> String {
    match client.get::<Status>("/v1/status").await {
        Ok(Status { cut_off: Some(cause), .. }) => format!("no subscriber is within reach: {cause}"),
        Ok(Status { mesh: Mesh::Alone | Mesh::Left, .. }) => {
            "this node is in no mesh, and has no subscription for it: see `macula_ctl status`".into()
        }
        _ => "the topic has no subscribers".into(),
    }
}

/// Prints how many nodes a message was sent to, and how many may have missed it.
pub(crate) fn report(published: &Published, silent: &[SilentNode]) {
    let Published { peers, local, dropped, failed, unnamed, by_trees, groups: _, unserved } = *published;
    let peers = count(peers, "remote node");
    let local = count(local, "local subscription");
    output::say(&format!("sent to {peers} and {local}"));
    if let Some(silent_ms) = silent.iter().map(|node| node.silent_ms).max() {
        let nodes = count(silent.len(), "remote node");
        let secs = silent_ms / 1_000;
        output::say(&format!("may miss it, silent for {secs} s: {nodes}; use `--ack` to confirm delivery"));
    }
    say_each([
        ("sent through a fan-out tree", by_trees, "remote node"),
        ("dropped because a queue was full", dropped, "copy"),
        ("not sent for lack of a connection", failed, "remote node"),
        ("not sent because no member was reachable or had room", unserved, "queue group"),
        ("may miss it because the directory does not list them", unnamed, "remote node"),
    ]);
}

/// Prints each `(description, count, noun)` whose count is not zero.
fn say_each<const N: usize>(facts: [(&str, usize, &str); N]) {
    for (what, number, of) in facts.into_iter().filter(|(_, number, _)| *number > 0) {
        output::say(&format!("{what}: {}", count(number, of)));
    }
}

async fn publish_acknowledged(
    client: &Client,
    path: &str,
    message: Publish,
    within: Duration,
) -> Result<(), CliError> {
    let topic = message.topic.clone();
    let body = PublishAcknowledged { message, within_ms: millis(within) };
    let acknowledged: Acknowledged = client.send(Method::POST, path, &body).await?;
    let is_taken = !(acknowledged.taken.is_empty() && acknowledged.groups.is_empty());
    let is_queued = !acknowledged.queued.is_empty();
    let mut report = Vec::new();
    if acknowledged.complete && !is_taken && !is_queued {
        report.push(format!("taken by nobody: {}", no_recipient_reason(client).await));
    } else if is_taken || !is_queued {
        let nodes = count(acknowledged.taken.len(), "node");
        report.push(format!("taken by {nodes} and {}", count(acknowledged.groups.len(), "queue group")));
    }
    if is_queued {
        names::refresh(client).await;
        let nodes: Vec<String> = acknowledged.queued.iter().map(|id| names::name_or_prefix(id)).collect();
        report.push(format!("stored in the outbox for {}", nodes.join(", ")));
    }
    output::done(&acknowledged, &report.join("\n"))?;
    if let Some(line) = super::sites::describe_recipient(client, &topic, &acknowledged).await
        && (output::is_human_readable() || line.starts_with("warning:"))
    {
        output::say(&line);
    }
    if acknowledged.complete {
        return Ok(());
    }
    let message = not_taken(&acknowledged, &names::all(client).await);
    Err(match client.cut_off().await {
        Some(cause) => CliError::Local {
            kind: Kind::Unreachable,
            message: format!("{message}; {cause}"),
            hint: Some(macula::network::CutOff::ADVICE.into()),
        },
        None => CliError::new(Kind::Unreachable, message),
    })
}

/// Describes which recipients did not acknowledge a message.
fn not_taken(acknowledged: &Acknowledged, node_names: &BTreeMap<String, String>) -> String {
    let missed = acknowledged
        .missed
        .iter()
        .map(|missed| format!("{}: {}", names::in_error(&missed.node, node_names), missed.reason));
    let unserved =
        acknowledged.unserved.iter().map(|group| format!("queue group {group}: no member acknowledged it"));
    let mut reasons: Vec<String> = missed.chain(unserved).collect();
    for (number, what, why) in [
        (acknowledged.unnamed, "node", "that the directory does not list"),
        (acknowledged.unresolved, "look-up", "of subscribers failed"),
    ] {
        if number > 0 {
            reasons.push(format!("{} {why}", count(number, what)));
        }
    }
    format!("not all subscribers acknowledged the message: {}", reasons.join("; "))
}

pub(crate) async fn subscribe(client: &Client, args: &cli::Subscribe) -> Result<(), CliError> {
    let cli::Subscribe { pattern, lag, queue, scope, .. } = args;
    let mut path = format!(
        "/v1/subscribe?pattern={}&lag={lag}&queue={queue}{}",
        query(&canonical(pattern)),
        scope.query()
    );
    for (name, value) in [("filter", &args.filter), ("group", &args.group)] {
        if let Some(value) = value {
            path += &format!("&{name}={}", query(value));
        }
    }
    if args.retained {
        path += "&retained=true";
    }
    let spelling = spelling_for(client, pattern).await;
    let mut events = client.lines(&path).await?;
    let mut left = args.count;
    let mut stop_or_stdout_closed = pin!(signals::stop_or_stdout_closed());
    while left != Some(0) {
        let event = tokio::select! {
            event = events.next::<SubscribeEvent>() => event?,
            outcome = &mut stop_or_stdout_closed => return outcome,
        };
        match event {
            None => return Err(CliError::stopped()),
            Some(SubscribeEvent::Subscribed { retained, retained_lost, retained_failed, .. }) => {
                output::say(&format!("subscribed to {pattern}; press Ctrl-C to stop"));
                if args.retained {
                    output::say(&count(retained, "retained value"));
                }
                say_each([
                    (
                        "lost because the queue was full (see --queue)",
                        retained_lost as usize,
                        "retained value",
                    ),
                    ("there may be more; incomplete", retained_failed, "look-up"),
                ]);
            }
            Some(SubscribeEvent::Lagged { lost }) => {
                output::say(&format!(
                    "lost because this command reads too slowly: {}",
                    count(lost, "message")
                ));
            }
            Some(SubscribeEvent::Message(message)) => {
                print_message(message, spelling)?;
                left = left.map(|left| left - 1);
            }
        }
    }
    Ok(())
}

/// Returns the spelling in which to print the topics that match `pattern`, as the user typed it.
///
/// The node cannot decide that, because it receives the canonical pattern. Older nodes do not have the setting.
pub(super) async fn spelling_for(client: &Client, pattern: &str) -> Spelling {
    match client.get::<ConfigEntry>("/v1/config/pubsub.topic_spelling").await {
        Ok(entry) if entry.value == "escaped" => Spelling::Canonical,
        _ => Spelling::for_pattern(pattern),
    }
}

pub(super) fn print_message(mut message: Message, spelling: Spelling) -> Result<(), CliError> {
    message.topic = spelled(&spelling.apply(&message.topic));
    output::next(&message, || line(&message))
}

/// Internal headers that table output hides: the message id and the links it has crossed.
const INTERNAL_HEADERS: [&str; 2] = [macula::pubsub::MESSAGE_ID, "macula-link"];

/// Formats a message as its topic, headers (if any) and payload.
fn line(message: &Message) -> String {
    let Message { topic, headers, payload, .. } = message;
    let text = in_a_line(payload);
    let shown = headers.iter().filter(|(name, _)| !INTERNAL_HEADERS.contains(&name.as_str()));
    let header = |(name, value): (&String, &String)| format!("{name}={value}");
    match shown.map(header).collect::<Vec<_>>().join(" ") {
        headers if headers.is_empty() => format!("{topic}  {text}"),
        headers => format!("{topic}  [{headers}]  {text}"),
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Converts an argument to a payload, reading stdin for `-`.
pub(super) fn input(text: &str) -> Result<Payload, CliError> {
    if text == "-" {
        payload_of_stdin().map(|bytes| Payload::from_input(&bytes))
    } else {
        Ok(Payload::from_input(text.as_bytes()))
    }
}

/// Returns the argument, or for `-` the text on stdin without trailing line breaks.
pub(super) fn short_input(text: String) -> Result<String, CliError> {
    if text == "-" { Ok(text_of_stdin()?.trim_end_matches(['\r', '\n']).to_owned()) } else { Ok(text) }
}

/// Reads all of stdin as text.
pub(super) fn text_of_stdin() -> Result<String, CliError> {
    let bytes = stdin()?;
    let text = decoded(&bytes).map_err(|error| {
        CliError::usage(
            format!("stdin is not text: {error}"),
            "it is read as UTF-8, or as UTF-16 with a byte-order mark",
        )
    })?;
    fits(text.len()).map(|()| text.into_owned())
}

/// Reads all of stdin. Text is converted to UTF-8 without a byte order mark, and binary data is left
/// unchanged.
fn payload_of_stdin() -> Result<Vec<u8>, CliError> {
    let bytes = stdin()?;
    // Binary data may happen to start with a byte order mark, so check the decoded characters too.
    let text = decoded(&bytes).ok().filter(|text| text.chars().all(is_text_char)).map(Cow::into_owned);
    if let Some(what) = other_text(&bytes).filter(|_| text.is_none()) {
        output::say(&format!(
            "note: stdin seems to be {what}, and is sent byte for byte; save it as UTF-8 to send text"
        ));
    }
    let bytes = text.map_or(bytes, String::into_bytes);
    fits(bytes.len()).map(|()| bytes)
}

/// Reads stdin, stopping as soon as it is known to exceed the payload limit.
fn stdin() -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    // UTF-16 input can be twice as large as its UTF-8 form, plus a byte order mark.
    let mut stdin = std::io::stdin().lock().take(2 * INPUT_BYTES_MAX as u64 + 4);
    stdin.read_to_end(&mut bytes).map_err(CliError::io("stdin"))?;
    Ok(bytes)
}

fn fits(bytes: usize) -> Result<(), CliError> {
    if bytes <= INPUT_BYTES_MAX {
        return Ok(());
    }
    Err(CliError::usage(
        format!("stdin holds more than {INPUT_BYTES_MAX} bytes"),
        "messages are limited to 16 MiB and calls to 1 MiB: split larger data into parts",
    ))
}

/// Rejects `--raw` in combination with JSON output.
pub(super) fn no_document(raw: bool) -> Result<(), CliError> {
    if raw && !output::is_human_readable() {
        return Err(CliError::usage("--raw cannot be combined with JSON output", "omit either -o or --raw"));
    }
    Ok(())
}

/// Formats a payload for display, with JSON collapsed to one line.
pub(crate) fn in_a_line(payload: &Payload) -> String {
    match payload.encoding {
        Encoding::Json => shown(payload).replace(['\r', '\n', '\t'], " "),
        Encoding::Text | Encoding::Base64 => shown(payload),
    }
}

/// Formats a payload for display.
pub(crate) fn shown(payload: &Payload) -> String {
    if let Some(text) = &payload.text {
        return text.clone();
    }
    match (payload.encoding, payload.payload.as_str()) {
        (Encoding::Json, _) | (_, None) => payload.payload.to_string(),
        (Encoding::Text, Some(text)) => text.to_owned(),
        (Encoding::Base64, Some(text)) => format!("base64:{text}"),
    }
}

impl RealmArg {
    /// Returns the `&realm=` query parameter, or an empty string for the default realm.
    pub(super) fn query(&self) -> String {
        self.realm.as_deref().map(|realm| format!("&realm={}", query(realm))).unwrap_or_default()
    }
}

impl Named {
    /// Returns the query parameters for the name and realm.
    pub(super) fn query(&self) -> String {
        format!("name={}{}", query(&self.name), self.scope.query())
    }
}

/// Percent-encodes a query component (RFC 3986 §3.4).
pub(crate) fn query(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-' => char::from(byte).to_string(),
            other => format!("%{other:02X}"),
        })
        .collect()
}

#[cfg(test)]
#[path = "messages_test.rs"]
mod tests;
