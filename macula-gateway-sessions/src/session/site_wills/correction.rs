//! Corrects the statuses of connected clients whose wills a keeper has published.

use std::sync::Arc;

use futures_util::future::join_all;
use macula::pubsub::RetainedEntry;
use macula_gateway_clients::message::{EXPIRES, Routed};
use macula_gateway_clients::publish::Outgoing;
use macula_proto::erase::boxed;

use super::message::REPORT_DELAY;
use crate::session::host::Host;
use crate::session::state::Session;

/// Corrects the status of each connected client with a will on one of the mesh's `topics`.
pub(super) async fn correct_statuses(host: &Host, topics: &[String]) {
    join_all(host.all().into_iter().map(|session| boxed(correct(host, session, topics)))).await;
}

/// Publishes a client's retained status again, or else disconnects the client, so that it announces itself. Returns whether
/// the client was affected.
async fn correct(host: &Host, session: Arc<Session>, topics: &[String]) -> bool {
    let (will, topic, rights) = {
        let mut state = session.state.lock();
        let Some(mut will) = state.will.as_ref().map(|will| will.message.clone()) else { return false };
        let topic = host.router().namespace.key(&will.topic).into_owned();
        // A newer connection has announced itself after the will, perhaps because of another keeper's report.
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
