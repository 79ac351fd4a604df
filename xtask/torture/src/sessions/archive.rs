//! A durable subscription to all numbered messages, whose consumer returns after each restart of its node.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use macula::Node;
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::Delivery;
use tokio::time::sleep;

use super::World;
use super::history::{Event, Presence};
use super::session::{SWITCH_TOPIC, identify};

const NAME: &str = "archive";
pub(super) const GATEWAY: usize = 0;

pub(super) async fn consume(world: Rc<World>) {
    world.recorder.record(NAME, Event::Connected { gateway: GATEWAY, session: Presence::Absent });
    let mut sequences = BTreeSet::new();
    loop {
        if let Some((node, exited)) = world.cluster.node(GATEWAY) {
            tokio::select! {
                biased;
                () = exited.cancelled() => {}
                _ = read(&world, NAME, &node, &mut sequences) => {}
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}

pub(super) fn pattern(world: &World) -> String {
    format!("{}data/#", world.cluster.topic_prefix(GATEWAY)).replace('/', ".")
}

/// Records messages until the subscription fails. `sequences` identify those that are repeated after a restart.
pub(super) async fn read(
    world: &World,
    client: &'static str,
    node: &Node,
    sequences: &mut BTreeSet<u64>,
) -> Option<()> {
    let mut subscription = node
        .subscribe_durable(node.realm(), &pattern(world), SubscribeOptions::default().durable(NAME).ok()?)
        .await
        .ok()?;
    (0..=SWITCH_TOPIC).for_each(|topic| world.recorder.record(client, Event::Subscribed(topic)));
    loop {
        // The checker notices the messages of a gap.
        let Delivery::Message(received) = subscription.recv().await.ok()? else { continue };
        let texts = [&*received.content_type, &*String::from_utf8_lossy(&received.payload)];
        let message = texts.into_iter().find_map(identify).expect("all messages are numbered");
        if sequences.insert(received.sequence) {
            world.recorder.record(client, Event::Delivered { message, qos: 2, packet_id: 0 });
        }
    }
}
