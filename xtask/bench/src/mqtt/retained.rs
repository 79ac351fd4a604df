//! Time to publish retained messages at QoS 1, and to receive them with a new subscription.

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

/// Publishes one retained message on each of `topics` new topics.
#[derive(Clone, Copy)]
pub(super) struct Retained {
    pub(super) topics: usize,
}

/// Subscribes to `#`. The broker must have no other retained messages.
#[derive(Clone, Copy)]
pub(super) struct Replay {
    pub(super) topics: usize,
}

impl Retained {
    pub(super) fn name(&self) -> String {
        format!("{} retained messages, QoS 1", self.topics)
    }

    pub(super) async fn measure(&self, broker: &Broker) -> io::Result<Vec<Figure>> {
        let prefix = format!("retained/{}", rand::random::<u32>());
        let took = publish(broker, &prefix, self.topics).await?;
        Ok(vec![Figure { what: "ms until all are acknowledged", value: took.as_secs_f64() * 1e3 }])
    }
}

impl Replay {
    pub(super) fn name(&self) -> String {
        format!("subscribing to {} topics", self.topics)
    }

    pub(super) async fn measure(&self, broker: &Broker) -> io::Result<Vec<Figure>> {
        publish(broker, "home/sensors", self.topics).await?;
        let mut client = Client::connect(broker.subscribers_at(), "replay", false).await?;
        let started = Instant::now();
        client.send_subscribe("#", 0).await?;
        let receive = async {
            let mut received = 0;
            while received < self.topics {
                client
                    .reader
                    .read(|packet| received += usize::from(matches!(packet, Packet::Message(_))))
                    .await?;
            }
            Ok::<_, io::Error>(())
        };
        timeout(TIMEOUT, receive).await.map_err(io::Error::other)??;
        Ok(vec![Figure {
            what: "ms until all values are received",
            value: started.elapsed().as_secs_f64() * 1e3,
        }])
    }
}

/// Publishes on `topics` topics below `prefix`, and returns the time until the last acknowledgement.
async fn publish(broker: &Broker, prefix: &str, topics: usize) -> io::Result<Duration> {
    let mut client = Client::connect(broker.publishers_at(), "retain", false).await?;
    let started = Instant::now();
    let publish = async {
        let mut sent = 0;
        let mut confirmed = 0;
        while confirmed < topics {
            let mut packets = Vec::new();
            while sent < topics.min(confirmed + WINDOW) {
                Template::new(&format!("{prefix}/{sent}"), 1, true, b"21.5").put(sent as u64, &mut packets);
                sent += 1;
            }
            client.writer.write_all(&packets).await?;
            client.reader.read(|packet| confirmed += usize::from(packet == Packet::Puback)).await?;
        }
        Ok::<_, io::Error>(())
    };
    timeout(TIMEOUT, publish).await.map_err(io::Error::other)??;
    Ok(started.elapsed())
}
