//! The traffic that a scoped site's readings cause on its uplink, with a history at the server.

use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep};

use super::outages::{MINUTE, SECOND, clean, persistent};
use super::probe::{Probe, block, text};
use super::sites::Fleet;

const TOPICS: u64 = 50;
const READINGS: u64 = 2 * TOPICS;

/// The IP bytes of such a reading on mosquitto's bridge with TLS, by QoS.
const BRIDGE_BYTES: [u64; 2] = [280, 355];

const VAN: [(&str, &str); 3] = [("scope.enabled", "true"), ("scope.name", "van"), ("scope.export", "home/#")];

fn payload(number: u64) -> Vec<u8> {
    let [humidity, link, pressure, celsius] = [37, 11, 53, 71].map(|factor| number * factor % 97);
    let json = format!(
        r#"{{"battery":93,"humidity":45.{humidity},"linkquality":{link},"pressure":1008.{pressure},"temperature":21.{celsius},"voltage":2985}}"#
    );
    json.into_bytes()
}

/// Starts a server with a history and one site, and connects a device there.
async fn start(settings: &'static [(&'static str, &'static str)]) -> (Fleet, Probe) {
    let mut fleet = Fleet::start(0).await;
    fleet.server.node().log("readings").unwrap().capture("sites.#").await.unwrap();
    fleet.settings = settings;
    fleet.add_site().await;
    sleep(MINUTE).await;
    let device = clean("device").to(&fleet.sites[0].gateway).await;
    (fleet, device)
}

async fn send(device: &mut Probe, topic: &str, qos: u8, is_retained: bool, payload: Vec<u8>) {
    let id = if qos == 0 { Vec::new() } else { vec![0, 7] };
    let flags = qos << 1 | u8::from(is_retained);
    device.send(0x30 | flags, &[text(topic), id, block(5, &[]), payload].concat()).await;
}

/// Publishes readings of which every second one is retained, and returns the uplink's bytes for each.
async fn exchange(fleet: &Fleet, device: &mut Probe, mut archive: Option<&mut Probe>, qos: u8) -> u64 {
    let before = fleet.sites[0].network.uplink_bytes();
    for number in 0..READINGS {
        send(device, &format!("home/0/sensor{}", number % TOPICS), qos, number % 2 == 0, payload(number))
            .await;
        if let Some(archive) = &mut archive {
            let packet = archive.next().await;
            let header = packet.strip_suffix(&payload(number)[..]).expect("the next reading");
            if qos > 0 {
                archive.send(0x40, &header[header.len() - 3..][..2]).await;
            }
        }
        if qos > 0 {
            assert_eq!(device.next().await[0], 0x40);
        }
        sleep(SECOND * 2 / 5).await;
    }
    (fleet.sites[0].network.uplink_bytes() - before) / READINGS
}

async fn recorded(fleet: &Fleet) -> u64 {
    fleet.server.node().log("readings").unwrap().capture_info().await.unwrap().unwrap().stored
}

async fn retained_at_server(fleet: &Fleet, topic: &str) -> Vec<u8> {
    let mut dashboard = clean("dashboard").to(&fleet.server).await;
    assert_eq!(dashboard.try_subscribe(&format!("sites/van/{topic}")).await, 1);
    dashboard.next().await.to_vec()
}

#[tokio::test(start_paused = true)]
async fn a_reading_costs_no_more_than_over_a_bridge_with_or_without_a_subscriber() {
    let (fleet, mut device) = start(&VAN).await;
    exchange(&fleet, &mut device, None, 1).await;
    let mut archive = None;
    for has_subscriber in [false, true] {
        if has_subscriber {
            assert_eq!(
                archive
                    .insert(persistent("archive").to(&fleet.server).await)
                    .try_subscribe("sites/+/+/0/+")
                    .await,
                1
            );
            for _ in 0..TOPICS / 2 {
                let packet = archive.as_mut().unwrap().next().await;
                assert_eq!(packet[0] & 1, 1, "a retained value");
            }
            sleep(MINUTE).await;
        }
        for qos in [1, 0] {
            let bytes = exchange(&fleet, &mut device, archive.as_mut(), qos).await;
            let budget = BRIDGE_BYTES[usize::from(qos)] * 6 / 5;
            assert!(bytes <= budget, "{bytes} bytes at QoS {qos}, subscriber: {has_subscriber}");
        }
    }
    assert_eq!(recorded(&fleet).await, 5 * READINGS);
    assert!(retained_at_server(&fleet, "home/0/sensor48").await.ends_with(&payload(READINGS - 2)));
}

#[tokio::test(start_paused = true)]
async fn collected_readings_cost_less_and_leave_with_an_urgent_one() {
    const SETTINGS: &[(&str, &str)] =
        &[VAN[0], VAN[1], VAN[2], ("scope.export_delay", "10s"), ("scope.urgent", "home/alarm")];
    let (fleet, mut device) = start(SETTINGS).await;
    exchange(&fleet, &mut device, None, 0).await;
    for qos in [0, 1] {
        let bytes = exchange(&fleet, &mut device, None, qos).await;
        assert!(bytes <= BRIDGE_BYTES[0] / 2, "{bytes} bytes at QoS {qos}");
    }
    sleep(MINUTE).await;
    assert_eq!(recorded(&fleet).await, 3 * READINGS);

    let mut watcher = clean("watcher").to(&fleet.server).await;
    assert_eq!(watcher.try_subscribe("sites/van/home/+").await, 1);
    sleep(MINUTE).await;
    for (last, waited) in [("home/window", 9), ("home/alarm", 0)] {
        send(&mut device, "home/door", 0, false, b"first".to_vec()).await;
        sleep(SECOND / 2).await;
        let begun = Instant::now();
        send(&mut device, last, 0, false, b"second".to_vec()).await;
        watcher.readable().await;
        assert_eq!(begun.elapsed().as_secs(), waited, "{last}");
        assert!(watcher.next().await.ends_with(b"first"));
        assert!(watcher.next().await.ends_with(b"second"));
    }
}

const SNAPSHOT_BYTES: u64 = 100_000;

/// Publishes `count` retained snapshots at once, ends any outage, and waits until the server has the last one as the topic's
/// value. Returns the traffic as a percentage of their size.
async fn snapshots(fleet: &Fleet, device: &mut Probe, topic: &str, qos: u8, count: u64) -> u64 {
    let site = &fleet.sites[0];
    let recorded_before = recorded(fleet).await;
    let mut random = rand::rngs::StdRng::seed_from_u64(recorded_before);
    let mut snapshot = Vec::new();
    let before = site.network.uplink_bytes();
    for _ in 0..count {
        snapshot = Vec::from_iter((0..SNAPSHOT_BYTES).map(|_| random.random::<u8>()));
        send(device, topic, qos, true, snapshot.clone()).await;
    }
    sleep(SECOND).await;
    site.reconnect();
    sleep(MINUTE).await;
    let after = site.network.uplink_bytes();
    assert!(retained_at_server(fleet, topic).await.ends_with(&snapshot));
    assert!(site.network.uplink_bytes() - after < SNAPSHOT_BYTES / 10, "the server had to fetch {topic}");
    assert_eq!(recorded(fleet).await, recorded_before + count);
    (after - before) * 100 / (count * SNAPSHOT_BYTES)
}

#[tokio::test(start_paused = true)]
async fn a_retained_snapshot_crosses_once_also_as_the_first_or_in_a_burst() {
    let (fleet, mut device) = start(&VAN).await;
    for qos in [1, 0] {
        let topic = format!("home/camera{qos}");
        for count in [1, 1, 1, 8] {
            let percent = snapshots(&fleet, &mut device, &topic, qos, count).await;
            assert!(percent < 100 + 20 / count.min(2), "{percent} % for {count} at QoS {qos}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retained_snapshot_from_an_outage_crosses_once() {
    let (fleet, mut device) = start(&VAN).await;
    for (qos, count) in [(1, 1), (0, 1), (1, 4)] {
        fleet.sites[0].cut_off();
        sleep(2 * MINUTE).await;
        let percent = snapshots(&fleet, &mut device, "home/camera", qos, count).await;
        // The reconnection itself takes about 50 kB.
        assert!(percent < 110 + 55 / count, "{percent} % for {count} at QoS {qos}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_crosses_once_for_the_history_and_the_sessions() {
    let (fleet, mut device) = start(&VAN).await;
    let site = &fleet.sites[0];
    let mut archive = persistent("archive").to(&fleet.server).await;
    assert_eq!(archive.try_subscribe("sites/van/home/+").await, 1);
    sleep(MINUTE).await;
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    // The reconnection after a cut of 20 s or more takes about 50 kB.
    for (cut, count, bytes, percent_max) in [
        (120, 30, 100_000, 110),
        (2, 1, 100_000, 110),
        (8, 2, 100_000, 110),
        (20, 2, 100_000, 135),
        (120, 900, 2_000, 110),
    ] {
        let payloads =
            Vec::from_iter((0..count).map(|_| Vec::from_iter((0..bytes).map(|_| random.random::<u8>()))));
        let recorded_before = recorded(&fleet).await;
        let before = site.network.uplink_bytes();
        site.cut_off();
        sleep(SECOND * cut / 2).await;
        for payload in &payloads {
            send(&mut device, "home/camera", 1, false, payload.clone()).await;
            assert_eq!(device.next().await[0], 0x40);
        }
        sleep(SECOND * cut / 2).await;
        site.reconnect();
        for payload in &payloads {
            archive.readable().await;
            let packet = archive.next().await;
            let header = packet.strip_suffix(&payload[..]).expect("the next message");
            archive.send(0x40, &header[header.len() - 3..][..2]).await;
        }
        sleep(MINUTE).await;
        assert_eq!(recorded(&fleet).await, recorded_before + count);
        let percent = (site.network.uplink_bytes() - before) * 100 / (count * bytes);
        assert!(percent < percent_max, "{percent} % for {count} messages in a cut of {cut} s");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_history_a_first_snapshot_crosses_once_and_does_not_wait_for_a_quiet_uplink() {
    let (fleet, mut device) = start(&VAN).await;
    fleet.server.node().log("readings").unwrap().stop_capture().await.unwrap();
    let mut watcher = clean("watcher").to(&fleet.server).await;
    assert_eq!(watcher.try_subscribe("sites/van/home/watched/+").await, 1);
    sleep(MINUTE).await;
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let mut noise = |bytes| Vec::from_iter((0..bytes).map(|_| random.random::<u8>()));
    let site = &fleet.sites[0];
    for (topic, qos) in [("home/watched/a", 0), ("home/watched/b", 1), ("home/c", 0), ("home/d", 1)] {
        send(&mut device, "home/watched/noise", 0, false, noise(10)).await;
        sleep(SECOND).await;
        let before = site.network.uplink_bytes();
        let snapshot = noise(SNAPSHOT_BYTES);
        send(&mut device, topic, qos, true, snapshot.clone()).await;
        for _ in 0..5 {
            send(&mut device, "home/watched/noise", 0, false, noise(4_000)).await;
            sleep(SECOND).await;
        }
        site.cut_off();
        assert!(retained_at_server(&fleet, topic).await.ends_with(&snapshot), "{topic}");
        site.reconnect();
        sleep(MINUTE).await;
        let bytes = site.network.uplink_bytes() - before;
        assert!(bytes < SNAPSHOT_BYTES * 3 / 2, "{bytes} bytes for {topic}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_collected_snapshot_crosses_once() {
    let (fleet, mut device) = start(&[VAN[0], VAN[1], VAN[2], ("scope.export_delay", "10s")]).await;
    for qos in [1, 1, 0] {
        let percent = snapshots(&fleet, &mut device, "home/camera", qos, 1).await;
        assert!(percent < 120, "{percent} % at QoS {qos}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_retained_values_cause_no_traffic() {
    let (fleet, mut device) = start(&VAN).await;
    for number in 0..TOPICS / 5 {
        send(&mut device, &format!("home/0/sensor{}", number / 2), 0, true, payload(number)).await;
        sleep(SECOND / 10).await;
    }
    let frames = || fleet.sites[0].counters([r#"frames_sent_total{kind="STATE"}"#])[0];
    sleep(3 * MINUTE).await;
    let before = frames();
    sleep(15 * MINUTE).await;
    // The watch is renewed at growing intervals.
    assert!(frames() - before <= 2, "{} frames", frames() - before);
}
