//! Delivery of durable subscriptions to a WebSocket client.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use macula::pubsub::durable::{Delivery, DurableError, DurableSubscription};
use macula::pubsub::spelling::Spelling;
use macula::pubsub::{Message, Pattern, SubscribeOptions};
use macula_http::{ErrorCode, Failure, whole};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::task::coop::consume_budget;

use super::writer::Responses;
use crate::client::Client;
use crate::durable::{check_rights, may_read};
use crate::http::durable::DurableMessage;
use crate::http::request::pattern;
use crate::hub::Hub;

/// Maximum number of durable subscriptions that one connection consumes at once.
const CONSUMERS_MAX: usize = 64;

/// Number and total size of one subscription's unacknowledged messages at which delivery pauses.
const WINDOW_MESSAGES: usize = 1_000;
const WINDOW_BYTES: usize = 1024 * 1024;

/// The fields of a durable `subscribe` command.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SubscribeDurably {
    pattern: String,
    durable: String,
    /// Sequence number of the last message that the client has processed.
    #[serde(default, deserialize_with = "whole")]
    after: u64,
}

/// The durable consumers of one connection, by the client's name for the subscription.
#[derive(Default)]
pub(super) struct Consumers(HashMap<String, ConsumerHandle>);

/// Stops a consumer when it is dropped.
struct ConsumerHandle {
    task: JoinHandle<()>,
    window: Arc<Window>,
}

/// The task that sends one subscription's messages to the client.
struct Consumer {
    hub: Arc<Hub>,
    client: Arc<Client>,
    responses: Responses,
    /// Id of the `subscribe` request, which each event repeats.
    id: u32,
    pattern: Pattern,
    spelling: Spelling,
    window: Arc<Window>,
}

/// The messages that have been sent to the client but not acknowledged.
#[derive(Default)]
struct Window {
    state: Mutex<WindowState>,
    advanced: Notify,
}

#[derive(Default)]
struct WindowState {
    messages: VecDeque<Unacknowledged>,
    bytes: usize,
    /// Highest sequence number that the client has acknowledged.
    acknowledged: u64,
}

/// Declines a message when it is dropped. Dropping the bare [`Message`] would acknowledge it.
struct Unacknowledged(Message);

#[derive(Serialize)]
struct MessageEvent {
    durable: SubscribedMessage,
}

#[derive(Serialize)]
struct SubscribedMessage {
    subscription: u32,
    #[serde(flatten)]
    message: DurableMessage,
}

impl Consumers {
    /// Starts a consumer, which responds to request `id`. It replaces this connection's previous consumer of
    /// the subscription.
    pub(super) fn subscribe(
        &mut self,
        hub: Arc<Hub>,
        client: Arc<Client>,
        responses: Responses,
        id: u32,
        request: SubscribeDurably,
    ) -> Result<(), Failure> {
        let SubscribeDurably { pattern: wanted, durable: name, after } = request;
        let pattern = pattern(&wanted)?;
        self.0.retain(|_, consumer| !consumer.task.is_finished());
        if self.0.len() >= CONSUMERS_MAX && !self.0.contains_key(&name) {
            let why = format!("a connection can consume at most {CONSUMERS_MAX} durable subscriptions");
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        let window = Arc::<Window>::default();
        window.acknowledge(after);
        let spelling = Spelling::for_pattern(&wanted);
        let consumer = Consumer { hub, client, responses, id, pattern, spelling, window: window.clone() };
        let task = tokio::spawn(consumer.run(name.clone(), after));
        self.0.insert(name, ConsumerHandle { task, window });
        Ok(())
    }

    /// Acknowledges the messages of a subscription up to `sequence`. Does nothing if it has no consumer here.
    pub(super) fn acknowledge(&self, name: &str, sequence: u64) {
        if let Some(consumer) = self.0.get(name) {
            consumer.window.acknowledge(sequence);
        }
    }

    /// Stops a consumer, and returns whether it was running. The subscription continues to store messages.
    pub(super) fn detach(&mut self, name: &str) -> bool {
        self.0.remove(name).is_some_and(|consumer| !consumer.task.is_finished())
    }
}

impl Drop for ConsumerHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Consumer {
    async fn run(self, name: String, after: u64) {
        let (subscription, backlog) = match self.attach(&name, after).await {
            Ok(attached) => attached,
            Err(failure) => {
                let failure = failure.with_names(&self.hub.node);
                return self.responses.answer::<()>(Some(self.id), Err(failure)).await;
            }
        };
        self.responses.answer(Some(self.id), Ok(json!({ "resumed": backlog.is_some() }))).await;
        let Err(failure) = tokio::select! {
            ended = self.deliver(subscription, backlog.unwrap_or(0)) => ended,
            forbidden = self.hub.until_forbidden(&self.client, self.pattern.as_str()) => Err(Failure::from(forbidden)),
        };
        // Do not report a shutdown. The connection is about to close, and the client resubscribes after reconnecting.
        if failure.code() != ErrorCode::Closed {
            let error = failure.with_names(&self.hub.node).into_info();
            let pattern = self.spelling.apply(self.pattern.as_str());
            let ended = json!({ "subscription": self.id, "pattern": pattern, "error": error });
            self.responses.send_event(&json!({ "unsubscribed": ended })).await;
        }
    }

    /// Returns the subscription and, unless it is new, the number of messages in its backlog.
    async fn attach(&self, name: &str, after: u64) -> Result<(DurableSubscription, Option<u64>), Failure> {
        let admitted = self.hub.admit_durable(&self.client, name, self.pattern.as_str())?;
        if after > 0 && admitted.backlog.is_none() {
            return Err(Failure::from(DurableError::NotFound(name.into()))
                .hint(Some("it was deleted or has expired: subscribe without `after` to create it again")));
        }
        macula_http::durable::check_position(name, admitted.backlog.as_ref(), after)?;
        let options =
            SubscribeOptions::default().durable(admitted.name.as_str()).map_err(Failure::invalid)?;
        let node = &self.hub.node;
        let subscription = node.subscribe_durable(node.realm(), self.pattern.as_str(), options).await?;
        Ok((subscription, admitted.backlog.as_ref().map(|backlog| backlog.messages)))
    }

    /// Sends messages and gaps until the subscription ends. Only the first `backlog` messages can have reached
    /// the client on an earlier connection.
    async fn deliver(
        &self,
        mut subscription: DurableSubscription,
        mut backlog: u64,
    ) -> Result<Infallible, Failure> {
        // A gap is held back until the next message shows whether the client has already passed it.
        let mut lost = 0;
        loop {
            consume_budget().await;
            if self.window.is_full() {
                self.window.advanced.notified().await;
                continue;
            }
            let mut next = pin!(subscription.recv());
            let ready = next.as_mut().now_or_never();
            let delivery = match ready {
                Some(delivery) => delivery,
                None => {
                    self.send_gap(std::mem::take(&mut lost)).await;
                    next.await
                }
            };
            let mut message = match delivery? {
                Delivery::Message(message) => Unacknowledged(message),
                Delivery::Gap(gap) => {
                    lost += gap.messages;
                    continue;
                }
            };
            check_rights(&self.client, self.pattern.as_str())?;
            let is_repeated = backlog > 0 && message.0.sequence <= self.window.state.lock().acknowledged;
            backlog = backlog.saturating_sub(1);
            if is_repeated {
                message.0.acknowledge();
                lost = 0;
            } else if may_read(&self.client, message.0.topic.as_str()) {
                self.send_message(message, std::mem::take(&mut lost)).await;
            } else {
                message.0.acknowledge();
                lost += 1;
            }
        }
    }

    /// Sends a message, preceded by a gap of `lost` messages.
    async fn send_message(&self, message: Unacknowledged, lost: u64) {
        let durable = SubscribedMessage {
            subscription: self.id,
            message: DurableMessage::of(&message.0, self.spelling),
        };
        self.client.count_out(message.0.payload.len());
        self.window.push(message);
        self.send_gap(lost).await;
        self.responses.send_event(&MessageEvent { durable }).await;
    }

    async fn send_gap(&self, lost: u64) {
        if lost > 0 {
            self.responses.send_event(&json!({ "gap": { "subscription": self.id, "lost": lost } })).await;
        }
    }
}

impl Window {
    fn is_full(&self) -> bool {
        let state = self.state.lock();
        state.messages.len() >= WINDOW_MESSAGES || state.bytes >= WINDOW_BYTES
    }

    fn push(&self, message: Unacknowledged) {
        let mut state = self.state.lock();
        state.bytes += message.0.payload.len();
        state.messages.push_back(message);
    }

    fn acknowledge(&self, sequence: u64) {
        let mut state = self.state.lock();
        state.acknowledged = state.acknowledged.max(sequence);
        while state.messages.front().is_some_and(|message| message.0.sequence <= sequence)
            && let Some(mut message) = state.messages.pop_front()
        {
            state.bytes -= message.0.payload.len();
            message.0.acknowledge();
        }
        self.advanced.notify_one();
    }
}

impl Drop for Unacknowledged {
    fn drop(&mut self) {
        // This does nothing after `acknowledge`.
        self.0.decline();
    }
}
