//! A steady stream of MQTT messages to a persistent session, whose client connects only to check them.
//!
//! Each message has its number as its payload and as the last level of its topic, and some are retained.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use macula_testkit::blocking::retry;
use macula_testkit::mqtt::{Client, Options};

/// The user and password of all clients.
pub(super) const LOGIN: (&str, &str) = ("device", "a long password");

const INTERVAL: Duration = Duration::from_millis(40);

/// Time limit for messages to be acknowledged or delivered.
const BOUND: Duration = Duration::from_secs(60);

/// Number of messages that each phase of a test must include.
const PHASE_MESSAGES: usize = 20;

/// The numbers of the acknowledged messages.
type Acknowledged = Mutex<Vec<u64>>;

/// An MQTT listener, with the prefix that the flow's topics have there.
pub(super) struct Endpoint {
    pub(super) gateway: String,
    pub(super) topic: String,
}

/// A flow, whose publisher runs until it is dropped.
pub(super) struct Flow {
    destination: Endpoint,
    acknowledged: Arc<Acknowledged>,
    /// Number of acknowledged messages that have been checked.
    checked: AtomicUsize,
    received: Mutex<BTreeSet<u64>>,
}

impl Flow {
    pub(super) fn start(source: Endpoint, destination: Endpoint) -> Result<Self, String> {
        let subscribe =
            || destination.subscribe("recorder", Options::PERSISTENT).map_err(|error| error.to_string());
        retry(BOUND, subscribe)?;
        let acknowledged = Arc::default();
        let shared = Arc::downgrade(&acknowledged);
        thread::spawn(move || publish(&source, &shared));
        Ok(Self { destination, acknowledged, checked: 0.into(), received: Mutex::default() })
    }

    /// Waits until further messages have been acknowledged.
    pub(super) fn wait_for_traffic(&self) -> Result<(), String> {
        let target = self.acknowledged().len() + PHASE_MESSAGES;
        retry(BOUND, || match self.acknowledged().len() >= target {
            true => Ok(()),
            false => Err(format!("{}: messages are not acknowledged", self.destination.topic)),
        })
    }

    /// Checks that the session has had all acknowledged messages, and returns their number since the last check.
    pub(super) fn check_session(&self) -> Result<usize, String> {
        let expected = self.acknowledged();
        let client = self.destination.connect("recorder", Options::PERSISTENT);
        let mut received = self.received.lock().expect("no holder panics");
        receive_all(client, &expected, &mut received)
            .map_err(|problem| format!("session of {}: {problem}", self.destination.topic))?;
        Ok(expected.len() - self.checked.swap(expected.len(), Ordering::Relaxed))
    }

    /// Checks that a new subscriber gets all acknowledged retained values.
    pub(super) fn check_retained(&self) -> Result<(), String> {
        let mut expected = self.acknowledged();
        expected.retain(|number| is_retained(*number));
        let check = || {
            receive_all(self.destination.subscribe("viewer", Options::CLEAN), &expected, &mut BTreeSet::new())
        };
        retry(BOUND, check)
            .map_err(|problem| format!("retained values of {}: {problem}", self.destination.topic))
    }

    fn acknowledged(&self) -> Vec<u64> {
        self.acknowledged.lock().expect("no holder panics").clone()
    }
}

impl Endpoint {
    fn connect(&self, role: &str, options: Options<'_>) -> io::Result<Client> {
        Client::connect(
            &self.gateway,
            &format!("{role} {}", self.topic),
            Options { login: Some(LOGIN), ..options },
        )
    }

    fn subscribe(&self, role: &str, options: Options<'_>) -> io::Result<Client> {
        let mut client = self.connect(role, options)?;
        client.subscribe(&format!("{}/#", self.topic), 1)?;
        Ok(client)
    }
}

const fn is_retained(number: u64) -> bool {
    number.is_multiple_of(5)
}

fn publish(source: &Endpoint, acknowledged: &Weak<Acknowledged>) {
    let mut connection = None;
    let mut number = 0;
    while let Some(acknowledged) = acknowledged.upgrade() {
        thread::sleep(INTERVAL);
        // This fails while the gateway is being replaced.
        let Ok(mut client) = connection.take().map_or_else(|| source.connect("sensor", Options::CLEAN), Ok)
        else {
            continue;
        };
        number += 1;
        let topic = format!("{}/{number}", source.topic);
        if matches!(client.publish(&topic, number.to_string().as_bytes(), is_retained(number)), Ok(true)) {
            acknowledged.lock().expect("no holder panics").push(number);
            connection = Some(client);
        }
    }
}

/// Adds a client's messages to `received` until that includes all of `expected`.
fn receive_all(
    client: io::Result<Client>,
    expected: &[u64],
    received: &mut BTreeSet<u64>,
) -> Result<(), String> {
    let mut client = client.map_err(|error| error.to_string())?;
    let mut missing: BTreeSet<u64> =
        expected.iter().copied().filter(|number| !received.contains(number)).collect();
    // New messages keep arriving, so the client's own timeout would never expire.
    let started = Instant::now();
    while !missing.is_empty() {
        if started.elapsed() > BOUND / 2 {
            return Err(format!("{missing:?} are missing"));
        }
        let (_, payload) = client.receive().map_err(|error| format!("{missing:?} are missing: {error}"))?;
        let number = payload.parse().map_err(|_| format!("`{payload}` was never published"))?;
        missing.remove(&number);
        received.insert(number);
    }
    Ok(())
}
