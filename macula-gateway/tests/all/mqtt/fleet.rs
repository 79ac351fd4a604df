//! The cost of events in a fleet of private sites with devices, which must not grow with the number of sites.
//!
//! The test compares a small fleet with a larger one, whose size `MACULA_FLEET_SITES` sets. The limits are the same for
//! any size.

use std::time::Duration;

use macula_gateway::testing::TestGateway;
use macula_testkit::wait_until;
use tokio::time::sleep;

use super::outages::{MINUTE, SECOND, clean, persistent};
use super::probe::{Connect, Probe, block, text};
use super::sites::{Fleet, Site};

const SMALL: usize = 4;
const LARGE: usize = 24;

const SYNC_OPENING_BYTES: u64 = 2_048;

/// By how much the [`Traffic::content`] of a single site may differ, since it may happen to renew its records or to
/// repeat an announcement.
const SITE_SLACK: u64 = 4_000;

/// The limits for one event, in bytes.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// The uplink of the site at which it occurs.
    own: u64,
    /// The median uplink of the other sites.
    median: u64,
    /// The growth of their median [`Traffic::content`] with the fleet.
    growth: u64,
}

const IDLE: Limits = Limits { own: 2_500, median: 1_200, growth: 200 };
const LOCAL: Limits = Limits { own: 3_000, median: 400, growth: 200 };
const ANNOUNCED: Limits = Limits { own: 3_500, median: 900, growth: 200 };
const SITE_RESTART: Limits = Limits { own: 75_000, median: 3_000, growth: 300 };
const JOIN: Limits = Limits { own: 5_000, median: 3_000, growth: 300 };
const OUTAGE: Limits = Limits { own: 70_000, median: 7_000, growth: 600 };

/// Only the larger fleet compares durable subscriptions by bucket, which takes 512 bytes.
const SLOW_RESTART: Limits = Limits { own: 55_000, median: 45_000, growth: 1_400 };

/// In either fleet, a site that connects before the server knows its members is also sent the server's records.
const QUICK_RESTART: Limits = Limits { growth: 3_000, ..SLOW_RESTART };

#[derive(Clone, Copy, Debug)]
struct Traffic {
    /// IP bytes in both directions.
    uplink: u64,
    /// Bytes of frames in both directions. They vary much less, since they exclude handshakes, acknowledgements and the
    /// fixed-size openings of membership syncs, whose number depends on timing.
    content: u64,
}

/// The cost of one event, including the idle traffic of its period.
#[derive(Debug)]
struct Cost {
    event: &'static str,
    period: Duration,
    /// The first site, at which the event occurs.
    own: Traffic,
    /// The median and the maximum of the other sites.
    median: Traffic,
    busiest: Traffic,
    limits: Limits,
}

/// Attributes all traffic to the latest event.
struct Meter {
    totals: Vec<Traffic>,
    costs: Vec<Cost>,
}

impl Traffic {
    fn of(site: &Site) -> Self {
        let [sent, received, sync_frames_sent, sync_frames_received] = site.counters([
            "sent_bytes_total",
            "received_bytes_total",
            r#"frames_sent_total{kind="SWIM_SYNC"}"#,
            r#"frames_received_total{kind="SWIM_SYNC"}"#,
        ]);
        // Each side of a complete sync sends two frames.
        let syncs = sync_frames_sent - sync_frames_received / 2;
        Self { uplink: site.network.uplink_bytes(), content: sent + received - syncs * SYNC_OPENING_BYTES }
    }

    fn since(self, before: Self) -> Self {
        Self { uplink: self.uplink - before.uplink, content: self.content - before.content }
    }

    /// Returns the values that would be at `index` if each field were sorted.
    fn ranked(all: &[Self], index: usize) -> Self {
        let of =
            |field: fn(&Self) -> u64| *all.iter().map(field).collect::<Vec<_>>().select_nth_unstable(index).1;
        Self { uplink: of(|it| it.uplink), content: of(|it| it.content) }
    }
}

impl Meter {
    /// Lets `period` pass, after which only periodic traffic remains, and records the traffic since the last call.
    async fn record(&mut self, fleet: &Fleet, event: &'static str, period: Duration, limits: Limits) {
        let server = fleet.server.node().node_id();
        for _ in 0..period.as_secs() / 5 {
            sleep(5 * SECOND).await;
            let mut peers = fleet.sites.iter().flat_map(|site| site.gateway.node().operator().peers());
            assert!(peers.all(|peer| peer.id == server), "{event}: two sites are connected");
        }
        let before = std::mem::replace(&mut self.totals, fleet.sites.iter().map(Traffic::of).collect());
        let mut traffic = self.totals.iter().zip(before).map(|(total, before)| total.since(before));
        let own = traffic.next().unwrap();
        let others: Vec<_> = traffic.collect();
        let median = Traffic::ranked(&others, others.len() / 2);
        let busiest = Traffic::ranked(&others, others.len() - 1);
        self.costs.push(Cost { event, period, own, median, busiest, limits });
    }
}

async fn publish(client: &mut Probe, flags: u8, topic: &str) {
    client.send(0x32 | flags, &[text(topic), vec![0, 7], block(5, &[]), b"online".to_vec()].concat()).await;
    assert_eq!(client.next().await[0], 0x40);
}

/// Connects a device that has a persistent session and a will, takes commands and has sent a reading.
async fn device(gateway: &TestGateway) -> Probe {
    let name = gateway.node().name().to_string();
    let status = format!("status/{name}");
    let mut device =
        Connect { will: Some(&status), will_retain: true, ..persistent(&name) }.to(gateway).await;
    assert_eq!(device.try_subscribe(&format!("commands/{name}/#")).await, 1);
    publish(&mut device, 1, &status).await;
    publish(&mut device, 0, &format!("readings/{name}")).await;
    device
}

async fn measure(sites: usize) -> Vec<Cost> {
    let mut fleet = Fleet::start(sites).await;
    let mut database = persistent("database").to(&fleet.server).await;
    assert_eq!(database.try_subscribe("readings/#").await, 1);
    let mut devices = Vec::new();
    for site in &fleet.sites {
        devices.push(device(&site.gateway).await);
    }
    sleep(MINUTE).await;
    assert!(fleet.sites.iter().all(|site| site.connections_opened() == 1));
    let mut meter = Meter { totals: fleet.sites.iter().map(Traffic::of).collect(), costs: Vec::new() };
    let short = 10 * SECOND;

    meter.record(&fleet, "Nothing", MINUTE, IDLE).await;

    let mut script = clean("script").to(&fleet.sites[0].gateway).await;
    meter.record(&fleet, "A clean session starts", short, LOCAL).await;

    let mut lamp = persistent("lamp").to(&fleet.sites[0].gateway).await;
    meter.record(&fleet, "A persistent session starts", short, LOCAL).await;

    publish(&mut script, 1, "status/script").await;
    meter.record(&fleet, "A retained status", short, LOCAL).await;

    assert_eq!(script.try_subscribe("commands/script/#").await, 1);
    meter.record(&fleet, "A clean session subscribes", short, LOCAL).await;

    assert_eq!(lamp.try_subscribe("commands/lamp/#").await, 1);
    meter.record(&fleet, "A persistent session subscribes", short, ANNOUNCED).await;

    fleet.restart_site(0).await;
    meter.totals[0].content = 0;
    devices[0] = device(&fleet.sites[0].gateway).await;
    meter.record(&fleet, "The site restarts", 75 * SECOND, SITE_RESTART).await;

    fleet.add_site().await;
    meter.record(&fleet, "Another site joins", MINUTE, JOIN).await;

    // The site is away for long enough to give up on the others, and misses a subscription.
    fleet.sites[0].cut_off();
    sleep(2 * MINUTE).await;
    assert_eq!(persistent("pager").to(&fleet.server).await.try_subscribe("alarms/#").await, 1);
    fleet.sites[0].reconnect();
    meter.record(&fleet, "The uplink fails for 2 min", 75 * SECOND, OUTAGE).await;

    fleet = fleet.restart_server(5 * SECOND).await;
    // The server looks up a topic for each site while its directory is still being refilled.
    wait_until("the sites to return", || fleet.server.node().operator().peers().len() >= sites).await;
    for site in &fleet.sites {
        let topic = format!("unheard.{}", site.gateway.node().name());
        let node = fleet.server.node().clone();
        tokio::spawn(async move { node.publish(topic.as_str(), "").await });
    }
    meter.record(&fleet, "The server restarts in 5 s", 75 * SECOND, QUICK_RESTART).await;

    fleet = fleet.restart_server(MINUTE).await;
    meter.record(&fleet, "The server restarts in 1 min", 75 * SECOND, SLOW_RESTART).await;
    meter.costs
}

/// Prints the IP bytes, with the content in parentheses.
fn print_table(sites: usize, costs: &[Cost]) {
    println!(
        "\n| Event among {sites} sites | Then idle for | That site | Median of the others | Busiest other |"
    );
    println!("|---|---|---|---|---|");
    for Cost { event, period, own, median, busiest, .. } in costs {
        let [own, median, busiest] =
            [own, median, busiest].map(|it| format!("{:.1} kB ({} B)", it.uplink as f64 / 1e3, it.content));
        println!("| {event} | {period:?} | {own} | {median} | {busiest} |");
    }
}

#[tokio::test(start_paused = true)]
async fn no_cost_of_a_site_grows_with_the_fleet() {
    let sites = std::env::var("MACULA_FLEET_SITES").map_or(LARGE, |sites| sites.parse().unwrap());
    let small = measure(SMALL).await;
    print_table(SMALL, &small);
    let large = measure(sites).await;
    print_table(sites, &large);
    for (small, large) in small.iter().zip(&large) {
        assert!(
            large.own.uplink <= large.limits.own && large.median.uplink <= large.limits.median,
            "{large:?}"
        );
        assert!(large.busiest.uplink <= large.limits.median * 5 / 4 + 2_000, "{large:?}");
        let has_grown = large.median.content > small.median.content + large.limits.growth
            || large.busiest.content > small.busiest.content + SITE_SLACK
            || large.own.content > small.own.content + SITE_SLACK;
        assert!(!has_grown, "{small:?} has grown to {large:?}");
    }
}
