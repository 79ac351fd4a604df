//! Publishes a plugin's outputs, in order and with the plugin's rights.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use macula::authorization::Right;
use macula::plugin::PluginSpec;
use macula::pubsub::durable::DurableError;
use macula::pubsub::spelling::readable;
use macula::pubsub::{MissHandler, MissReason, PublicationTime, PublishError, RetainError, Sequence};
use macula::{Error, Name, Publish};
use tokio::task::unconstrained;
use tokio::time::sleep;

use super::{Failure, Plugin, subscription_name};
use crate::failure_detector::Activity;
use crate::sandbox::Output;

const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

/// Maximum time that an acknowledged output waits for its live subscribers.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The outputs of one step.
#[derive(Default)]
pub(super) struct Batch {
    outputs: Vec<QueuedOutput>,
    bytes: usize,
}

struct QueuedOutput {
    output: Output,
    is_acknowledged: bool,
    /// The time of a stored input, which its outputs inherit.
    time: Option<PublicationTime>,
}

impl Batch {
    pub(super) fn push(&mut self, output: Output, is_acknowledged: bool, time: Option<PublicationTime>) {
        self.bytes += output.payload.bytes.len();
        self.outputs.push(QueuedOutput { output, is_acknowledged, time });
    }

    pub(super) const fn is_full(&self) -> bool {
        self.outputs.len() >= BATCH_MESSAGES || self.bytes >= BATCH_BYTES
    }
}

pub(super) struct Outlet {
    plugin: Rc<Plugin>,
    /// The plugin's durable subscription. If it has one, an output is retried until it is stored.
    subscription: Option<String>,
    sequence: Arc<Sequence>,
}

/// An output that is published with a confirmation or as a retained value.
struct Tracked {
    topic: Name,
    message: Publish,
    is_acknowledged: bool,
    retention: Retention,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    None,
    Retain,
    Clear,
}

enum SendError {
    /// The output is not stored, and a retry may succeed.
    Temporary(String),
    Permanent(String),
    Closed,
}

type Sending<'a> = LocalBoxFuture<'a, (Tracked, Result<(), SendError>)>;

impl Outlet {
    pub(super) fn new(plugin: Rc<Plugin>, spec: &PluginSpec) -> Self {
        let subscription = spec.durable.then(|| subscription_name(&plugin.monitor.name));
        Self { plugin, subscription, sequence: Arc::default() }
    }

    /// Returns once each output is published, or has been counted as an error. Fails only if the node has closed.
    pub(super) async fn publish(&self, batch: Batch) -> Result<(), Failure> {
        let mut sending: Vec<Sending<'_>> = Vec::new();
        for QueuedOutput { output, is_acknowledged, time } in batch.outputs {
            if let Err(refusal) = self.plugin.check(Right::Publish, output.topic.as_str()) {
                self.plugin.monitor.failed(
                    Activity::Output,
                    "forbidden",
                    format_args!("dropped an output: {refusal}"),
                );
            } else if !is_acknowledged && !output.retain && sending.is_empty() {
                self.publish_plain(output).await?;
            } else {
                let output = self.track(output, is_acknowledged, time);
                let is_clearing = output.retention == Retention::Clear;
                let mut send: Sending<'_> = Box::pin(async move {
                    let result = self.send(&output).await;
                    (output, result)
                });
                // The first poll stores the output or is refused. Later outputs must not overtake a refused one, nor
                // a clearing message, which is stored later.
                match unconstrained(&mut send).now_or_never() {
                    Some((_, Ok(()))) => self.plugin.monitor.succeeded(Activity::Output),
                    None if !is_clearing => sending.push(send),
                    result => {
                        sending.push(result.map_or(send, |result| Box::pin(std::future::ready(result))));
                        self.complete(std::mem::take(&mut sending)).await?;
                    }
                }
            }
        }
        self.complete(sending).await
    }

    async fn publish_plain(&self, output: Output) -> Result<(), Failure> {
        let message = Publish::to(output.topic.clone(), output.payload);
        self.record(&output.topic, classify(self.plugin.node.publish_with(message).await.map(drop)))
    }

    fn track(&self, output: Output, is_acknowledged: bool, time: Option<PublicationTime>) -> Tracked {
        let retention = match output.retain {
            false => Retention::None,
            true if output.payload.bytes.is_empty() => Retention::Clear,
            true => Retention::Retain,
        };
        // A site must not wait for its uplink.
        let mut message = Publish::to(output.topic.clone(), output.payload)
            .time(time)
            .local_first(MissHandler::new(|_, _| {}));
        if let Some(subscription) = &self.subscription {
            // A plugin's own backlog must not block the outputs that empty it.
            message = message.skip_durable(subscription).store_once();
        }
        Tracked { topic: output.topic, message, is_acknowledged, retention }
    }

    async fn complete(&self, sending: Vec<Sending<'_>>) -> Result<(), Failure> {
        for (output, mut result) in join_all(sending).await {
            while let (Err(SendError::Temporary(cause)), Some(_)) = (&result, &self.subscription) {
                let topic = readable(output.topic.as_str());
                self.plugin.monitor.failed(
                    Activity::Output,
                    "publish",
                    format_args!("waiting to publish on `{topic}`: {cause}"),
                );
                sleep(RETRY_DELAY).await;
                result = self.send(&output).await;
            }
            self.record(&output.topic, result)?;
        }
        Ok(())
    }

    async fn send(&self, output: &Tracked) -> Result<(), SendError> {
        let node = &self.plugin.node;
        let turn = self.sequence.turn(&output.topic);
        if output.retention == Retention::Clear {
            turn.wait_for_topic(&output.topic).await;
            classify(node.clear_retained(node.realm(), output.topic.as_str()).await.map(drop))?;
        }
        let message = output.message.clone().turn(turn).retained(output.retention == Retention::Retain);
        if !output.is_acknowledged {
            return classify(node.publish_with(message).await.map(drop));
        }
        match node.publish_acknowledged(message, ACK_TIMEOUT).await {
            Ok(it) if it.missed.iter().any(|missed| missed.reason == MissReason::NotStored) => {
                Err(SendError::Temporary("the disk has not confirmed the write".into()))
            }
            result => classify(result.map(drop)),
        }
    }

    fn record(&self, topic: &Name, result: Result<(), SendError>) -> Result<(), Failure> {
        let monitor = &self.plugin.monitor;
        match result {
            Ok(()) => monitor.succeeded(Activity::Output),
            Err(SendError::Closed) => return Err(Error::Closed.into()),
            Err(SendError::Temporary(cause) | SendError::Permanent(cause)) => {
                monitor.failed(
                    Activity::Output,
                    "publish",
                    format_args!("dropped an output on `{}`: {cause}", readable(topic.as_str())),
                );
            }
        }
        Ok(())
    }
}

fn classify(result: Result<(), Error>) -> Result<(), SendError> {
    let Err(error) = result else { return Ok(()) };
    match &error {
        Error::Publish(cause) | Error::Retain(RetainError::Publish(cause)) => match cause {
            // The message went to the subscribers that could be found.
            PublishError::Unresolved { .. } => Ok(()),
            PublishError::Closed => Err(SendError::Closed),
            _ => Err(SendError::Permanent(error.to_string())),
        },
        Error::Closed | Error::Durable(DurableError::Closed) => Err(SendError::Closed),
        Error::Durable(_)
        | Error::NotJoined { .. }
        | Error::Directory(_)
        | Error::Retain(RetainError::Earlier(_) | RetainError::Directory { .. } | RetainError::Refused(_)) => {
            Err(SendError::Temporary(error.to_string()))
        }
        _ => Err(SendError::Permanent(error.to_string())),
    }
}
