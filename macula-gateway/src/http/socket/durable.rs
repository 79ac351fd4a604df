//! Delivery of durable subscriptions to a WebSocket client.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use macula::pubsub::Pattern;
use macula::pubsub::spelling::Spelling;
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::{ErrorCode, Failure, whole};
use macula_proto::erase::boxed;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::task::JoinHandle;

use super::writer::Responses;
use crate::http::consumer::{Consumed, Consumer, Window};
use crate::http::durable::DurableMessage;
use crate::http::request::pattern;

/// Maximum number of durable subscriptions that one connection consumes at once.
const CONSUMERS_MAX: usize = 64;

/// The fields of a durable `subscribe` command.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SubscribeDurably {
    pattern: String,
    durable: String,
    filter: Option<String>,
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
struct Forwarder {
    hub: Arc<Hub>,
    client: Arc<Client>,
    responses: Responses,
    /// Id of the `subscribe` request, which each event repeats.
    id: u32,
    pattern: Pattern,
    spelling: Spelling,
    window: Arc<Window>,
}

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
        let SubscribeDurably { pattern: wanted, durable: name, filter, after } = request;
        let pattern = pattern(&wanted)?;
        self.0.retain(|_, consumer| !consumer.task.is_finished());
        if self.0.len() >= CONSUMERS_MAX && !self.0.contains_key(&name) {
            let why = format!("a connection can consume at most {CONSUMERS_MAX} durable subscriptions");
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        let window = Arc::<Window>::default();
        let spelling = hub.node.operator().spelling_for(&wanted);
        let forwarder = Forwarder { hub, client, responses, id, pattern, spelling, window: window.clone() };
        let task = tokio::spawn(boxed(forwarder.run(name.clone(), filter, after)));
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

impl Forwarder {
    async fn run(self, name: String, filter: Option<String>, after: u64) {
        let attaching = Consumer::attach(
            &self.hub,
            self.client.clone(),
            &name,
            self.pattern.clone(),
            filter.as_deref(),
            after,
            self.window.clone(),
        );
        let consumer = match attaching.await {
            Ok(consumer) => consumer,
            Err(failure) => {
                let failure = failure.with_names(&self.hub.node);
                return self.responses.answer::<()>(Some(self.id), Err(failure)).await;
            }
        };
        self.responses.answer(Some(self.id), Ok(json!({ "resumed": consumer.is_resumed }))).await;
        let Err(failure) = tokio::select! {
            ended = self.deliver(consumer) => ended,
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

    /// Sends messages and gaps until the subscription ends.
    async fn deliver(&self, mut consumer: Consumer) -> Result<Infallible, Failure> {
        loop {
            let Consumed { lost, message } =
                consumer.next(|message| DurableMessage::of(message, self.spelling)).await?;
            if lost > 0 {
                self.responses.send_event(&json!({ "gap": { "subscription": self.id, "lost": lost } })).await;
            }
            if let Some(message) = message {
                let durable = SubscribedMessage { subscription: self.id, message };
                self.responses.send_event(&MessageEvent { durable }).await;
            }
        }
    }
}
