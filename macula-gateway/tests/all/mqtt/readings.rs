//! The traffic that a scoped site's readings cause on its uplink.

use tokio::time::sleep;

use super::outages::{MINUTE, SECOND, clean, persistent};
use super::probe::{Probe, block, text};
use super::sites::Fleet;

const TOPICS: u64 = 150;
const READINGS: u64 = 4 * TOPICS;

/// Each QoS with twice the IP bytes per reading of mosquitto's bridge with TLS.
const BUDGETS: [(u8, u64); 2] = [(0, 524), (1, 680)];

fn payload(number: u64) -> Vec<u8> {
    format!("{number:0100}").into_bytes()
}

/// Publishes readings of which every second one is retained, and acknowledges them at the server.
async fn exchange(device: &mut Probe, archive: &mut Probe, qos: u8, count: u64) {
    for number in 0..count {
        let id = if qos == 0 { Vec::new() } else { vec![0, 7] };
        let topic = text(&format!("home/0/sensor{}", number % TOPICS));
        let flags = qos << 1 | u8::from(number % 2 == 0);
        device.send(0x30 | flags, &[topic, id, block(5, &[]), payload(number)].concat()).await;
        let packet = archive.next().await;
        let header = packet.strip_suffix(&payload(number)[..]).expect("the next reading");
        if qos > 0 {
            archive.send(0x40, &header[header.len() - 3..][..2]).await;
            assert_eq!(device.next().await[0], 0x40);
        }
        sleep(SECOND * 2 / 5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reading_crosses_the_uplink_in_one_frame() {
    let mut fleet = Fleet::start(0).await;
    fleet.settings = &[("scope.enabled", "true"), ("scope.name", "van"), ("scope.export", "home/#")];
    fleet.add_site().await;
    let site = &fleet.sites[0];
    let mut archive = persistent("archive").to(&fleet.server).await;
    assert_eq!(archive.try_subscribe("sites/#").await, 1);
    sleep(MINUTE).await;
    let mut device = clean("device").to(&site.gateway).await;
    // The frames of durable streams count as `other`, along with a few that are not caused by readings.
    let frames = [r#"frames_sent_total{kind="other"}"#, r#"frames_received_total{kind="PUBLISHED"}"#];
    exchange(&mut device, &mut archive, 1, READINGS).await;
    for (qos, budget) in BUDGETS {
        exchange(&mut device, &mut archive, qos, 2).await;
        let [batches, acknowledgements] = site.counters(frames);
        let before = site.network.uplink_bytes();
        exchange(&mut device, &mut archive, qos, READINGS).await;
        let bytes = (site.network.uplink_bytes() - before) / READINGS;
        assert!(bytes <= budget, "{bytes} bytes at QoS {qos}");
        let [sent, received] = site.counters(frames);
        let extra = sent - batches + (received - acknowledgements - u64::from(qos) * READINGS);
        assert!(extra <= READINGS / 100, "{extra} further frames at QoS {qos}");

        let mut dashboard = clean("dashboard").to(&fleet.server).await;
        assert_eq!(dashboard.try_subscribe("sites/van/home/0/sensor148").await, 1);
        assert!(dashboard.next().await.ends_with(&payload(READINGS - 2)));
    }
}
