//! Handler logic for consuming a durable subscription by long polling.
//!
//! Each request attaches to the subscription, acknowledges the previous batch and reads the next one. The
//! server has no state between requests, so a message that a client has not acknowledged is delivered again.

use std::time::Duration;

use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::{Backlog, Delivery, DurableError, DurableOptions, DurableSubscription};
use macula::pubsub::spelling::canonical;
use macula::{Error, Message, Node, Realm};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::failure::{ErrorCode, Failure};

/// Number of messages in a batch if the request sets no limit.
const MESSAGES_DEFAULT: usize = 100;

/// Maximum number of messages in a batch.
const MESSAGES_MAX: usize = 1_000;

/// Total payload size at which a batch ends.
const BATCH_BYTES: usize = 1024 * 1024;

/// Maximum time that a request waits for a new message.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Timeout for reading a message that is already queued.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that a new subscription waits for the node to join the mesh.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for the next messages of a durable subscription, which is created if necessary.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Pull {
    /// A topic or pattern.
    pub pattern: String,
    /// Filter expression, such as `json.amount > 10`.
    #[serde(default)]
    pub filter: Option<String>,
    /// Time in milliseconds after which the unused subscription expires. Defaults to `durable.expiry`.
    #[serde(default)]
    pub expiry_ms: Option<u64>,
    /// Acknowledges all messages up to and including this sequence number. The subscription must exist.
    #[serde(default)]
    pub after: Option<u64>,
    /// Maximum number of messages to return: 100 by default, and at most 1,000. With 0, the request only
    /// creates the subscription or acknowledges messages.
    #[serde(default)]
    pub max: Option<usize>,
    /// Time in milliseconds to wait if no message is queued: 0 by default, and at most 60,000.
    #[serde(default)]
    pub wait_ms: Option<u64>,
}

/// The result of a [`Pull`].
#[derive(Debug, Default)]
pub struct Batch {
    /// Number of messages that were dropped before the first of `messages`, which may be empty.
    pub gap: u64,
    /// The oldest unacknowledged messages, in order. Dropping them does not acknowledge them.
    pub messages: Vec<Message>,
}

/// Acknowledges the messages up to [`Pull::after`] on disk, and returns the next ones.
///
/// Cancel-safe. The caller should use [`cancel_if_client_leaves`](crate::Received::cancel_if_client_leaves).
/// This checks the node's rights, but not those of the API's client.
///
/// A gap that no message follows yet is returned only once, because it has no sequence number by which the
/// client could acknowledge it.
///
/// # Errors
/// The request is invalid or forbidden, the disk fails, or the subscription is deleted or taken over.
pub async fn pull(node: &Node, realm: Realm, name: &str, params: &Pull) -> Result<Batch, Failure> {
    pull_with(node, realm, name, params, |options| options).await
}

/// Like [`pull`], and lets `adjust` set the options of the subscription that a [`Pull`] lacks.
///
/// # Errors
/// As for [`pull`].
pub async fn pull_with(
    node: &Node,
    realm: Realm,
    name: &str,
    params: &Pull,
    adjust: impl FnOnce(DurableOptions) -> DurableOptions,
) -> Result<Batch, Failure> {
    let options = adjust(params.options(name)?);
    let after = params.after.unwrap_or(0);
    let backlog = node.operator().local_backlog(&realm, name);
    check_position(name, backlog.as_ref(), after)?;
    let queued = backlog.map(|backlog| backlog.messages);
    if queued.is_none() {
        // Publishers store messages only once they know the subscription. If joining fails, subscribe anyway.
        let _ = timeout(JOIN_TIMEOUT, node.arrived()).await;
    }
    let subscription = node.subscribe_durable(realm, &canonical(&params.pattern), options).await?;
    let mut consumer = Consumer { subscription, queued: queued.unwrap_or(0), batch: Batch::default() };
    let max = params.max.unwrap_or(MESSAGES_DEFAULT).min(MESSAGES_MAX);
    if after > 0 {
        consumer.acknowledge(after).await?;
        match consumer.subscription.commit().await {
            // On a full disk, the client must be able to continue, because only acknowledgements free space.
            Err(DurableError::Storage(_)) if max > 0 => {}
            committed => committed?,
        }
    }
    if max == 0 {
        return Ok(Batch::default());
    }
    consumer.fill(max, Duration::from_millis(params.wait_ms.unwrap_or(0)).min(WAIT_MAX)).await?;

    let mut batch = consumer.take_batch();
    // Messages that the client received before they were dropped are not missing.
    if let Some(first) = batch.messages.first() {
        batch.gap = batch.gap.min(first.sequence.saturating_sub(after).saturating_sub(1));
    }
    Ok(batch)
}

/// Checks that a client can resume the subscription `name` after the sequence number `after`.
///
/// # Errors
/// [`ErrorCode::NotFound`] if `after` is above 0, and the subscription does not exist or has no such position.
pub fn check_position(name: &str, backlog: Option<&Backlog>, after: u64) -> Result<(), Failure> {
    match backlog {
        None if after > 0 => Err(DurableError::NotFound(name.to_owned()).into()),
        Some(backlog) if !backlog.has_position(after) => {
            let message = format!("the durable subscription `{name}` has no position {after}");
            let hint =
                "it may have been recreated or restored: leave out `after` to start at its oldest message";
            Err(Failure::not_found(message).hint(Some(hint)))
        }
        _ => Ok(()),
    }
}

impl Pull {
    fn options(&self, name: &str) -> Result<DurableOptions, Error> {
        let mut options = SubscribeOptions::default();
        if let Some(filter) = &self.filter {
            options = options.filter(filter)?;
        }
        let mut options = options.durable(name)?;
        options.expiry = self.expiry_ms.map(Duration::from_millis);
        Ok(options)
    }
}

/// The consumer for one request. Dropping it declines the messages in its batch.
struct Consumer {
    subscription: DurableSubscription,
    /// Number of messages that were queued when the request began and are still unacknowledged.
    queued: u64,
    batch: Batch,
}

impl Consumer {
    async fn acknowledge(&mut self, after: u64) -> Result<(), Failure> {
        while self.queued > 0 {
            let Ok(delivery) = timeout(READ_TIMEOUT, self.subscription.recv()).await else {
                return Err(Failure::new(ErrorCode::Timeout, "the node's disk is not responding"));
            };
            match delivery? {
                Delivery::Gap(gap) => {
                    self.batch.gap += gap.messages;
                    self.queued = self.queued.min(self.subscription.queued());
                }
                Delivery::Message(message) if message.sequence > after => {
                    self.batch.messages.push(message);
                    break;
                }
                Delivery::Message(message) => {
                    self.queued -= 1;
                    self.batch.gap = 0;
                    if message.sequence == after {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Waits for the first message or gap, and adds the messages that are ready after it.
    async fn fill(&mut self, max: usize, wait: Duration) -> Result<(), Failure> {
        let wait = if self.queued > 0 { wait.max(READ_TIMEOUT) } else { wait };
        let mut bytes = 0;
        while self.batch.messages.len() < max && bytes < BATCH_BYTES {
            let is_empty = self.batch.messages.is_empty() && self.batch.gap == 0;
            let within = if is_empty { wait } else { Duration::ZERO };
            let Ok(delivery) = timeout(within, self.subscription.recv()).await else { break };
            match delivery? {
                Delivery::Message(message) => {
                    bytes += message.payload.len();
                    self.batch.messages.push(message);
                }
                Delivery::Gap(gap) if self.batch.messages.is_empty() => self.batch.gap += gap.messages,
                // The next batch starts with this gap.
                Delivery::Gap(_) => break,
            }
        }
        Ok(())
    }

    /// Returns the batch, and leaves its messages unacknowledged.
    fn take_batch(&mut self) -> Batch {
        self.batch.messages.iter_mut().for_each(Message::decline);
        std::mem::take(&mut self.batch)
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.take_batch();
    }
}
