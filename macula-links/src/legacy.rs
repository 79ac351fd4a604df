//! Forwards messages from members running an older release without an outbox. A link's durable subscription
//! does not receive their messages.
//!
//! These messages are received live and queued in memory. The subscription is only created once such a member appears.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::{self, Stream};
use macula::membership::EventError;
use macula::{Node, NodeId};
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::context::LinkContext;
use crate::source::{BATCH, Unconfirmed, subscribe_live};

/// Starts queueing, which continues until the stream is dropped.
pub(crate) fn messages(link: &Arc<LinkContext>) -> impl Stream<Item = Unconfirmed> + Send + 'static {
    let capacity = link.hub.node.operator().config().gateway.queue_messages_max.clamp(1, 1 << 24);
    let (sender, mut receiver) = mpsc::channel(capacity);
    let task = AbortOnDropHandle::new(tokio::spawn(boxed(collect(link.clone(), sender))));
    stream::poll_fn(move |context| {
        let _ = &task;
        receiver.poll_recv(context)
    })
}

async fn collect(link: Arc<LinkContext>, queue: mpsc::Sender<Unconfirmed>) {
    let node = &link.hub.node;
    let mut events = node.member_events();
    let (mut feed, _interests) = loop {
        if !node.operator().older_members().is_empty() {
            match subscribe_live(&link, link.scope.queued()).await {
                Ok(subscribed) => break subscribed,
                Err(error) => {
                    tracing::warn!(%error, link = link.status.name(), "a link cannot subscribe for older members");
                }
            }
        }
        if let None | Some(Err(EventError::Closed)) = node.closed().run_until_cancelled(events.recv()).await {
            return;
        }
    };
    let mut current = current_members(node);
    let mut messages = Vec::new();
    while feed.recv_many(&mut messages, BATCH).await > 0 {
        if messages.iter().any(|message| !current.contains(&message.publisher)) {
            current = current_members(node);
        }
        for message in messages.drain(..).filter(|message| !current.contains(&message.publisher)) {
            let mut message = Unconfirmed::new(message, false);
            if !link.status.is_up() && !link.status.is_standby() {
                // Decline right away, so that the publisher does not wait for a link that may be down for hours.
                message.message.decline();
            }
            if queue.try_send(message).is_err() {
                link.status.dropped(1);
            }
        }
    }
}

/// Returns the members that have an outbox. They are identified by the network information they advertise.
fn current_members(node: &Node) -> BTreeSet<NodeId> {
    node.operator().member_networks().into_keys().collect_tree()
}
