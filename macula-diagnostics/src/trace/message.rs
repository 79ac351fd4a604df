//! Tracing of a published message.

use std::time::{Duration, Instant};

use macula_dht::Directory;
use macula_proto::{Name, Realm};
use macula_pubsub::{CopyOutcome, KnownSubscriber, Payload, PublishError, PublishOptions, TracedCopy, Want};
use macula_transport::Transport;

use super::durable::{self, TracedDurable};
use super::query::{TargetKind, TraceTarget};
use super::reasons::Evidence;
use super::tracer::Tracer;
use super::{
    MeshView, Trace, TraceOptions, TraceService, TraceStage, TracedAnswer, TracedEntry, TracedNode, evaluate,
};
use crate::text::count;

/// A message to trace.
#[derive(Debug)]
pub struct TracedMessage {
    /// The realm to publish in.
    pub realm: Realm,
    /// The topic to publish to.
    pub topic: Name,
    /// Content and headers.
    pub payload: Payload,
    /// Delivery options.
    pub options: PublishOptions,
    /// The durable subscriptions that match the topic.
    pub durable: Vec<TracedDurable>,
}

impl<T: Transport, D: Directory> TraceService<T, D> {
    /// Publishes a message, and explains which subscribers received it and why others did not.
    ///
    /// # Errors
    /// Fails if the message cannot be published at all. Failed deliveries are reported in the trace.
    pub async fn trace_publish(
        &self,
        mesh: &dyn MeshView,
        mut message: TracedMessage,
        options: TraceOptions,
    ) -> Result<Trace, PublishError> {
        let target = TraceTarget {
            realm: message.realm.clone(),
            name: message.topic.clone(),
            kind: TargetKind::Topic,
        };
        let mut tracer = Tracer::new(self, mesh, target.clone(), options.is_dry_run);
        let realms = mesh.realms();
        if !realms.contains(&target.realm) {
            return Ok(tracer.finish(evaluate::not_in_realm(&target, &realms), Vec::new(), None));
        }
        if let Err(refusal) = tracer.authorize() {
            return Ok(tracer.finish(evaluate::forbidden_locally(&target, &refusal), Vec::new(), None));
        }

        let mut subscribers = tracer.look_up_subscribers(options.within).await;
        let durable_subscriptions = std::mem::take(&mut message.durable);
        for subscription in &durable_subscriptions {
            let text = format!(
                "durable subscription `{}` matches; traced messages are not stored",
                subscription.name
            );
            tracer.record(TraceStage::Lookup, Instant::now(), Some(subscription.owner), Ok(text));
        }
        let live = subscribers.iter().filter(|subscriber| !subscriber.is_gone);
        let live: Vec<_> = live.map(|subscriber| subscriber.node).collect();
        let mut nodes = tracer.query_nodes(&live).await;
        for node in &mut nodes {
            fill_from_directory(node, &subscribers, &target.realm);
        }
        evaluate::assign_causes(&target, Some(&message.payload), &mut nodes);
        subscribers.retain(|subscriber| evaluate::is_relevant(&nodes, subscriber.node, false));

        let deliveries = if options.is_dry_run {
            evaluate::mark_unresponsive(&mut nodes);
            None
        } else {
            Some(tracer.publish(message, &nodes, options.within).await?)
        };
        let evidence =
            Evidence { target: &target, mesh: &tracer.snapshot(), describe: &|id| tracer.describe(id) };
        let conclusion = evaluate::message(&evidence, &nodes, &subscribers, deliveries.as_deref());
        evaluate::mark_undelivered(&mut nodes, &deliveries.unwrap_or_default(), &conclusion.findings);
        let conclusion = durable::include(&evidence, &durable_subscriptions, conclusion);
        Ok(tracer.finish(conclusion, nodes, None))
    }
}

impl<T: Transport, D: Directory> Tracer<'_, T, D> {
    async fn look_up_subscribers(&mut self, timeout: Duration) -> Vec<KnownSubscriber> {
        let started = Instant::now();
        let TraceTarget { realm, name, .. } = &self.target;
        let (subscribers, failed_lookups) = self.service.pubsub.known_subscribers(realm, name, timeout).await;
        let text = match subscribers.len() {
            0 => "the directory lists no remote subscriber".to_owned(),
            len => format!("the directory lists {}", count(len, "remote subscriber", "remote subscribers")),
        };
        let outcome = match failed_lookups {
            0 => Ok(text),
            failed => Err(format!("{text}, but {failed} lookups failed or timed out")),
        };
        self.record(TraceStage::Lookup, started, None, outcome);
        subscribers
    }

    /// Publishes the message and records one step per delivery, except deliveries to hidden subscriptions.
    async fn publish(
        &mut self,
        message: TracedMessage,
        nodes: &[TracedNode],
        timeout: Duration,
    ) -> Result<Vec<TracedCopy>, PublishError> {
        let started = Instant::now();
        let TracedMessage { realm, topic, payload, options, .. } = message;
        let published = self.service.pubsub.publish_traced(&realm, &topic, payload, options, timeout).await?;
        let sent = started + published.looked_up;
        let mut deliveries = published.copies;
        deliveries.retain(|delivery| {
            let was_accepted = delivery.outcome == CopyOutcome::Taken;
            delivery.node.is_none_or(|id| evaluate::is_relevant(nodes, id, was_accepted))
        });
        for delivery in &deliveries {
            let for_group = delivery.group.as_ref().map(|group| format!(" for queue group `{group}`"));
            let for_group = for_group.unwrap_or_default();
            let outcome = match delivery.outcome {
                CopyOutcome::Taken => Ok(format!("accepted{for_group}")),
                CopyOutcome::Filtered => Err("rejected by every filter on that node".to_owned()),
                CopyOutcome::Missed(reason) => Err(format!("not accepted{for_group}: {reason}")),
                _ => Err(format!("not accepted{for_group}: all members are unreachable or full")),
            };
            self.record_timed(TraceStage::Deliver, sent, delivery.took, delivery.node, outcome);
        }
        Ok(deliveries)
    }
}

/// Fills in a node's subscriptions from the directory's records if the node did not report them.
fn fill_from_directory(node: &mut TracedNode, subscribers: &[KnownSubscriber], realm: &Realm) {
    if node.answer == TracedAnswer::Told {
        return;
    }
    let Some(subscriber) = subscribers.iter().find(|subscriber| subscriber.node == node.id) else { return };
    let entry = |want: &Want| TracedEntry {
        filter: want.filter.as_ref().map(ToString::to_string),
        group: want.group.as_ref().map(ToString::to_string),
        ..TracedEntry::new(realm.clone(), want.pattern.to_string(), false)
    };
    node.entries = subscriber.wants.iter().map(entry).collect();
}
