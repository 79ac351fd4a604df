//! Bursts of MQTT messages in lockstep, whose work the subcommand `costs` counts.

use std::io;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use macula_testkit::reserve_addr;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use super::client::{Client, Packet, Template, acknowledge};

/// Number of messages per round, which fits in the window of a subscriber.
const BURST: u32 = 20;

const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
pub(crate) struct MqttRound {
    pub(crate) qos: u8,
    pub(crate) subscribers: u32,
    pub(crate) has_new_topics: bool,
}

impl MqttRound {
    pub(crate) const fn deliveries(self) -> u32 {
        BURST * self.subscribers
    }

    /// Starts a gateway with `command`, and passes its process id to `measure` after the last round.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn run(
        self,
        command: &mut Command,
        rounds: u32,
        measure: fn(u32) -> f64,
    ) -> io::Result<f64> {
        let at = reserve_addr();
        let data_dir = tempfile::tempdir()?;
        command.args(["mqtt-node", "--at", &at.to_string(), "--data-dir"]).arg(data_dir.path());
        let mut gateway = command.stdin(Stdio::piped()).spawn()?;
        let outcome = timeout(TIMEOUT, self.repeat(at, rounds)).await;
        let measured = measure(gateway.id());
        // This closes its input, which stops it.
        gateway.wait()?;
        outcome?.map(|()| measured)
    }

    async fn repeat(self, at: SocketAddr, rounds: u32) -> io::Result<()> {
        let mut publisher = loop {
            match Client::connect(at, "publisher", false).await {
                Ok(client) => break client,
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        };
        let mut subscribers = Vec::new();
        for number in 0..self.subscribers {
            let mut subscriber = Client::connect(at, &format!("subscriber{number}"), false).await?;
            subscriber.subscribe("bench/#", self.qos).await?;
            subscribers.push(subscriber);
        }
        for round in 0..rounds {
            let mut packets = Vec::new();
            for number in round * BURST..(round + 1) * BURST {
                let topic = format!("bench/{}", if self.has_new_topics { number } else { 0 });
                Template::new(&topic, self.qos, false, &[7; 64]).put(number.into(), &mut packets);
            }
            publisher.writer.write_all(&packets).await?;
            for client in subscribers.iter_mut().chain((self.qos > 0).then_some(&mut publisher)) {
                receive_burst(client).await?;
            }
        }
        Ok(())
    }
}

/// Reads one round's messages or acknowledgements.
async fn receive_burst(client: &mut Client) -> io::Result<()> {
    let mut received = 0;
    while received < BURST {
        let mut replies = Vec::new();
        let count = |packet: Packet<'_>| {
            received += 1;
            if let Packet::Message(Some(id)) = packet {
                acknowledge(id, &mut replies);
            }
        };
        client.reader.read(count).await?;
        client.writer.write_all(&replies).await?;
    }
    Ok(())
}
