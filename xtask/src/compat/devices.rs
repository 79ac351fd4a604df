//! MQTT traffic during an upgrade: every acknowledged reading must reach a persistent session whose client is
//! offline.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use macula_testkit::mqtt::{Client, Options};

/// Topic of the readings, which the links also forward.
const TOPIC: &str = "home/reading";

const SUBSCRIBER: &str = "recorder";

/// Interval between two readings.
const INTERVAL: Duration = Duration::from_millis(50);

/// A sensor that publishes numbers at each gateway in turn, and a subscriber that is offline meanwhile.
pub(super) struct Devices {
    stop: Arc<AtomicBool>,
    /// Returns the numbers that were acknowledged.
    sensor: thread::JoinHandle<BTreeSet<u64>>,
}

impl Devices {
    /// Creates the subscriber's session at the first of these MQTT listeners, and starts the sensor.
    pub(super) fn start(gateways: Vec<String>) -> Result<Self, String> {
        Client::connect(&gateways[0], SUBSCRIBER, Options::PERSISTENT)
            .and_then(|mut subscriber| subscriber.subscribe(TOPIC, 1))
            .map_err(|error| format!("cannot subscribe by MQTT: {error}"))?;
        let stop = Arc::<AtomicBool>::default();
        let stopped = stop.clone();
        let sensor = thread::spawn(move || {
            let mut acknowledged = BTreeSet::new();
            for (number, gateway) in (0..).zip(gateways.iter().cycle()) {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                // This fails while the gateway is being replaced.
                let published = Client::connect(gateway, &format!("sensor-{number}"), Options::CLEAN)
                    .and_then(|mut sensor| sensor.publish(TOPIC, number.to_string().as_bytes(), false));
                if published.is_ok_and(|is_accepted| is_accepted) {
                    acknowledged.insert(number);
                }
                thread::sleep(INTERVAL);
            }
            acknowledged
        });
        Ok(Self { stop, sensor })
    }

    /// Stops the sensor, resumes the subscriber's session at `gateway`, and checks that it has every
    /// acknowledged reading.
    pub(super) fn finish(self, gateway: &str) -> Result<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut missing = self.sensor.join().map_err(|_| "the sensor panicked")?;
        let total = missing.len();
        if total == 0 {
            return Err("no MQTT reading was acknowledged".into());
        }
        let mut subscriber = Client::connect(gateway, SUBSCRIBER, Options::PERSISTENT)
            .map_err(|error| format!("cannot resume the MQTT session: {error}"))?;
        if !subscriber.has_session {
            return Err("the persistent MQTT session was lost".into());
        }
        while !missing.is_empty() {
            let (_, payload) = subscriber.receive().map_err(|error| {
                format!("of {total} acknowledged readings, {missing:?} are missing: {error}")
            })?;
            let number = payload.parse().map_err(|_| format!("`{payload}` was never published"))?;
            missing.remove(&number);
        }
        Ok(format!("{total} MQTT readings acknowledged, all delivered"))
    }
}
