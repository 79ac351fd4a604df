//! A streaming client's consumer of a durable subscription.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use macula::pubsub::durable::{Delivery, DurableError, DurableSubscription};
use macula::pubsub::{Message, Pattern, SubscribeOptions};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::hub::durable::{check_rights, may_read};
use macula_gateway_core::namespace::Namespace;
use macula_http::Failure;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

/// Number and total size of one subscription's unacknowledged messages at which delivery pauses.
const WINDOW_MESSAGES: usize = 1_000;
const WINDOW_BYTES: usize = 1024 * 1024;

/// Reads the messages of a durable subscription as fast as the client acknowledges them.
pub(super) struct Consumer {
    client: Arc<Client>,
    namespace: Namespace,
    pattern: Arc<Pattern>,
    window: Arc<Window>,
    subscription: DurableSubscription,
    /// Number of queued messages that may have reached the client on an earlier connection.
    backlog: u64,
    /// Whether the subscription already existed.
    pub(super) is_resumed: bool,
}

/// The next thing to report to the client: a gap, a message, or both in that order.
pub(super) struct Consumed<T> {
    /// Number of messages that were dropped, or that the policy no longer lets the user read.
    pub(super) lost: u64,
    pub(super) message: Option<T>,
}

/// The messages that have been sent to the client but not acknowledged.
#[derive(Default)]
pub(super) struct Window {
    state: Mutex<WindowState>,
    advanced: Notify,
}

#[derive(Default)]
struct WindowState {
    messages: VecDeque<Message>,
    bytes: usize,
    /// Highest sequence number that the client has acknowledged.
    acknowledged: u64,
}

impl Consumer {
    /// Attaches to the client's subscription `name`, and creates it if necessary. `after` is the sequence number of
    /// the last message that the client has processed, or 0.
    pub(super) async fn attach(
        hub: &Hub,
        client: Arc<Client>,
        name: &str,
        pattern: Pattern,
        filter: Option<&str>,
        after: u64,
        window: Arc<Window>,
    ) -> Result<Self, Failure> {
        let admitted = hub.admit_durable(&client, name, pattern.as_str())?;
        if after > 0 && admitted.backlog.is_none() {
            return Err(Failure::from(DurableError::NotFound(name.into()))
                .hint(Some("it was deleted or has expired: subscribe without `after` to create it again")));
        }
        macula_http::durable::check_position(name, admitted.backlog.as_ref(), after)?;
        window.acknowledge(after);
        let mut options = SubscribeOptions::default();
        if let Some(filter) = filter {
            options = options.filter(filter).map_err(macula::Error::from)?;
        }
        let options = options.durable(admitted.name.as_str()).map_err(Failure::invalid)?;
        let mut patterns = hub.namespace.mesh_patterns(&pattern)?;
        let first = patterns.remove(0);
        let options = options.for_user(client.user()).with_patterns(patterns).explicit_ack();
        let subscription = hub.node.subscribe_durable(hub.node.realm(), first.as_str(), options).await?;
        let backlog = admitted.backlog.as_ref().map_or(0, |backlog| backlog.messages);
        let pattern = Arc::new(pattern);
        client.add_consumer(&pattern);
        Ok(Self {
            client,
            namespace: hub.namespace.clone(),
            pattern,
            window,
            subscription,
            backlog,
            is_resumed: admitted.backlog.is_some(),
        })
    }

    /// Waits for the next message or gap. `convert` copies the message, which stays in the window until the client
    /// acknowledges it. Not cancel-safe.
    pub(super) async fn next<T>(
        &mut self,
        convert: impl FnOnce(&Message) -> T,
    ) -> Result<Consumed<T>, Failure> {
        // A gap is held back until the next message shows whether the client has already passed it.
        let mut lost = 0;
        loop {
            consume_budget().await;
            if self.window.is_full() {
                self.window.advanced.notified().await;
                continue;
            }
            let mut next = pin!(self.subscription.recv());
            let ready = next.as_mut().now_or_never();
            let delivery = match ready {
                Some(delivery) => delivery,
                None if lost > 0 => return Ok(Consumed { lost, message: None }),
                None => next.await,
            };
            let mut message = match delivery {
                Ok(Delivery::Message(message)) => message,
                Ok(Delivery::Gap(gap)) => {
                    lost += gap.messages;
                    continue;
                }
                Err(error) => {
                    // If the user has lost a right, the client is told which one.
                    check_rights(&self.client, self.pattern.as_str())?;
                    return Err(error.into());
                }
            };
            check_rights(&self.client, self.pattern.as_str())?;
            let is_unwanted = self.namespace.matches_only_prefixed(&self.pattern, &message.topic);
            self.namespace.localize(&mut message);
            let is_repeated = self.backlog > 0 && message.sequence <= self.window.state.lock().acknowledged;
            self.backlog = self.backlog.saturating_sub(1);
            if is_repeated {
                message.acknowledge();
                lost = 0;
            } else if is_unwanted {
                message.acknowledge();
            } else if may_read(&self.client, message.topic.as_str()) {
                let converted = convert(&message);
                self.client.count_out(message.payload.len());
                self.window.push(message);
                return Ok(Consumed { lost, message: Some(converted) });
            } else {
                message.acknowledge();
                lost += 1;
            }
        }
    }
}

impl Window {
    fn is_full(&self) -> bool {
        let state = self.state.lock();
        state.messages.len() >= WINDOW_MESSAGES || state.bytes >= WINDOW_BYTES
    }

    fn push(&self, message: Message) {
        let mut state = self.state.lock();
        state.bytes += message.payload.len();
        state.messages.push_back(message);
    }

    /// Acknowledges all messages up to and including `sequence`.
    pub(super) fn acknowledge(&self, sequence: u64) {
        let mut state = self.state.lock();
        state.acknowledged = state.acknowledged.max(sequence);
        while state.messages.front().is_some_and(|message| message.sequence <= sequence)
            && let Some(mut message) = state.messages.pop_front()
        {
            state.bytes -= message.payload.len();
            message.acknowledge();
        }
        self.advanced.notify_one();
    }
}
