//! Up to forty subscriber processes form a fan-out tree. Each gets every message once and in order, the publisher
//! sends few copies, and delivery continues when some are killed.

use std::collections::BTreeSet;

use macula_testkit::blocking::wait_until;
use macula_testkit::scaled;

use crate::support::{NodeProcess, Stream, User};

const TOPIC: &str = "news.today";

/// A small directory, so that most connections belong to the tree.
const ENV: [(&str, &str); 4] = [
    ("MACULA_PUBSUB_DIRECT_MAX", "10"),
    ("MACULA_ROUTING_K", "8"),
    ("MACULA_ROUTING_REFRESH_INTERVAL", "24h"),
    ("MACULA_QUIC_KEEP_ALIVE", "1s"),
];

struct Subscriber {
    node: NodeProcess,
    stream: Stream,
}

impl Subscriber {
    fn name(&self) -> &str {
        &self.node.name
    }
}

fn launch(user: &User, name: &str, seed: Option<&str>) -> NodeProcess {
    let mut args = vec!["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"];
    args.extend(seed.iter().flat_map(|seed| ["--join", seed]));
    user.launch(name, &args, &ENV)
}

fn publish(user: &User, number: u32) -> serde_json::Value {
    user.json(&["--node", "publisher", "publish", TOPIC, &number.to_string()])
}

#[test]
fn many_processes_form_a_tree_that_survives_three_crashes() {
    let count: usize = scaled(18, 40);
    let killed = scaled([2, 7, 14], [5, 17, 33]);
    let user = User::new();
    let publisher = launch(&user, "publisher", None);
    let seed = publisher.addr();
    let subscriber = |n: usize| {
        let node = launch(&user, &format!("n{n}"), Some(&seed));
        let args = ["--node", &node.name, "subscribe", "news.*", "-o", "ndjson"];
        let stream = user.stream(&args, "subscribed to news.*");
        Subscriber { node, stream }
    };
    let mut subscribers: Vec<Subscriber> = (0..count).map(subscriber).collect();
    user.wait_for_members("publisher", count + 1);

    // The publisher sends directly to subscribers that have not joined the tree yet.
    let mut published = 0;
    let mut most_hops = 0;
    // The first message for which the directory listed all subscribers.
    let mut first = None;
    wait_until("the tree covers all", || {
        let reached = publish(&user, published);
        if first.is_none() && reached["peers"] == count {
            first = Some(published);
        }
        published += 1;
        reached["by_trees"] == count
    });
    let first = first.expect("all subscribers were reached before the tree formed");
    let sent = user.metric("publisher", "macula_pubsub_sent_total", "");
    for _ in 0..20 {
        publish(&user, published);
        published += 1;
    }
    let copies = user.metric("publisher", "macula_pubsub_sent_total", "") - sent;
    assert!(copies <= 20.0 * 3.0, "the publisher sent {copies} copies of 20 messages");

    for n in killed.iter().rev() {
        subscribers.remove(*n).node.kill();
    }
    for _ in 0..20 {
        publish(&user, published);
        published += 1;
    }
    for subscriber in &mut subscribers {
        let mut number = first;
        while number < published {
            let message = subscriber.stream.json();
            if message["payload"].as_u64() >= Some(u64::from(first)) {
                assert_eq!(message["payload"], number, "{}", subscriber.name());
                number += 1;
            }
        }
        let trees = user.json(&["--node", subscriber.name(), "trees"]);
        let tree = &trees[0];
        assert_eq!(tree["pattern"], "news.*");
        let ids = ["eager", "lazy"].map(|kind| tree[kind].as_array().unwrap());
        let neighbours: BTreeSet<_> = ids.into_iter().flatten().filter_map(|id| id.as_str()).collect();
        assert!((1..=8).contains(&neighbours.len()), "{tree}");
        most_hops = most_hops.max(tree["hops"].as_u64().unwrap());
    }
    println!(
        "messages {first} to {published} to {} subscribers; at most {most_hops} hops",
        subscribers.len()
    );
    assert!((1..=12).contains(&most_hops), "{most_hops} hops");
    let shown = user.ctl(&["--node", "n0", "trees"]).stdout();
    assert!(shown.contains("PUSHES TO") && shown.contains("news.*"), "{shown}");
}
