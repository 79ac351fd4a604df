//! Descriptions of a session's subscriptions, expiry and will for operators.

use std::time::Duration;

use macula::gateway::{ClientDetails, ClientSubscription, ClientWill};
use macula_gateway_clients::metrics::Protocol;
use macula_gateway_clients::publish::Will;
use macula_mqtt::topics;

use super::Promise;
use super::host::Host;
use crate::delivery::{SessionName, Subscription};

impl Host {
    /// Adds a session's expiry, its will and up to `subscriptions_max` subscriptions to its client's details.
    pub fn describe(&self, name: &SessionName, subscriptions_max: usize, client: &mut ClientDetails) {
        let Some(session) = self.known(name) else { return };
        let state = session.state.lock();
        // A disconnected client has no protocol, but only MQTT sessions are stored.
        let is_mqtt = client.protocol == Protocol::Mqtt.label() || state.promise == Promise::Written;
        let listed = state.subscriptions.values().take(subscriptions_max);
        client.subscriptions.extend(listed.map(|known| describe_subscription(&known.subscription, is_mqtt)));
        client.session_expiry_secs = Some(state.expires_after.as_secs());
        client.will = state.will.as_ref().map(|will| describe_will(will, state.expires_after));
    }
}

fn describe_subscription(subscription: &Subscription, is_mqtt: bool) -> ClientSubscription {
    let pattern = subscription.pattern.as_str();
    let mut described =
        ClientSubscription::new(pattern, subscription.group.as_deref(), subscription.qos.number());
    // Each filter has its own pattern, so the conversion restores the client's text.
    described.filter = is_mqtt.then(|| match &subscription.group {
        Some(group) => format!("$share/{group}/{}", topics::topic(pattern)),
        None => topics::topic(pattern),
    });
    described
}

fn describe_will(will: &Will, expires_after: Duration) -> ClientWill {
    let mut described = ClientWill::default();
    described.topic = topics::topic(will.message.topic.as_str());
    described.payload_bytes = will.message.payload.bytes.len();
    described.qos = will.message.qos.number();
    described.retain = will.message.retain;
    described.delay_secs = will.delay.min(expires_after).as_secs();
    described
}
