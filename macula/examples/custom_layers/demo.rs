//! A mesh on the in-memory transport, foca and a static directory.

use std::time::Duration;

use macula::layers::{BoxError, MembershipLayer, MemoryDirectoryNetwork, Transport};
use macula::{Call, Decode, Json, Node, NodeBuilder, NodeId};
use macula_proto::Frame;
use macula_transport::memory::{MemoryConfig, MemoryNetwork};
use tokio_util::sync::CancellationToken;

use super::foca_membership::{self, FocaMembership};

const SUSPECT_TIMEOUT: Duration = Duration::from_secs(5);

impl<T: Transport> MembershipLayer for FocaMembership<T> {
    async fn run(&self, stop: CancellationToken) {
        self.run_timers(stop).await;
    }

    fn on_datagram(&self, from: NodeId, frame: Frame) {
        self.receive(from, &frame);
    }
}

/// Returns a builder for a node that uses none of the default layers.
///
/// `records` is a table that all nodes share, in place of the distributed hash table.
pub(crate) fn builder(network: &MemoryNetwork, records: &MemoryDirectoryNetwork) -> NodeBuilder {
    let network = network.clone();
    let records = records.clone();
    Node::builder()
        .on_this_runtime()
        .transport(move |context| {
            let config = MemoryConfig::new(context.identity.secret().clone());
            Ok(network.endpoint(MemoryConfig { book: context.book.clone(), ..config }))
        })
        .membership(|context| {
            let config = foca_membership::config(SUSPECT_TIMEOUT);
            Ok(FocaMembership::new(context.transport, config, context.clock, context.seed))
        })
        .directory(move |context| Ok(records.directory_of(context.transport.local())))
}

/// Runs the demonstration, and returns one line for each step.
pub(crate) async fn run() -> Result<Vec<String>, BoxError> {
    let network = MemoryNetwork::new(1);
    let records = MemoryDirectoryNetwork::default();
    let kitchen = builder(&network, &records).start().await?;
    let seed = kitchen.listen_addrs()[0].to_string();
    let hall = builder(&network, &records).seed(&seed).start().await?;
    let garden = builder(&network, &records).seed(&seed).start().await?;
    for node in [&kitchen, &hall, &garden] {
        let mut events = node.member_events();
        while node.members().len() < 3 {
            events.recv().await?;
        }
    }
    let mut lines = vec![format!("{} members", kitchen.members().len())];

    let mut rooms = hall.subscribe("home.*").await?;
    garden.publish("home.garden", "12.5").await?;
    let message = rooms.recv().await.ok_or("the subscription ended")?;
    lines.push(format!("{} = {}", message.topic, message.text()?));

    let add = |call: Call| async move {
        let Json((a, b)) = call.decode::<Json<(i64, i64)>>()?;
        macula::reply(Json(a + b))
    };
    let _registration = garden.register("math.add", add).await?;
    lines.push(format!("1 + 2 = {}", hall.call("math.add", Json((1, 2))).await?.text()?));

    let guard = hall.lock("oven")?.acquire(Duration::from_secs(10)).await?;
    let is_excluded = garden.lock("oven")?.acquire(Duration::from_millis(200)).await.is_err();
    guard.release().await?;
    garden.lock("oven")?.acquire(Duration::from_secs(10)).await?.release().await?;
    lines.push(format!("the lock was exclusive: {is_excluded}"));

    for node in [garden, hall, kitchen] {
        node.shutdown().await;
    }
    Ok(lines)
}
