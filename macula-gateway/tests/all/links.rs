//! Links between meshes of real nodes.

mod bridges;
mod expiry;

use std::net::SocketAddr;
use std::sync::Arc;

use macula::authorization::Policy;
use macula::diagnostics::NodeEvent;
use macula::gateway::MeshLink;
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::{Delivery, DurableSubscription};
use macula::{Call, Decode as _, HandlerError, Node, Publish, Reply, Subscription, reply};
use macula_gateway::WithGateway as _;
use macula_http::retained::{CLEARED, QUALITY_HEADER};
use macula_testkit::{TIMEOUT, in_time, reserve_addr, wait_until};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::support::{Gateway, OLD_TIME, local_node, old_reading};

impl Gateway {
    /// Starts a single-node mesh that can dial and accept links.
    async fn linkable() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let users = directory.path().join("users");
        std::fs::write(&users, "").unwrap();
        let builder = local_node().set("gateway.http", "0");
        let builder = builder.set("gateway.users_file", users.to_str().unwrap());
        Self::start_in(directory, builder).await
    }

    /// Starts another node in the same mesh.
    async fn neighbour(&self) -> Self {
        let other = Self::linkable().await;
        other.join(self).await;
        other
    }

    /// Dials another mesh. `what` holds additional lines for the link's table.
    async fn dial(&self, other: &Self, what: &str) {
        self.dial_at(other.addr, what).await;
    }

    async fn dial_at(&self, addr: SocketAddr, what: &str) {
        self.write_links(&format!("[other]\nurl = \"http://{addr}\"\n{what}\n")).await;
    }

    async fn write_links(&self, text: &str) {
        let file = self.directory.path().join("links.toml");
        std::fs::write(&file, text).unwrap();
        self.set("gateway.links_file", file.to_str().unwrap()).await;
    }

    /// Sets a policy that gives the node all rights, and `rights` to the user of links.
    fn allow(&self, rights: &str) {
        let all = "publish = ['#']\nsubscribe = ['#']\ncall = ['#']\nregister = ['#']";
        let policy = format!("[node.{}]\n{all}\n[user.anonymous]\n{rights}\n", self.node.node_id());
        self.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    }

    /// Dials another mesh, and waits until the link is up at both ends. Either end can be the last to come up, and until
    /// then its queue in memory reports acknowledged messages as missed.
    async fn link_with(&self, other: &Self, what: &str) {
        self.dial(other, what).await;
        self.nth_event("link_up", 1).await;
        other.nth_event("link_up", 1).await;
    }

    /// Waits until the event `name` has occurred `times` times, and returns the last occurrence.
    async fn nth_event(&self, name: &str, times: usize) -> Arc<NodeEvent> {
        let mut events = self.node.operator().events();
        let nth_event = async {
            let mut left = times;
            loop {
                let event = events.recv().await.unwrap();
                left -= usize::from(event.name == name);
                if left == 0 {
                    return event;
                }
            }
        };
        let links = || format!("no event `{name}`: {:?}", self.node.operator().gateway().unwrap().links());
        timeout(TIMEOUT, nth_event).await.unwrap_or_else(|_| panic!("{}", links()))
    }
}

/// The data directory and HTTP address of a single-node mesh that can be restarted.
struct Site {
    directory: TempDir,
    addr: SocketAddr,
}

impl Site {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), addr: reserve_addr() }
    }

    /// Configures a link to `other`. `what` holds additional lines for the link's table.
    fn dial(&self, other: &Self, what: &str) {
        self.write_links(&format!("[other]\nurl = 'http://{}'\n{what}\n", other.addr));
    }

    fn write_links(&self, text: &str) {
        std::fs::write(self.directory.path().join("links.toml"), text).unwrap();
    }

    async fn start(&self) -> Gateway {
        let addr = self.addr.to_string();
        let builder = local_node().set("gateway.http", addr.as_str());
        Gateway::start(builder.data_dir(self.directory.path())).await
    }
}

impl Gateway {
    fn links(&self) -> Vec<MeshLink> {
        self.node.operator().gateway().unwrap().links()
    }

    /// Returns the number of durable subscriptions that belong to links.
    fn link_queues(&self) -> usize {
        self.node
            .operator()
            .backlogs()
            .iter()
            .filter(|backlog| backlog.name.starts_with("macula-link."))
            .count()
    }

    async fn archive(&self, pattern: &str) -> DurableSubscription {
        let options = SubscribeOptions::default().durable("archive").unwrap();
        self.node.subscribe_durable(self.node.realm(), pattern, options).await.unwrap()
    }

    async fn publish_stored(&self, topic: &str, text: &str) {
        let message = Publish::new(topic, text.to_owned()).unwrap();
        assert!(self.node.publish_acknowledged(message, TIMEOUT).await.unwrap().is_complete());
    }

    /// Sets a retained value, or clears it as the gateway does for an empty retained message.
    async fn change_value(&self, topic: &str, value: Option<&str>) {
        if let Some(value) = value {
            let message = Publish::new(topic, value.to_owned()).unwrap();
            self.node.publish_retained_acknowledged(message, TIMEOUT).await.unwrap();
        } else {
            self.node.clear_retained(self.node.realm(), topic).await.unwrap();
            let message = Publish::new(topic, String::new()).unwrap().header(QUALITY_HEADER, CLEARED);
            assert!(self.node.publish_acknowledged(message, TIMEOUT).await.unwrap().is_complete());
        }
    }

    /// Returns the retained values as `TOPIC PAYLOAD`, sorted by topic.
    async fn values(&self) -> Vec<String> {
        let found = self.node.retained(self.node.realm(), "#").await.unwrap();
        let values = found.values.iter();
        values
            .map(|value| format!("{} {}", value.topic, String::from_utf8_lossy(&value.payload.bytes)))
            .collect()
    }
}

/// Waits until both ends of a link are up and have had all their messages confirmed.
async fn drained(a: &Gateway, b: &Gateway) {
    let is_drained = |gateway: &Gateway| {
        gateway.links().first().is_some_and(|link| link.trouble.is_none() && link.waiting == 0)
    };
    // Confirming a message can queue its echo, so check the first end again.
    wait_until("the link to drain", || is_drained(a) && is_drained(b) && is_drained(a)).await;
}

/// Returns the payload of a durable subscription's next message.
async fn next_stored(subscription: &mut DurableSubscription) -> String {
    match in_time("a stored message", subscription.recv()).await.unwrap() {
        Delivery::Message(message) => String::from_utf8(message.payload.to_vec()).unwrap(),
        Delivery::Gap(gap) => panic!("{gap:?}"),
    }
}

/// Returns the next message as `TOPIC PAYLOAD`.
async fn next(subscription: &mut Subscription) -> String {
    let message = in_time("a message", subscription.recv()).await.unwrap();
    format!("{} {}", message.topic, message.text().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_cross_in_both_directions_without_echo() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    a.link_with(&b, "send = [\"home.#\"]\nreceive = [\"garden.#\"]\nprefix_there = \"house\"").await;
    let mut here = a.node.subscribe("#").await.unwrap();
    let mut there = b.node.subscribe("#").await.unwrap();

    let reading = Publish::new("home.hall", "21.5").unwrap().header("unit", &b"\xff"[..]);
    a.node.publish_with(reading).await.unwrap();
    a.node.publish("cellar.wine", "12").await.unwrap();
    let message = in_time("a message", there.recv()).await.unwrap();
    assert_eq!((message.topic.as_str(), &message.payload[..]), ("house.home.hall", &b"21.5"[..]));
    assert_eq!(
        (&*message.content_type, &message.headers.get("unit").unwrap()[..]),
        ("text/plain", &b"\xff"[..])
    );

    b.node.publish("garden.pump", "on").await.unwrap();
    assert_eq!(next(&mut there).await, "garden.pump on", "`cellar.wine` must not cross the link");
    assert_eq!(next(&mut here).await, "home.hall 21.5");
    assert_eq!(next(&mut here).await, "cellar.wine 12");
    assert_eq!(next(&mut here).await, "garden.pump on", "no message is echoed back");
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_publish_waits_for_remote_subscribers() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    a.link_with(&b, "send = [\"#\"]").await;
    let mut there = b.node.subscribe("home.door").await.unwrap();
    let publishing = a.node.publish_acknowledged(Publish::new("home.door", "open").unwrap(), TIMEOUT);
    let taking = async {
        let message = in_time("a message", there.recv()).await.unwrap();
        assert!(message.is_awaited());
    };
    let (published, ()) = tokio::join!(publishing, taking);
    assert!(published.unwrap().is_complete());
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_message_is_reported_as_missed_and_forwarded_once_the_link_is_up() {
    let garden = Site::new();
    let b = garden.start().await;
    drop(b.archive("home.door").await);
    b.node.shutdown().await;
    let a = Gateway::linkable().await;
    a.dial_at(garden.addr, "send = ['#']").await;
    a.nth_event("link_down", 1).await;
    let published = a.node.publish_acknowledged(Publish::new("home.door", "open").unwrap(), TIMEOUT).await;
    assert!(!published.unwrap().is_complete());

    let b = garden.start().await;
    assert_eq!(next_stored(&mut b.archive("home.door").await).await, "open");
}

#[tokio::test(flavor = "multi_thread")]
async fn awaited_messages_wait_for_a_node_of_the_other_mesh_that_is_4_mib_behind() {
    const COUNT: u8 = 8;
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let c = b.neighbour().await;
    let mut there = c.node.subscribe("camera").await.unwrap();
    a.link_with(&b, "send = [\"#\"]").await;
    for n in 0..COUNT {
        let node = a.node.clone();
        let picture = Publish::new("camera", vec![n; 900_000]).unwrap();
        tokio::spawn(async move { node.publish_acknowledged(picture, TIMEOUT).await });
    }
    // Acknowledge nothing until all messages have crossed the link.
    wait_until("all messages to cross the link", || {
        b.node.operator().gateway().unwrap().links()[0].received >= u64::from(COUNT)
    })
    .await;
    let mut pictures = Vec::new();
    for _ in 0..COUNT {
        pictures.push(in_time("a message", there.recv()).await.unwrap().payload[0]);
    }
    pictures.sort_unstable();
    assert_eq!(pictures, (0..COUNT).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_cross_in_both_directions() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let upper = |call: Call| async move { reply(call.text()?.to_uppercase()) };
    let dry = |_: Call| async { Err::<Reply, _>(HandlerError::new("it is dry").code(7)) };
    let _here = a.node.register("text.upper", upper).await.unwrap();
    let _there = b.node.register("pump.start", dry).await.unwrap();
    a.link_with(&b, "offer = [\"text.upper\"]\ncall = [\"pump.start\"]\nprefix = \"garden\"").await;
    assert_eq!(b.node.call("text.upper", "hello").await.unwrap().text().unwrap(), "HELLO");
    let failed = a.node.call("garden.pump.start", "").await.unwrap_err();
    assert!(failed.to_string().contains("it is dry (code 7)"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cyclic_and_parallel_links_deliver_each_message_once() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let c = Gateway::linkable().await;
    let a2 = a.neighbour().await;
    let all = "send = [\"#\"]\nreceive = [\"#\"]";
    a.dial(&b, all).await;
    a2.dial(&b, all).await;
    b.dial(&c, all).await;
    c.dial(&a, all).await;
    b.nth_event("link_up", 3).await;
    c.nth_event("link_up", 2).await;
    a.nth_event("link_up", 2).await;
    a2.nth_event("link_up", 1).await;
    let mut subscriptions = Vec::new();
    for gateway in [&a, &a2, &b, &c] {
        subscriptions.push(gateway.node.subscribe("count.*").await.unwrap());
    }
    for number in 0..50 {
        a.node.publish("count.up", number.to_string()).await.unwrap();
    }
    b.node.publish("count.end", "").await.unwrap();
    for subscription in &mut subscriptions {
        let mut counted = Vec::new();
        let mut has_ended = false;
        while counted.len() < 50 || !has_ended {
            match next(subscription).await.as_str() {
                "count.end " => assert!(!std::mem::replace(&mut has_ended, true), "the end came twice"),
                number => counted.push(number.strip_prefix("count.up ").unwrap().parse::<u32>().unwrap()),
            }
        }
        assert_eq!(counted, (0..50).collect::<Vec<_>>());
    }
    // Any message that was still looping would arrive before this one.
    a.node.publish("count.last", "").await.unwrap();
    for subscription in &mut subscriptions {
        assert_eq!(next(subscription).await, "count.last ");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_values_are_mirrored_until_cleared() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    a.node.publish_retained(Publish::new("home.light", "on").unwrap()).await.unwrap();
    b.node.publish_retained(Publish::new("home.door", "shut").unwrap()).await.unwrap();
    a.node.publish_retained(Publish::new("home.door", "open").unwrap()).await.unwrap();
    let mut there = b.node.subscribe("home.*").await.unwrap();
    a.dial(&b, "send = [\"home.#\"]").await;
    assert_eq!(next(&mut there).await, "home.light on", "`home.door` keeps the remote mesh's value");
    let value = async |topic: &str| {
        let found = b.node.retained(b.node.realm(), topic).await.unwrap().values.pop();
        found.map(|value| String::from_utf8(value.payload.bytes.to_vec()).unwrap())
    };
    assert_eq!(
        (value("home.light").await, value("home.door").await),
        (Some("on".into()), Some("shut".into()))
    );
    a.node.publish_retained(Publish::new("home.light", "off").unwrap()).await.unwrap();
    assert_eq!(next(&mut there).await, "home.light off");
    assert_eq!(value("home.light").await, Some("off".into()));
    // This is how the gateway handles an empty retained message.
    a.node.clear_retained(a.node.realm(), "home.light").await.unwrap();
    a.node.publish("home.light", "").await.unwrap();
    assert_eq!(next(&mut there).await, "home.light ");
    assert_eq!(value("home.light").await, None);
    let mut late =
        b.node.subscribe_with_retained(b.node.realm(), "home.*", SubscribeOptions::default()).await.unwrap();
    assert_eq!(next(&mut late).await, "home.door shut");
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_queued_during_outage_are_delivered_once() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    a.dial(&b, "send = [\"#\"]\nreceive = [\"#\"]").await;
    let mut here = a.node.subscribe("b.*").await.unwrap();
    let mut there = b.node.subscribe("a.*").await.unwrap();
    for break_number in 1..=3 {
        a.nth_event("link_up", break_number).await;
        b.nth_event("link_up", break_number).await;
        for count in 0..20 {
            if count == 10 {
                assert_eq!(b.node.operator().gateway().unwrap().disconnect("anonymous", None, false), 1);
            }
            a.node.publish("a.count", format!("{break_number}.{count}")).await.unwrap();
            b.node.publish("b.count", format!("{break_number}.{count}")).await.unwrap();
        }
        for count in 0..20 {
            assert_eq!(next(&mut there).await, format!("a.count {break_number}.{count}"));
            assert_eq!(next(&mut here).await, format!("b.count {break_number}.{count}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_link_reports_the_cause() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let policy = "[user.anonymous]\nsubscribe = [\"garden.#\"]\n[everybody]\npublish = [\"#\"]\n";
    b.node.operator().set_policy(Some(Policy::parse("policy.toml", policy).unwrap()));
    let why = async |number| {
        a.nth_event("link_down", number)
            .await
            .fields
            .iter()
            .find(|field| field.0 == "error")
            .unwrap()
            .1
            .clone()
    };
    a.dial(&b, "receive = [\"#\"]").await;
    assert_eq!(why(1).await, "the policy there does not allow the user `anonymous` to subscribe `#`");

    b.node.operator().gateway().unwrap().set_user("house", Some("secret")).unwrap();
    std::fs::write(a.directory.path().join("password"), "wrong\n").unwrap();
    a.dial(&b, "user = \"house\"\npassword_file = \"password\"").await;
    assert_eq!(why(2).await, "refused: the user name or the password is wrong");

    let unreachable = reserve_addr();
    a.dial_at(unreachable, "").await;
    assert!(why(3).await.starts_with(&format!("{unreachable} cannot be reached: ")));
    let links = a.node.operator().gateway().unwrap().links();
    assert!(
        links.len() == 1
            && links[0].trouble.as_ref().is_some_and(|trouble| trouble.contains("cannot be reached"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_stop_as_soon_as_a_right_is_lost() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let rights = "subscribe = ['garden.#']\npublish = ['home.#']";
    b.allow(rights);
    a.link_with(&b, "receive = ['garden.#']\nsend = ['home.#']").await;
    let mut here = a.node.subscribe("garden.#").await.unwrap();

    b.allow("publish = ['home.#']");
    b.node.publish("garden.pump", "forbidden").await.unwrap();
    wait_until("the message to be refused", || b.node.operator().gateway().unwrap().links()[0].refused > 0)
        .await;
    a.nth_event("link_down", 1).await;
    b.allow(rights);
    b.node.publish("garden.pump", "allowed").await.unwrap();
    assert_eq!(next(&mut here).await, "garden.pump allowed", "nothing forbidden was queued for later");

    b.allow("subscribe = ['garden.#']");
    a.node.publish("home.door", "forbidden").await.unwrap();
    let is_refused = || {
        a.node.operator().gateway().unwrap().links()[0]
            .trouble
            .as_ref()
            .is_some_and(|why| why.contains("publish"))
    };
    wait_until("the link to be refused", is_refused).await;
    assert_eq!(b.node.operator().gateway().unwrap().links()[0].received, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_stop_as_soon_as_a_right_is_lost() {
    for (caller_dials, right, key) in [(true, "call", "call"), (false, "register", "offer")] {
        let a = Gateway::linkable().await;
        let b = Gateway::linkable().await;
        let (caller, provider) = if caller_dials { (&a, &b) } else { (&b, &a) };
        let _pump = provider.node.register("pump.start", |_: Call| async { reply("started") }).await.unwrap();
        b.allow(&format!("{right} = ['pump.start']"));
        a.link_with(&b, &format!("{key} = ['pump.start']")).await;
        caller.node.call("pump.start", "").await.unwrap();
        b.allow("publish = ['other']");
        caller.node.call("pump.start", "").await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_of_removed_user_is_discarded() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    let doors = b.node.operator().gateway().unwrap();
    doors.set_user("house", Some("secret")).unwrap();
    std::fs::write(a.directory.path().join("password"), "secret\n").unwrap();
    a.link_with(&b, "user = 'house'\npassword_file = 'password'\nreceive = ['garden.#']").await;
    let mut here = a.node.subscribe("garden.#").await.unwrap();
    doors.set_user("house", None).unwrap();
    b.node.publish("garden.pump", "forbidden").await.unwrap();
    doors.set_user("house", Some("secret")).unwrap();
    let down = a.nth_event("link_down", 1).await;
    assert!(down.fields.iter().any(|(_, value)| value == "the user was removed"), "{down:?}");
    a.nth_event("link_up", 2).await;
    b.node.publish("garden.pump", "allowed").await.unwrap();
    assert_eq!(next(&mut here).await, "garden.pump allowed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_link_accepts_a_renewed_certificate_and_no_other_key() {
    let start = async |data_dir: &TempDir| {
        let builder = local_node().set("gateway.http_tls", "0");
        builder.data_dir(data_dir.path()).gateway().start().await.unwrap()
    };
    let certificate = |data_dir: &TempDir| {
        let both = std::fs::read_to_string(data_dir.path().join("https.pem")).unwrap();
        both.split("-----BEGIN PRIVATE").next().unwrap().to_owned()
    };
    let garden_dir = tempfile::tempdir().unwrap();
    let garden = start(&garden_dir).await;
    let pinned = certificate(&garden_dir);
    garden.operator().set_config("admin.http_names", "garden.example.org").unwrap();
    garden.operator().gateway().unwrap().follow().await.unwrap();
    assert_ne!(certificate(&garden_dir), pinned);

    let house = Gateway::linkable().await;
    let saved_on_windows = format!("\u{feff}{}", pinned.replace('\n', "\r\n"));
    std::fs::write(house.directory.path().join("garden.pem"), saved_on_windows).unwrap();
    let dial = async |node: &Node| {
        let addr = node.operator().gateway().unwrap().open()[0].addr;
        house
            .write_links(&format!("[garden]\nurl = 'https://{addr}'\ncertificate_file = 'garden.pem'\n"))
            .await;
    };
    dial(&garden).await;
    house.nth_event("link_up", 1).await;

    let other_dir = tempfile::tempdir().unwrap();
    let other = start(&other_dir).await;
    dial(&other).await;
    let down = house.nth_event("link_down", 1).await;
    assert!(down.fields.iter().any(|field| field.1.contains("neither a key nor an issuer")), "{down:?}");
    garden.shutdown().await;
    other.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_directions_queue_through_restarts_of_both_sides() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.a', 'home.b']\nreceive = ['garden.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drop(a.archive("garden.#").await);
    drop(b.archive("home.#").await);
    drained(&a, &b).await;

    b.node.shutdown().await;
    for number in 0..20 {
        a.publish_stored(["home.a", "home.b"][number % 2], &number.to_string()).await;
    }
    assert_eq!(a.links()[0].waiting, 20);
    a.node.shutdown().await;
    let b = garden.start().await;
    for number in 0..20 {
        b.publish_stored("garden.pump", &number.to_string()).await;
    }
    let is_listed = |link: &MeshLink| link.trouble.is_some() && link.waiting == 20;
    wait_until("the link to be listed as down", || b.links().first().is_some_and(is_listed)).await;
    b.node.shutdown().await;

    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    a.publish_stored("home.a", "20").await;
    b.publish_stored("garden.pump", "20").await;
    for (gateway, pattern) in [(&a, "garden.#"), (&b, "home.#")] {
        let mut archive = gateway.archive(pattern).await;
        for number in 0..=20 {
            assert_eq!(next_stored(&mut archive).await, number.to_string());
        }
        assert_eq!(gateway.links()[0].dropped, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unconfirmed_message_stays_queued_when_its_sender_stops() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    let mut there = b.node.subscribe("home.#").await.unwrap();
    a.publish_stored("home.door", "open").await;
    let unacknowledged = in_time("a message", there.recv()).await.unwrap();
    a.node.shutdown().await;
    drop((unacknowledged, there));
    b.node.shutdown().await;

    let a = house.start().await;
    wait_until("the message to be queued", || a.links().first().is_some_and(|link| link.waiting == 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_values_converge_after_an_outage() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['#']\nreceive = ['#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    for topic in ["both", "clear-a", "clear-b", "clear-set", "set-a", "set-b", "set-clear"] {
        a.change_value(topic, Some("old")).await;
    }
    drained(&a, &b).await;

    b.node.shutdown().await;
    for topic in ["both", "set-a", "set-clear"] {
        a.change_value(topic, Some("a")).await;
    }
    for topic in ["clear-a", "clear-set"] {
        a.change_value(topic, None).await;
    }
    a.node.shutdown().await;
    let b = garden.start().await;
    for topic in ["both", "set-b", "clear-set"] {
        b.change_value(topic, Some("b")).await;
    }
    for topic in ["clear-b", "set-clear"] {
        b.change_value(topic, None).await;
    }
    let a = house.start().await;
    drained(&a, &b).await;

    let mut values = a.values().await;
    assert_eq!(values, b.values().await);
    // Either change may win against a concurrent deletion.
    values.retain(|value| !["clear-set b", "set-clear a"].contains(&value.as_str()));
    assert_eq!(values, ["both b", "set-a a", "set-b b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_link_deletes_its_queues_on_both_sides() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']\nreceive = ['garden.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    assert_eq!((a.link_queues(), b.link_queues()), (1, 1));
    house.write_links("");
    wait_until("the queues to be deleted", || a.link_queues() + b.link_queues() == 0).await;
    assert!(a.links().is_empty() && b.links().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn link_falls_back_to_memory_without_the_durable_right() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "receive = ['garden.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    assert_eq!(b.link_queues(), 1);
    let mut here = a.node.subscribe("garden.#").await.unwrap();

    b.allow("subscribe = ['garden.#']");
    b.nth_event("link_not_durable", 1).await;
    b.nth_event("link_up", 2).await;
    let parked = Vec::from_iter(b.node.operator().backlogs().iter().map(|backlog| backlog.parked.is_some()));
    assert_eq!(parked, [true], "other nodes may have messages for the queue");
    b.node.publish("garden.pump", "on").await.unwrap();
    assert_eq!(next(&mut here).await, "garden.pump on");
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_is_sent_after_its_user_loses_the_durable_right() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "receive = ['garden.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drop(a.archive("garden.#").await);
    drained(&a, &b).await;
    a.node.shutdown().await;
    b.publish_stored("garden.pump", "on").await;

    let node = format!("[node.{}]\npublish = ['#']\nsubscribe = ['#']\ndurable = ['#']", b.node.node_id());
    let policy = format!("{node}\n[user.anonymous]\nsubscribe = ['garden.#']\n");
    b.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    let a = house.start().await;
    assert_eq!(next_stored(&mut a.archive("garden.#").await).await, "on");
    wait_until("the empty queue to be deleted", || b.link_queues() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_durable_links_deliver_each_message_once() {
    let house = Site::new();
    let garden = Site::new();
    let table =
        |name: &str, send: &str| format!("[{name}]\nurl = 'http://{}'\nsend = ['{send}']\n", garden.addr);
    house.write_links(&[table("all", "#"), table("home", "home.#")].concat());
    let b = garden.start().await;
    let a = house.start().await;
    a.nth_event("link_up", 2).await;
    let mut archive = b.archive("home.#").await;
    // This gives the two queues different sequence numbers.
    a.publish_stored("cellar.wine", "12").await;
    for text in ["on", "on", "off"] {
        a.publish_stored("home.light", text).await;
    }
    wait_until("both links to drain", || a.links().iter().all(|link| link.waiting == 0)).await;
    b.publish_stored("home.light", "last").await;
    for text in ["on", "on", "off", "last"] {
        assert_eq!(next_stored(&mut archive).await, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_messages_stay_out_of_the_links_own_queue() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['#']\nreceive = ['#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    a.publish_stored("home.door", "open").await;
    b.publish_stored("garden.pump", "on").await;
    drained(&a, &b).await;
    for gateway in [&a, &b] {
        let backlogs = gateway.node.operator().backlogs();
        let queue = backlogs.iter().find(|backlog| backlog.name.starts_with("macula-link.")).unwrap();
        assert_eq!((queue.matched, gateway.links()[0].received), (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_wait_while_the_receiving_node_may_not_publish() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']");
    let b = garden.start().await;
    let policy =
        format!("[node.{}]\nsubscribe = ['#']\n[user.anonymous]\npublish = ['#']\n", b.node.node_id());
    b.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    let mut there = b.node.subscribe("home.#").await.unwrap();
    let a = house.start().await;
    let down = a.nth_event("link_down", 1).await;
    assert!(down.fields.iter().any(|(_, value)| value.contains("node to publish")), "{down:?}");
    a.publish_stored("home.door", "open").await;
    b.allow("publish = ['#']");
    assert_eq!(next(&mut there).await, "home.door open");
}

#[tokio::test(flavor = "multi_thread")]
async fn dialler_without_a_link_id_gets_no_durable_queue() {
    let garden = Site::new();
    let b = garden.start().await;
    let a = Gateway::linkable().await;
    a.dial_at(garden.addr, "receive = ['garden.#']").await;
    b.nth_event("link_not_durable", 1).await;
    b.nth_event("link_up", 1).await;
    assert_eq!(b.link_queues(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_values_stay_owed_when_their_sender_restarts() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drained(&a, &b).await;
    b.node.shutdown().await;
    a.nth_event("link_down", 1).await;

    // The change is lost with the queue, which the link creates again while it is down.
    a.change_value("home.light", Some("on")).await;
    a.node.operator().delete_durable(a.node.realm(), "macula-link.to.other").await.unwrap();
    a.nth_event("link_dropped", 1).await;
    assert_eq!(a.link_queues(), 1);
    a.node.shutdown().await;

    let b = garden.start().await;
    let mut there = b.node.subscribe("home.#").await.unwrap();
    let _a = house.start().await;
    assert_eq!(next(&mut there).await, "home.light on");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_backlog_of_retained_values_keeps_each_topics_order() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drop(b.archive("home.light").await);
    drained(&a, &b).await;
    b.node.shutdown().await;

    // These values use up the cooperative budget of the task that receives them in one frame.
    for number in 0..130 {
        a.change_value(&format!("home.room{number}"), Some("on")).await;
    }
    for number in 0..30 {
        a.change_value("home.light", Some(&number.to_string())).await;
    }
    a.node.shutdown().await;

    let b = garden.start().await;
    let _a = house.start().await;
    let mut archive = b.archive("home.light").await;
    for number in 0..30 {
        assert_eq!(next_stored(&mut archive).await, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_keeps_its_order_across_topics_without_waiting_for_acknowledgements() {
    let house = Site::new();
    let garden = Site::new();
    house.dial(&garden, "send = ['home.#']");
    let b = garden.start().await;
    let a = house.start().await;
    drop(b.archive("home.#").await);
    drained(&a, &b).await;
    b.node.shutdown().await;

    // Retained values and deletions take longer to publish than the messages that follow them.
    let mut expected = Vec::new();
    for number in 0..10 {
        let text = number.to_string();
        a.change_value("home.light", Some(&text)).await;
        a.change_value("home.alarm", None).await;
        a.publish_stored("home.door", &format!("door {number}")).await;
        expected.extend([text, String::new(), format!("door {number}")]);
    }
    a.node.shutdown().await;

    let b = garden.start().await;
    let mut there = b.node.subscribe("home.#").await.unwrap();
    let _a = house.start().await;
    let mut unacknowledged = Vec::new();
    for text in &expected {
        let message = in_time("a message", there.recv()).await.unwrap();
        assert_eq!(&message.payload[..], text.as_bytes());
        unacknowledged.push(message);
    }
    drop(unacknowledged);
    let mut archive = b.archive("home.#").await;
    for text in expected {
        assert_eq!(next_stored(&mut archive).await, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_procedures_do_not_cross_a_link() {
    let a = Gateway::linkable().await;
    let b = Gateway::linkable().await;
    a.dial(&b, &format!("call = ['{}']", macula::gateway::SESSIONS_PROCEDURE)).await;
    let is_refused = || a.links()[0].trouble.as_ref().is_some_and(|why| why.contains("is internal"));
    wait_until("the link to be refused", is_refused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_keeps_its_time_across_a_link() {
    let sites = [Site::new(), Site::new()];
    sites[0].dial(&sites[1], "send = ['meter']");
    let there = sites[1].start().await;
    let mut archive = there.archive("meter").await;
    let here = sites[0].start().await;
    here.nth_event("link_up", 1).await;
    here.node.publish_acknowledged(old_reading("meter"), TIMEOUT).await.unwrap();
    let Ok(Delivery::Message(message)) = in_time("a message", archive.recv()).await else {
        panic!("no message")
    };
    assert_eq!(message.time, Some(OLD_TIME));
}
