//! Passes on the messages of a shared subscription that the policy hides from all of its local members.

use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Group;
use macula::{Message, Node, Publish};
use macula_gateway_clients::message::{QOS_HEADER, Routed};
use macula_gateway_clients::namespace::Namespace;
use macula_proto::erase::boxed;
use tokio::sync::Semaphore;

/// Maximum number of one group's messages that are offered concurrently.
const OFFERS_MAX: usize = 4_096;

/// How long one offer waits for the other nodes.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Offers one group's messages to its members on other nodes.
pub(super) struct Offers {
    node: Node,
    group: Group,
    slots: Arc<Semaphore>,
}

impl Offers {
    pub(super) fn new(node: Node, group: Group) -> Self {
        Self { node, group, slots: Arc::new(Semaphore::new(OFFERS_MAX)) }
    }

    /// Lets another node take `message`.
    ///
    /// A publisher that waits for an acknowledgement tries the other nodes itself. Any other message is published to
    /// the group again with acknowledgement, so it is passed on only once.
    pub(super) fn pass_on(&self, mut message: Message) {
        if message.is_awaited() {
            return message.decline();
        }
        if self.node.members().len() < 2 {
            return;
        }
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            tracing::debug!(topic = %message.topic, "dropped a QoS 0 message that no local member may read");
            return;
        };
        let (routed, _) = Routed::received(&message);
        let mut payload = routed.payload_to_pass_on().header(QOS_HEADER, "0");
        let namespace = Namespace::of(&self.node);
        let Ok(topic) = namespace.export(routed.topic, &mut payload) else { return };
        let publish = Publish::to(topic, payload);
        let operator = self.node.operator();
        let offer = operator.proxy().publish_to_group(
            publish.retained(message.is_last_value()),
            namespace.mesh_group(&self.group),
            OFFER_TIMEOUT,
        );
        tokio::spawn(boxed(async move {
            if let Err(error) = offer.await {
                tracing::debug!(%error, "could not pass on a QoS 0 message that no local member may read");
            }
            drop(slot);
        }));
    }
}
