//! Publishes a bridge's connection state on its local `state_topic`.

use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Payload;
use macula::{Name, Publish};
use macula_gateway_core::message::LINK_HEADER;
use macula_gateway_core::publish::send;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::context::LinkContext;
use crate::path::Stamp;

/// The payloads of a state topic.
pub(super) const UP: &str = "1";
pub(super) const DOWN: &str = "0";

/// Delay before a failed publish is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Retains each value of `is_up` on `topic`, and [`DOWN`] once its sender is dropped, unless another node
/// has taken over.
pub(super) async fn publish_changes(link: Arc<LinkContext>, topic: Name, mut is_up: watch::Receiver<bool>) {
    loop {
        let state = if *is_up.borrow_and_update() { UP } else { DOWN };
        let is_settled = retain(&link, &topic, state).await;
        let has_ended = if is_settled {
            is_up.changed().await.is_err()
        } else {
            matches!(timeout(RETRY_DELAY, is_up.changed()).await, Ok(Err(_)))
        };
        if has_ended {
            if (state == UP || !is_settled) && !link.status.is_standby() {
                retain(&link, &topic, DOWN).await;
            }
            return;
        }
    }
}

/// Returns `false` after a temporary failure.
async fn retain(link: &LinkContext, topic: &Name, state: &'static str) -> bool {
    // The stamp keeps the bridge from forwarding its own state.
    let payload = Payload::new(state).header(LINK_HEADER, Stamp::of(&link.name).append_to(&[]));
    let publish = Publish::to(topic.clone(), payload).realm(link.realm.clone()).skip_durable(&link.name);
    let Err(error) = send(&link.hub.node, publish.retained(true), false).await else { return true };
    if !error.is_temporary() {
        tracing::warn!(%error, link = link.status.name(), "cannot publish on a bridge's `state_topic`");
    }
    !error.is_temporary()
}
