//! Tests of advertised host names, with a scripted resolver on paused time.

use super::*;

/// An advertiser whose resolver gives every name the same answer, and hangs if there is none.
struct Fixture {
    advertiser: Arc<Advertiser>,
    answer: Arc<Mutex<Option<Vec<SocketAddr>>>>,
    applied: Arc<Mutex<Vec<SocketAddr>>>,
    events: Arc<Mutex<Vec<&'static str>>>,
}

impl Fixture {
    fn start(listen: &str, entries: &[&str]) -> Self {
        let applied = Arc::new(Mutex::new(Vec::new()));
        let names = Arc::new(Mutex::new(Vec::new()));
        let events = Events::default();
        let sink = names.clone();
        events.listen(move |event| sink.lock().push(event.name));
        let sink = applied.clone();
        let advertiser = Advertiser::new(listen.parse().unwrap(), events, move |addrs| *sink.lock() = addrs);
        let fixture = Self { advertiser: advertiser.into(), answer: Arc::default(), applied, events: names };
        fixture.set(entries);
        let advertiser = fixture.advertiser.clone();
        let answer = fixture.answer.clone();
        let look_up = move |_host: String| {
            let answer = answer.lock().clone();
            async move {
                match answer {
                    Some(addrs) => Ok(addrs),
                    None => std::future::pending().await,
                }
            }
        };
        tokio::spawn(async move { advertiser.follow(look_up).await });
        fixture
    }

    fn set(&self, entries: &[&str]) {
        self.advertiser.set(entries.iter().map(|entry| entry.parse().unwrap()).collect());
    }

    /// Changes the resolver's answer, and lets several rounds of lookups pass.
    async fn answer(&self, ips: Option<&[&str]>) {
        let addr = |ip: &&str| SocketAddr::new(ip.parse().unwrap(), 0);
        *self.answer.lock() = ips.map(|ips| ips.iter().map(addr).collect());
        sleep(REFRESH_INTERVAL * 3).await;
    }

    fn applied(&self) -> Vec<String> {
        self.applied.lock().iter().map(ToString::to_string).collect()
    }
}

#[test]
fn entries_are_parsed_with_and_without_a_port() {
    for (text, host, port) in [
        ("home.example.org:4100", "home.example.org", Some(4100)),
        ("Home.Example.org.", "home.example.org", None),
        ("gateway", "gateway", None),
        ("192.0.2.1", "192.0.2.1", None),
        ("2001:db8::1", "2001:db8::1", None),
        ("[2001:db8::1]", "2001:db8::1", None),
        ("[2001:db8::1]:1", "2001:db8::1", Some(1)),
    ] {
        assert_eq!(text.parse(), Ok(AdvertisedAddr { host: host.into(), port }), "{text}");
    }
    for text in ["", "4000", "192.0.2.256", "192.0.2.1:0", "home:0", "home:", "https://home.example.org"] {
        assert!(text.parse::<AdvertisedAddr>().is_err(), "{text}");
    }
    let ticket = format!("macula1{}", "qx7hrw3nkd5zmvt2".repeat(3));
    assert_eq!(ticket.parse::<AdvertisedAddr>(), Err(SeedError::Ticket));
}

#[tokio::test(start_paused = true)]
async fn name_follows_dns_and_survives_an_outage() {
    let node = Fixture::start("[::]:4000", &["home.example.org", "192.0.2.1", "home.example.org:9"]);
    assert_eq!(node.applied(), ["192.0.2.1:4000"], "IP addresses do not wait for DNS");
    node.answer(None).await;
    node.answer(Some(&["198.51.100.1"])).await;
    assert_eq!(node.applied(), ["198.51.100.1:4000", "192.0.2.1:4000", "198.51.100.1:9"]);
    node.answer(Some(&["198.51.100.2"])).await;
    node.answer(None).await;
    assert_eq!(node.applied(), ["198.51.100.2:4000", "192.0.2.1:4000", "198.51.100.2:9"]);
    let failed = "advertised_name_failed";
    let resolved = "advertised_name_resolved";
    assert_eq!(*node.events.lock(), [failed, resolved, resolved, failed]);
}

#[tokio::test(start_paused = true)]
async fn changed_entries_take_effect_at_once() {
    let node = Fixture::start("[::]:4000", &[]);
    node.answer(Some(&["198.51.100.1"])).await;
    node.set(&["home.example.org"]);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(node.applied(), ["198.51.100.1:4000"]);
    node.answer(None).await;
    node.set(&["home.example.org:9"]);
    assert_eq!(node.applied(), ["198.51.100.1:9"]);
    node.set(&[]);
    assert!(node.applied().is_empty());
}

#[tokio::test(start_paused = true)]
async fn unreachable_answers_are_not_advertised() {
    let node = Fixture::start("0.0.0.0:4000", &["home.example.org"]);
    node.answer(Some(&["198.51.100.2", "2001:db8::1", "198.51.100.1"])).await;
    node.answer(Some(&["127.0.1.1", "0.0.0.0"])).await;
    assert_eq!(node.applied(), ["198.51.100.1:4000", "198.51.100.2:4000"]);
    assert_eq!(node.events.lock().last(), Some(&"advertised_name_failed"));
}

#[tokio::test(start_paused = true)]
async fn public_entries_without_a_port_use_the_mapped_port() {
    let node = Fixture::start("[::]:4000", &["192.0.2.1", "192.0.2.1:9", "10.0.0.1", "2001:db8::1"]);
    node.advertiser.set_mapped_port(Some(4100));
    assert_eq!(node.applied(), ["192.0.2.1:4100", "192.0.2.1:9", "10.0.0.1:4000", "[2001:db8::1]:4000"]);
    node.advertiser.set_mapped_port(None);
    assert_eq!(node.applied()[0], "192.0.2.1:4000");
}

#[test]
fn host_names_are_published_with_their_ports_without_being_resolved() {
    let advertiser = Advertiser::new("[::]:4000".parse().unwrap(), Events::default(), drop);
    let hosts = || advertiser.watch_hosts().borrow().iter().map(ToString::to_string).collect::<Vec<_>>();
    advertiser
        .set(["192.0.2.1", "A.example.", "b.example:7", "c.example"].map(|it| it.parse().unwrap()).into());
    assert_eq!(hosts(), ["a.example:4000", "b.example:7"]);
    advertiser.set_mapped_port(Some(4100));
    assert_eq!(hosts(), ["a.example:4100", "b.example:7"]);
}
