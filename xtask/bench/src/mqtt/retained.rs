//! Time to publish retained messages at QoS 1.

use std::io;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::broker::Broker;
use super::client::{Client, Packet, Template};
use super::table::Figure;

/// Number of messages in flight, matching the default of most clients.
const WINDOW: usize = 20;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) struct Retained {
    pub(super) topics: usize,
}

impl Retained {
    pub(super) fn name(&self) -> String {
        format!("{} retained messages, QoS 1", self.topics)
    }

    pub(super) async fn measure(&self, broker: &Broker) -> io::Result<Vec<Figure>> {
        let run = rand::random::<u32>();
        let mut client = Client::connect(broker.publishers_at(), &format!("retain-{run}"), false).await?;
        let started = Instant::now();
        let publish = async {
            let mut sent = 0;
            let mut confirmed = 0;
            while confirmed < self.topics {
                let mut packets = Vec::new();
                while sent < self.topics.min(confirmed + WINDOW) {
                    Template::new(&format!("kept/{run}/{sent}"), 1, true, b"21.5")
                        .put(sent as u64, &mut packets);
                    sent += 1;
                }
                client.writer.write_all(&packets).await?;
                client.reader.read(|packet| confirmed += usize::from(packet == Packet::Puback)).await?;
            }
            Ok::<_, io::Error>(())
        };
        timeout(TIMEOUT, publish).await.map_err(io::Error::other)??;
        Ok(vec![Figure {
            what: "ms until all are acknowledged",
            value: started.elapsed().as_secs_f64() * 1e3,
        }])
    }
}
