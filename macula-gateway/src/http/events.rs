//! Subscriptions over server-sent events: `GET /v1/topics/{pattern}` with `Accept: text/event-stream`.
//!
//! Browsers reconnect automatically and send `Last-Event-ID`. The gateway then replays the later messages, or
//! sends a `gap` event if it no longer has them.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use macula::config::GatewaySection;
use macula_gateway_core::client::Client;
use macula_gateway_core::delivery::SendRetained;
use macula_gateway_core::session::{Attached, Promise};
use macula_http::answer::{Events, LineSender, stream};
use macula_http::input::Input;
use macula_http::{ErrorCode, Failure, Operation, Received};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use super::message::{TopicValue, as_event};
use super::request::Request;
use super::session::{self, ResumePoint, SESSION_EXPIRY, Session};

/// Idle time after which a comment is sent, so that both sides detect a broken connection.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Maximum number of events buffered for writing. Further messages stay in the session's queue.
const WAITING_MAX: usize = 64;

/// Limits of the replay window, sized to cover what socket buffers can hold when a connection breaks.
const REPLAY_EVENTS_MAX: usize = 5_000;
const REPLAY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Maximum number of patterns per stream.
const PATTERNS_MAX: usize = 64;

/// Query parameters of a subscription.
#[derive(Debug, Default, PartialEq, Eq, JsonSchema)]
#[schemars(rename = "SubscribeByEvents")]
pub(super) struct Subscribe {
    /// Additional patterns for an event stream. Repeat the parameter for each one.
    also: BTreeSet<String>,
    /// Whether an event stream starts with the current retained values.
    retained: bool,
}

impl Input for Subscribe {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut options = Self::default();
        for (what, value) in request.query::<Vec<(String, String)>>()? {
            match &*what {
                "also" => _ = options.also.insert(value),
                "retained" if ["true", "false"].contains(&&*value) => options.retained = value == "true",
                "retained" => return Err(Failure::invalid("`retained` must be `true` or `false`")),
                _ => {}
            }
        }
        if options.also.len() >= PATTERNS_MAX {
            return Err(Failure::invalid(format!("a stream can have at most {PATTERNS_MAX} patterns")));
        }
        Ok(options)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Self>();
    }
}

/// The `data` field of an event.
#[allow(dead_code, reason = "only used for its schema; events are assembled from shared, pre-encoded parts")]
#[derive(Serialize, JsonSchema)]
pub(super) struct Event {
    #[serde(flatten)]
    message: TopicValue,
    /// Present and true if the message is a retained value.
    #[serde(skip_serializing_if = "Option::is_none")]
    retained: Option<bool>,
}

pub(super) async fn subscribe(
    request: Request,
    first: &str,
    options: Subscribe,
) -> Result<Events<Event>, Failure> {
    let client = request.client()?.clone();
    let patterns: BTreeSet<&str> = options.also.iter().map(String::as_str).chain([first]).collect();
    let fingerprint = fingerprint(&patterns);
    let last_event_id = request.head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let last = last_event_id.and_then(|id| Position::parse(id.to_str().ok()?));
    let last = last.filter(|last| last.fingerprint == fingerprint);
    let resume_point =
        last.as_ref().map(|last| ResumePoint { token: last.token.clone(), after: last.number });
    let Session { token, attached, is_resumed } =
        session::resume(&request.hub, &client, resume_point, Promise::Queued, u16::MAX).await?;
    if !is_resumed {
        // Expire a new session on disconnect until all subscriptions succeed. If one fails, the client never
        // receives the token and cannot resume.
        attached.expire_after(Duration::ZERO);
    }
    let is_session_lost = last_event_id.is_some() && !is_resumed;
    let position =
        last.filter(|_| is_resumed).unwrap_or(Position { token, fingerprint, number: 0, dropped: 0 });

    let retained = if options.retained { SendRetained::IfNew } else { SendRetained::Never };
    for text in std::iter::once(first).chain(options.also.iter().map(String::as_str)) {
        let wanted = session::subscription(text, None, retained)?;
        attached.adopt_spelling(request.hub.node.operator().spelling_for(text));
        attached.subscribe(wanted).await?;
    }
    attached.expire_after(SESSION_EXPIRY);
    let replay = ReplayWindow::new(&request.hub.node.operator().config().gateway);
    Ok(Events(stream(request.hub.stop.clone(), WAITING_MAX, |events| async move {
        let writer = Writer { client: client.clone(), attached: attached.clone(), position, replay };
        let following = writer.run(is_session_lost, events.clone());
        until_refused(&client, &attached, &events, following).await
    })))
}

/// Runs a stream until the client is disconnected or loses a right. A lost right is reported in a final
/// `error` event.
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
    let data = json!({ "error": failure.into_info() });
    // If the buffer is full, the client learns the reason when it reconnects.
    events.try_send(format!("event: error\ndata: {data}\n\n").into()).ok()
}

/// Hashes a set of patterns. A session can only be resumed with the patterns that it was created for.
fn fingerprint(patterns: &BTreeSet<&str>) -> String {
    let hash =
        patterns.iter().fold(Sha256::new(), |hash, pattern| hash.chain_update(pattern).chain_update([0]));
    BASE64URL_NOPAD.encode(&hash.finalize()[..6])
}

/// A client's position in its stream, which is the id of each event: `TOKEN~FINGERPRINT.NUMBER[.DROPPED]`.
struct Position {
    token: String,
    fingerprint: String,
    /// Number of the last message that the client received or knows that it missed.
    number: u64,
    /// Number of queue overflows already reported to the client. It is part of the id so that a report lost
    /// with the connection is repeated.
    dropped: u64,
}

impl Position {
    fn parse(id: &str) -> Option<Self> {
        let mut parts = id.split('.');
        let (token, fingerprint) = parts.next()?.split_once('~')?;
        let number = parts.next()?.parse().ok()?;
        let dropped = parts.next().unwrap_or("0").parse().ok()?;
        Some(Self { token: token.to_owned(), fingerprint: fingerprint.to_owned(), number, dropped })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}~{}.{}", self.token, self.fingerprint, self.number)?;
        if self.dropped > 0 {
            write!(f, ".{}", self.dropped)?;
        }
        Ok(())
    }
}

/// Returns the fields of an event that reports missed messages. `lost` is `None` if their number is unknown.
fn gap(lost: Option<u64>, reason: &str) -> String {
    format!("event: gap\ndata: {}\n", json!({ "lost": lost, "reason": reason }))
}

/// Turns a session's messages into events.
struct Writer {
    client: Arc<Client>,
    attached: Arc<Attached>,
    position: Position,
    replay: ReplayWindow,
}

impl Writer {
    /// Writes events until the client disconnects or another connection takes over the session.
    async fn run(mut self, is_session_lost: bool, events: LineSender<Event>) -> Option<()> {
        events.send(self.opening(is_session_lost).into()).await.ok()?;
        let spelling = self.attached.spelling();
        let mut deliveries = Vec::new();
        loop {
            if let Some(report) = self.dropped_messages() {
                events.send(report.into()).await.ok()?;
            }
            match timeout(KEEP_ALIVE_INTERVAL, self.attached.next(&mut deliveries, WAITING_MAX)).await {
                Err(_) => macula_http::answer::send_keep_alive(&events).await?,
                Ok(0) => return None,
                Ok(_) => {}
            }
            for delivery in deliveries.drain(..) {
                self.client.count_out(delivery.message.payload.bytes.len());
                self.position.number = delivery.number;
                let text = format!("id: {}\ndata: {}\n\n", self.position, as_event(&delivery, spelling));
                let bytes = text.len();
                events.send(text.into()).await.ok()?;
                self.replay.add(delivery.number, bytes, &self.attached);
            }
        }
    }

    /// Returns the first event, whose id lets the client resume before any message has arrived.
    ///
    /// Any gap is reported in the same event, so that a client cannot receive the new id without the report.
    fn opening(&mut self, is_session_lost: bool) -> String {
        let released = self.attached.last_acknowledged();
        let report = if is_session_lost {
            gap(None, "the stream cannot be resumed: it expired, the node restarted, or the patterns changed")
        } else if released > self.position.number {
            gap(Some(released - self.position.number), "these messages are too old to be sent again")
        } else {
            String::new()
        };
        self.position.number = released;
        format!("id: {}\n: subscribed\n{report}\n", self.position)
    }

    /// Returns a `gap` event if the session has dropped messages since the last report.
    fn dropped_messages(&mut self) -> Option<String> {
        let dropped = self.attached.dropped();
        let lost = dropped.checked_sub(self.position.dropped).filter(|lost| *lost > 0)?;
        self.position.dropped = dropped;
        Some(format!("id: {}\n{}\n", self.position, gap(Some(lost), "the client's queue was full")))
    }
}

/// The most recently sent events.
///
/// Server-sent events have no acknowledgements, so the session retains these messages until newer ones
/// displace them. They are replayed if the client reconnects.
struct ReplayWindow {
    events: VecDeque<(u64, usize)>,
    bytes: usize,
    events_max: usize,
    bytes_max: usize,
}

impl ReplayWindow {
    /// Creates a window that occupies at most half of the session's queue.
    fn new(config: &GatewaySection) -> Self {
        let events_max = REPLAY_EVENTS_MAX.min(config.queue_messages_max / 2);
        let bytes_max = REPLAY_BYTES_MAX.min(config.queue_bytes_max / 2);
        Self { events: VecDeque::new(), bytes: 0, events_max, bytes_max }
    }

    fn add(&mut self, number: u64, bytes: usize, session: &Attached) {
        self.events.push_back((number, bytes));
        self.bytes += bytes;
        while self.events.len() > self.events_max || self.bytes > self.bytes_max {
            let Some((number, bytes)) = self.events.pop_front() else { return };
            self.bytes -= bytes;
            session.acknowledge(number);
        }
    }
}
