//! Subscriptions by server-sent events, which `curl` and browsers read: `GET /v1/topics/{pattern}` with `Accept: text/event-stream`.
//!
//! Browsers connect again by themselves, and say which event was the last one: they get what came since.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use macula::config::GatewaySection;
use macula_http::answer::{Events, LineSender, stream};
use macula_http::input::Input;
use macula_http::{ErrorCode, Failure, Operation, Received};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::timeout;

use super::message::as_event;
use super::request::{Request, pattern};
use super::session::{self, Place, STAYS, Session};
use super::topics::Value;
use crate::client::Client;
use crate::session::{Attached, Promise, Quality, RetainedWanted, Wanted};

/// After this time without a message, there is a comment, so that both sides notice when they have lost contact.
const QUIET_MAX: Duration = Duration::from_secs(20);

/// Events that wait for the client; the session keeps the others.
const WAITING_MAX: usize = 64;

/// Events that may be on their way when a connection breaks, and their bytes: systems keep that much of what a dead line does not take.
const UNSURE_MAX: usize = 5_000;
const UNSURE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Patterns of one stream.
const PATTERNS_MAX: usize = 64;

/// What may be said of a subscription.
#[derive(Debug, Default, JsonSchema)]
#[schemars(rename = "SubscribeByEvents")]
pub(super) struct Subscribe {
    /// For events: further patterns, each with a parameter of its own.
    also: BTreeSet<String>,
    /// For events: whether they begin with the retained values that there are.
    retained: bool,
}

impl Input for Subscribe {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut asked = Self::default();
        for (what, value) in request.query::<Vec<(String, String)>>()? {
            match &*what {
                "also" => _ = asked.also.insert(value),
                "retained" if ["true", "false"].contains(&&*value) => asked.retained = value == "true",
                "retained" => return Err(Failure::invalid("`retained` is `true` or `false`")),
                _ => return Err(Failure::invalid(format!("this page takes no parameter `{what}`"))),
            }
        }
        if asked.also.len() >= PATTERNS_MAX {
            return Err(Failure::invalid(format!("a stream has at most {PATTERNS_MAX} patterns")));
        }
        Ok(asked)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Self>();
    }
}

/// The data of an event.
#[allow(dead_code, reason = "it describes what is put together from parts that clients share")]
#[derive(Serialize, JsonSchema)]
pub(super) struct Event {
    #[serde(flatten)]
    message: Value,
    /// Whether this is a retained value. Absent if not.
    #[serde(skip_serializing_if = "Option::is_none")]
    retained: Option<bool>,
}

pub(super) async fn subscribe(
    request: Request,
    first: &str,
    asked: Subscribe,
) -> Result<Events<Event>, Failure> {
    let client = request.client()?.clone();
    let place = request.header("last-event-id").and_then(place);
    let Session { token, attached, is_resumed } =
        session::resume(&request.hub, &client, place, Promise::Queued, u16::MAX).await?;
    if !is_resumed {
        // Until the first event, the client does not know by which token to come back.
        attached.expire_after(Duration::ZERO);
    }
    let retained = if asked.retained { RetainedWanted::IfNew } else { RetainedWanted::No };
    for text in std::iter::once(first).chain(asked.also.iter().map(String::as_str)) {
        let wanted = Wanted {
            pattern: pattern(text)?,
            group: None,
            quality: Quality::AtLeastOnce,
            raises_quality: true,
            no_local: false,
            retained,
            keeps_retain_flag: false,
            identifier: None,
        };
        attached.subscribe(wanted).await?;
    }
    let unsure = Unsure::new(&request.hub.node.config().gateway);
    Ok(Events(stream(request.hub.stop.clone(), WAITING_MAX, |events| async move {
        let following = follow(client.clone(), attached.clone(), token, unsure, events.clone());
        until_refused(&client, &attached, &events, following).await
    })))
}

/// Runs a stream until the client is disconnected or loses a right. In the second case, the last event gives the reason.
async fn until_refused(
    client: &Client,
    attached: &Attached,
    events: &LineSender<Event>,
    following: impl Future<Output = Option<()>>,
) -> Option<()> {
    let failure = tokio::select! {
        biased;
        () = client.ended().cancelled() => Failure::new(ErrorCode::Forbidden, client.revocation()?),
        withdrawn = attached.withdrawn() => withdrawn.error.into(),
        end = following => return end,
    };
    let data = serde_json::json!({ "error": failure.into_info() });
    // A client that is too far behind to take this learns the reason when it reconnects.
    events.try_send(format!("event: error\ndata: {data}\n\n").into()).ok()
}

/// Where a browser was, from the id of the last event that it got.
fn place(id: &str) -> Option<Place> {
    let (token, after) = id.split_once('.')?;
    Some(Place { token: token.to_owned(), after: after.parse().ok()? })
}

/// Writes what comes until the client goes away, or another connection has its session.
async fn follow(
    client: Arc<Client>,
    attached: Arc<Attached>,
    token: String,
    mut unsure: Unsure,
    events: LineSender<Event>,
) -> Option<()> {
    let (mut deliveries, mut is_known) = (Vec::new(), false);
    // The head of the answer leaves with it.
    events.send(": subscribed\n\n".into()).await.ok()?;
    loop {
        match timeout(QUIET_MAX, attached.next(&mut deliveries, WAITING_MAX)).await {
            Err(_) => events.send(": still there\n\n".into()).await.ok()?,
            Ok(0) => return None,
            Ok(_) => {}
        }
        for delivery in deliveries.drain(..) {
            client.count_out(delivery.message.payload.bytes.len());
            let text = format!("id: {token}.{}\ndata: {}\n\n", delivery.number, as_event(&delivery));
            let bytes = text.len();
            events.send(text.into()).await.ok()?;
            if !is_known {
                attached.expire_after(STAYS);
                is_known = true;
            }
            unsure.add(delivery.number, bytes, &attached);
        }
    }
}

/// The latest events. Nobody says whether they arrived, so the session has them until further ones are sent: if the connection breaks, its
/// client gets what it lacks.
struct Unsure {
    events: VecDeque<(u64, usize)>,
    bytes: usize,
    events_max: usize,
    bytes_max: usize,
}

impl Unsure {
    /// They take up to half of the room that the session has for messages.
    fn new(config: &GatewaySection) -> Self {
        let events_max = UNSURE_MAX.min(config.queue_messages_max / 2);
        let bytes_max = UNSURE_BYTES_MAX.min(config.queue_bytes_max / 2);
        Self { events: VecDeque::new(), bytes: 0, events_max, bytes_max }
    }

    fn add(&mut self, number: u64, bytes: usize, session: &Attached) {
        self.events.push_back((number, bytes));
        self.bytes += bytes;
        while self.events.len() > self.events_max || self.bytes > self.bytes_max {
            let Some((number, bytes)) = self.events.pop_front() else { return };
            self.bytes -= bytes;
            session.taken(number);
        }
    }
}
