//! Corrects the statuses of the clients whose wills a server has published.

use std::sync::Arc;

use futures_util::future::join_all;
use macula::Name;
use macula::pubsub::proxy::expiry;
use macula::pubsub::{Payload, RetainedEntry, Turn};
use macula_gateway_clients::clock;
use macula_gateway_clients::message::{EXPIRES, Routed};
use macula_gateway_clients::publish::{Ingress, Outgoing, Will, publish_as};
use macula_mqtt::QoS;
use macula_proto::erase::boxed;

use super::message::REPORT_DELAY;
use crate::session::host::Host;
use crate::session::state::Session;

/// Corrects the status of each connected client with a will on one of the mesh's `topics`. Those whose wills were
/// `retained` are also corrected if their clients have left.
pub(super) async fn correct_statuses(host: &Host, topics: &[String], mut retained: Vec<String>) {
    let mut corrections = Vec::new();
    for session in host.all() {
        if let Some(will) = &session.state.lock().will {
            let topic = host.router().namespace.key(&will.message.topic);
            retained.retain(|it| it != topic.as_str());
        }
        corrections.push(boxed(correct(host, session, topics)));
    }
    for topic in retained.iter().filter_map(|it| it.parse().ok()) {
        corrections.push(boxed(restore(host, topic)));
    }
    join_all(corrections).await;
}

/// Publishes the last status of a client that has left without its will. Returns whether it was published.
async fn restore(host: &Host, mesh_topic: Name) -> bool {
    let node = host.node();
    // On a shared or imported topic, both sides already have the will.
    if node.operator().scope().is_some_and(|it| it.may_enter(it.realm(), &mesh_topic)) {
        return false;
    }
    let topic = host.router().namespace.local_name(&mesh_topic);
    let stored = host.router().stored(topic.as_str()).await;
    let (payload, qos) = match stored.by_topic.get(&topic) {
        // A client that has moved to another gateway is corrected there.
        Some(RetainedEntry::Value(value))
            if value.publisher == node.node_id() && !value.id().is_some_and(|id| Will::is_id(id)) =>
        {
            let (Routed { payload, .. }, qos) = Routed::of_value(value);
            (payload, qos)
        }
        Some(RetainedEntry::Cleared(_)) => (Payload::new(""), QoS::AtLeastOnce),
        _ => return false,
    };
    let lifetime = expiry::read(&payload.headers, EXPIRES).map(|end| end.saturating_sub(clock::unix()));
    let status =
        Outgoing { topic, payload, retain: true, lifetime, qos, session: None, turn: Turn::default() };
    let ingress = Ingress::Mqtt(host.replication().publishing(&mesh_topic));
    publish_as(node, None, status.through_outbox(), ingress)
        .await
        .inspect_err(
            |error| tracing::warn!(topic = %mesh_topic, %error, "could not correct a status at the server"),
        )
        .is_ok()
}

/// Publishes a client's retained status again, or else disconnects the client, so that it announces itself. Returns whether
/// the client was affected.
async fn correct(host: &Host, session: Arc<Session>, topics: &[String]) -> bool {
    let (will, topic, rights) = {
        let mut state = session.state.lock();
        let Some(mut will) = state.will.as_ref().map(|will| will.message.clone()) else { return false };
        let topic = host.router().namespace.key(&will.topic).into_owned();
        // A newer connection has announced itself after the will, perhaps because of another server's report.
        let is_affected = state.presence.has_mqtt_client() && state.presence.elapsed() > REPORT_DELAY / 2;
        if !is_affected || !topics.iter().any(|it| it == topic.as_str()) {
            return false;
        }
        // On a shared or imported topic, the will has also replaced the site's value.
        if !will.retain || host.node().operator().scope().is_some_and(|it| it.may_enter(it.realm(), &topic)) {
            state.force_reconnect();
            return true;
        }
        // The client's next status and its will must follow the one that is read below.
        will.turn = host.turn(&mut state, &will.topic);
        (will, topic, state.permissions.rights.clone())
    };
    will.turn.wait_for_topic(&topic).await;
    let stored = host.router().stored(will.topic.as_str()).await;
    if let Some(RetainedEntry::Value(value)) = stored.by_topic.get(&will.topic)
        && value.payload != will.payload.bytes
        && value.headers.get(EXPIRES).is_none()
    {
        let (Routed { payload, .. }, qos) = Routed::of_value(value);
        let status = Outgoing { payload, qos, lifetime: None, ..will }.through_outbox();
        if host.publish(&rights, status).await.is_ok() {
            return true;
        }
    }
    session.state.lock().force_reconnect();
    true
}
