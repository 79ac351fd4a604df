//! Broker memory per idle connection.

use std::io;
use std::time::Duration;

use tokio::time::sleep;

use super::broker::Broker;
use super::client::Client;
use super::table::Figure;

/// Time for the broker to finish deferred work before memory is sampled.
const SETTLING: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) struct Idle {
    pub(super) clients: usize,
}

impl Idle {
    pub(super) fn name(&self) -> String {
        format!("{} idle clients", self.clients)
    }

    /// Samples memory after connecting, after subscribing each client to its own topic, and after
    /// disconnecting.
    pub(super) async fn measure(&self, broker: &Broker) -> io::Result<Vec<Figure>> {
        let before = broker.memory();
        let mut clients = Vec::with_capacity(self.clients);
        for at in 0..self.clients {
            clients.push(Client::connect(broker.publishers_at(), &format!("idle-{at}"), false).await?);
        }
        sleep(SETTLING).await;
        let connected = broker.memory();
        for (at, client) in clients.iter_mut().enumerate() {
            client.subscribe(&format!("devices/{at}/set"), 1).await?;
        }
        sleep(SETTLING).await;
        let subscribed = broker.memory();
        drop(clients);
        sleep(SETTLING).await;
        let after = broker.memory();
        let figure =
            |what, bytes: u64, before: u64| Figure { what, value: bytes.saturating_sub(before) as f64 / 1e6 };
        Ok(vec![
            figure("MB resident before", before.all, 0),
            figure("MB for connections", connected.private, before.private),
            figure("MB with a subscription each", subscribed.private, before.private),
            figure("MB resident with subscriptions", subscribed.all, 0),
            figure("MB retained after all disconnect", after.private, before.private),
        ])
    }
}
