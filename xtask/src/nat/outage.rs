//! Forwarding of durable messages after outages of a slow uplink.

use std::thread;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;
use serde_json::json;

use super::testbed::{Client, TIMEOUT, Testbed};
use crate::figure::Figure;
use crate::internet::{Direction, Kind};

const OUTAGES: usize = 8;
const UPLINK_BITS_PER_S: u32 = 4_000_000;
/// Number of messages that are published during each outage.
const MESSAGES: u64 = 10_000;
/// A multiple of three, so that its base64 form needs no padding.
const PAYLOAD_BYTES: usize = 255;
/// Longest random extension of an outage, which spreads its end over the cycle of redials.
const EXTENSION_MAX: Duration = Duration::from_secs(8);
/// Resolution of the measured times. A transfer takes about six seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

const START_MAX: Duration = Duration::from_secs(2);
const UTILISATION_PERCENT_MIN: u64 = 80;

pub(super) fn run(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    let (_, subscriber) = testbed.start_site("subscriber", Kind::Public)?;
    let (site, publisher) = testbed.start_site("publisher", Kind::Home)?;
    site.limit_uplink(UPLINK_BITS_PER_S)?;
    let definition = json!({"pattern": "meter", "max": 0}).to_string();
    subscriber.admin.request("POST", "/v1/durable/archive/messages", &definition, TIMEOUT)?;
    retry(TIMEOUT, || backlog(&publisher))?;

    let mut slowest_start = Duration::ZERO;
    let mut lowest_utilisation = u64::MAX;
    for _ in 0..OUTAGES {
        testbed.converge()?;
        site.cut(Direction::Both)?;
        retry(TIMEOUT * 3, || (0..2).try_for_each(|at| testbed.mesh.check_members([at])))?;
        (0..MESSAGES).try_for_each(|_| publish_random(&publisher))?;
        thread::sleep(EXTENSION_MAX.mul_f64(fastrand::f64()));

        let before = backlog(&subscriber)?;
        let reconnected = Instant::now();
        site.heal()?;
        let first = wait_for_backlog(&subscriber, before + 1)?;
        slowest_start = slowest_start.max(reconnected.elapsed());
        let started = Instant::now();
        let last = wait_for_backlog(&subscriber, before + MESSAGES)?;
        let bits_per_s = ((last - first) * PAYLOAD_BYTES as u64 * 8) as f64 / started.elapsed().as_secs_f64();
        lowest_utilisation = lowest_utilisation.min(100 * bits_per_s as u64 / u64::from(UPLINK_BITS_PER_S));
    }
    Ok(vec![
        Figure::measured("fault: outages in which each node declared the other dead", OUTAGES),
        Figure::within("longest time until the first message is stored", slowest_start, START_MAX),
        Figure::at_least(
            "lowest payload rate, in % of the uplink",
            lowest_utilisation,
            UTILISATION_PERCENT_MIN,
        ),
        Figure::all("messages stored", backlog(&subscriber)? as usize, OUTAGES * MESSAGES as usize),
    ])
}

/// Publishes random bytes, which cannot be compressed.
fn publish_random(node: &Client) -> Result<(), String> {
    const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digit = |_| char::from(BASE64[fastrand::usize(..BASE64.len())]);
    let payload: String = (0..PAYLOAD_BYTES / 3 * 4).map(digit).collect();
    let body = json!({"topic": "meter", "encoding": "base64", "payload": payload});
    node.admin.request("POST", "/v1/publish", &body.to_string(), TIMEOUT).map(drop)
}

/// Returns the number of messages that `node` holds for the subscription.
fn backlog(node: &Client) -> Result<u64, String> {
    let backlogs = node.admin.get("/v1/durable?all=true")?;
    backlogs[0]["messages"].as_u64().ok_or_else(|| format!("{} does not know the subscription", node.name))
}

/// Waits until `node` holds at least `count` messages, and returns their number.
fn wait_for_backlog(node: &Client, count: u64) -> Result<u64, String> {
    let begun = Instant::now();
    loop {
        match backlog(node)? {
            stored if stored >= count => return Ok(stored),
            _ if begun.elapsed() < TIMEOUT => thread::sleep(POLL_INTERVAL),
            stored => return Err(format!("{} has stored {stored} of {count} messages", node.name)),
        }
    }
}
