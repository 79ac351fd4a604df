//! The `$SYS/broker/…` topics, with mosquitto's names and formats.
//!
//! They describe one gateway, so they bypass the mesh and the sessions' queues. Each subscribed connection polls the
//! gateway's [`Statistics`], and nothing is computed while there is no such connection.

use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use macula::Name;
use macula::authorization::Right;
use macula::pubsub::Payload;
use tokio::time::{Instant, Sleep, sleep};

use macula_gateway_core::client::Client;
use macula_gateway_core::delivery::{Delivery, Subscription};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::message::{Origin, Routed};
use macula_gateway_core::statistics::{INTERVAL, Statistics};
use macula_mqtt::QoS;

/// Returns whether a subscription may match statistics. A leading wildcard matches none.
pub(super) fn is_wanted(wanted: &Subscription) -> bool {
    wanted.pattern.as_str().starts_with("-_24SYS.")
}

/// The state of a connection that subscribes to statistics.
pub(super) struct Updates {
    timer: Pin<Box<Sleep>>,
    /// The last value that was sent on each topic.
    sent: HashMap<Name, String>,
}

impl Default for Updates {
    fn default() -> Self {
        Self { timer: Box::pin(sleep(INTERVAL)), sent: HashMap::new() }
    }
}

impl Updates {
    /// Returns `Ready` once for each update that is due.
    pub(super) fn poll_due(&mut self, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.timer.as_mut().poll(context));
        self.timer.as_mut().reset(Instant::now() + INTERVAL);
        Poll::Ready(())
    }

    /// Returns the current values for a new subscription, as retained messages.
    pub(super) fn retained(&mut self, hub: &Hub, client: &Client, wanted: &Subscription) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for (topic, value) in hub.service::<Statistics>().sample(hub).iter() {
            if matches(hub, wanted, topic) && may_read(client, topic) {
                // An earlier subscription may not have this value yet, in which case the next update sends it.
                self.sent.entry(topic.clone()).or_insert_with(|| value.clone());
                deliveries.push(delivery(hub, topic, value, true, wanted.identifier.into_iter().collect()));
            }
        }
        deliveries
    }

    /// Returns the values that have changed since they were last sent. A topic that has gone, such as a retired site's, is cleared.
    pub(super) fn changed(
        &mut self,
        hub: &Hub,
        client: &Client,
        subscriptions: &[Arc<Subscription>],
    ) -> Vec<Delivery> {
        let sample = hub.service::<Statistics>().sample(hub);
        let current: HashSet<&Name> = sample.iter().map(|(topic, _)| topic).collect();
        let gone = self.sent.keys().filter(|topic| !current.contains(topic));
        let cleared: Vec<_> = gone.map(|topic| (topic.clone(), String::new())).collect();
        let mut deliveries = Vec::new();
        for (topic, value) in sample.iter().chain(&cleared) {
            let matching = || subscriptions.iter().filter(|wanted| matches(hub, wanted, topic));
            if self.sent.get(topic) == Some(value) || matching().next().is_none() || !may_read(client, topic)
            {
                continue;
            }
            self.sent.insert(topic.clone(), value.clone());
            let retain = matching().any(|wanted| wanted.keeps_retain_flag);
            let identifiers = matching().filter_map(|wanted| wanted.identifier).collect();
            deliveries.push(delivery(hub, topic, value, retain, identifiers));
        }
        self.sent.retain(|topic, _| current.contains(topic));
        deliveries
    }
}

fn matches(hub: &Hub, wanted: &Subscription, topic: &Name) -> bool {
    wanted.pattern.matches(topic)
        && (wanted.pattern.as_str() == topic.as_str() || !hub.service::<Statistics>().is_alias(topic))
}

fn may_read(client: &Client, topic: &Name) -> bool {
    client.rights().allows(Right::Subscribe, topic.as_str())
}

fn delivery(hub: &Hub, topic: &Name, value: &str, retain: bool, identifiers: Arc<[u32]>) -> Delivery {
    let origin = Origin { publisher: hub.node.node_id(), epoch: 0, sequence: 0 };
    let message = Arc::new(Routed::new(topic.clone(), Payload::new(value.to_owned()), origin));
    Delivery { number: 0, message, qos: QoS::AtMostOnce, retain, repeated: false, identifiers }
}
