//! What a client is sent: answers, and the messages of its session.

use std::sync::Arc;

use macula_http::{ErrorCode, ErrorInfo, Failure};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::connection::End;
use super::output::Output;
use crate::client::Client;
use crate::http::message::on_socket;
use crate::session::{Attached, Withdrawn};

/// Answers that wait in a row for a client that does not read. Further ones wait where they are made.
const ANSWERS_MAX: usize = 64;

/// Room for all answers that wait for one client, in bytes. Past it, they are replaced by errors, so that who does not read costs no more.
const ANSWERS_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Messages that are written together.
const BATCH_MAX: usize = 64;

/// Where answers go. Whoever has one waits while the client does not read.
#[derive(Clone, Debug)]
pub(super) struct Answers {
    queue: mpsc::Sender<Waiting>,
    room: Arc<Semaphore>,
}

/// A text for the client, and its room.
#[derive(Debug)]
pub(super) struct Waiting {
    text: String,
    _room: Option<OwnedSemaphorePermit>,
}

/// `{"id":1,"ok":{}}` or `{"id":1,"error":{}}`.
#[derive(Serialize)]
struct Answer<T> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ok: Option<T>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorInfo>,
}

/// The answer to a request. Without an id, only a failure is worth one.
pub(super) fn answer<T: Serialize>(id: Option<u32>, outcome: Result<T, Failure>) -> Option<String> {
    let (ok, error) = match outcome {
        Ok(_) if id.is_none() => return None,
        Ok(ok) => (Some(ok), None),
        Err(failure) => (None, Some(failure.into_info())),
    };
    Some(written(&Answer { id, ok, error }))
}

fn written(document: &impl Serialize) -> String {
    serde_json::to_string(document).expect("our documents have string keys only")
}

impl Answers {
    pub(super) fn new() -> (Self, mpsc::Receiver<Waiting>) {
        let (queue, waiting) = mpsc::channel(ANSWERS_MAX);
        (Self { queue, room: Arc::new(Semaphore::new(ANSWERS_BYTES_MAX)) }, waiting)
    }

    pub(super) async fn answer<T: Serialize>(&self, id: Option<u32>, outcome: Result<T, Failure>) {
        let Some(text) = answer(id, outcome) else { return };
        if !self.say(text).await {
            let error = Some(unread());
            self.send(written(&Answer::<()> { id, ok: None, error }), None).await;
        }
    }

    /// Sends something that is no answer. Returns `false` if there is no room for it.
    pub(super) async fn tell(&self, document: &impl Serialize) -> bool {
        self.say(written(document)).await
    }

    async fn say(&self, text: String) -> bool {
        // The longest one fits, too.
        let bytes = u32::try_from(text.len().min(ANSWERS_BYTES_MAX)).unwrap_or(u32::MAX);
        let Ok(room) = self.room.clone().try_acquire_many_owned(bytes) else { return false };
        self.send(text, Some(room)).await;
        true
    }

    async fn send(&self, text: String, room: Option<OwnedSemaphorePermit>) {
        // Whoever serves a client that is gone ends soon.
        let _ = self.queue.send(Waiting { text, _room: room }).await;
    }
}

/// What takes the place of an answer for which there is no room.
fn unread() -> ErrorInfo {
    let message = format!("more than {ANSWERS_BYTES_MAX} bytes of answers wait to be read by this client");
    let hint = Some("read them while requests are under way, or send fewer at once".into());
    ErrorInfo { code: ErrorCode::Overloaded, message, hint, call: None, may_have_run: Some(true) }
}

/// Writes answers and messages until the client is gone, or another connection has its session.
pub(super) async fn write(
    mut output: Output<'_>,
    client: &Client,
    session: &Attached,
    mut answers: mpsc::Receiver<Waiting>,
    confirms: bool,
) -> End {
    let mut pings = interval_at(Instant::now() + output.heartbeat_interval(), output.heartbeat_interval());
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut deliveries = Vec::new();
    loop {
        let lost = session.lost();
        if lost > 0 {
            let notice = written(&json!({ "lost": lost, "total": session.dropped() }));
            if output.send([notice]).await.is_err() {
                return End::Gone;
            }
        }
        let sent = tokio::select! {
            // Its room is free once it is written.
            Some(Waiting { text, _room }) = answers.recv() => output.send([text]).await,
            _ = pings.tick() => output.heartbeat().await,
            withdrawn = session.withdrawn() => output.send([written_withdrawn(withdrawn)]).await,
            count = session.next(&mut deliveries, BATCH_MAX) => {
                if count == 0 || client.revocation().is_some() {
                    return End::Displaced;
                }
                deliveries.iter().for_each(|delivery| client.count_out(delivery.message.payload.bytes.len()));
                let last = deliveries.iter().map(|delivery| delivery.number).max().unwrap_or_default();
                let sent = output.send(deliveries.drain(..).map(|delivery| on_socket(&delivery))).await;
                if sent.is_ok() && !confirms {
                    session.taken_up_to(last);
                }
                sent
            }
        };
        if sent.is_err() {
            return End::Gone;
        }
    }
}

fn written_withdrawn(withdrawn: Withdrawn) -> String {
    let Withdrawn { pattern, identifier, error } = withdrawn;
    let error = Failure::from(error).into_info();
    written(
        &json!({ "unsubscribed": { "subscription": identifier, "pattern": pattern.as_str(), "error": error } }),
    )
}
