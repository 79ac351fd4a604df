//! Filters, queue groups, acknowledgements and retained values between real processes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::support;
use crate::support::{NodeProcess, User};
use macula_testkit::TIMEOUT;
use macula_testkit::blocking::{retry, wait_until};
use serde_json::{Value, json};

/// Starts a mesh of nodes with these names.
fn mesh(user: &User, names: &[&str]) -> Vec<NodeProcess> {
    let first = user.start(names[0], &[]);
    let join = first.addr();
    let mut nodes = vec![first];
    nodes.extend(names[1..].iter().map(|name| user.start(name, &["--join", &join])));
    names.iter().for_each(|name| user.wait_for_members(name, names.len()));
    nodes
}

#[test]
fn a_retained_subtree_is_cleared_after_confirmation() {
    let user = User::new();
    let _node = user.start("node", &[]);
    for topic in ["home.hall", "home.hall.light", "home.hall.fan", "home.hallway"] {
        assert_eq!(user.ctl(&["publish", topic, "on", "--retain"]).code(), 0);
    }
    let left = || user.json(&["retained", "#"])["values"].as_array().unwrap().len();
    let clear = ["retained", "home/hall/#", "--clear"];
    let declined = user.ctl_with(&clear, b"no\n");
    assert!(declined.stderr().contains("3 retained values"), "{}", declined.stderr());
    assert_eq!((declined.code(), left()), (2, 4));
    assert_eq!((user.ctl_with(&clear, b"yes\n").code(), left()), (0, 1));
    assert_eq!(user.json(&["retained", "#", "--clear", "--yes"])["cleared"], 1);
    assert_eq!(left(), 0);
}

#[test]
fn clearing_one_topic_notifies_its_subscribers() {
    let user = User::new();
    let _node = user.start("node", &[]);
    assert_eq!(user.ctl(&["publish", "home/Tür", "on", "--retain"]).code(), 0);
    let mut subscriber = user.stream(&["subscribe", "home/#", "-o", "ndjson"], "subscribed");
    for had_value in [true, false] {
        assert_eq!(user.json(&["retained", "home/Tür", "--clear"])["cleared"], had_value);
        let message = subscriber.json();
        assert_eq!((&message["topic"], &message["payload"]), (&json!("home.Tür"), &json!("")));
        assert_eq!(message["headers"]["mqtt-qos"], "cleared");
    }
}

#[test]
fn large_retained_values_are_all_listed() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let large = "x".repeat(1_000_000);
    for number in 0..7 {
        let topic = format!("door.{number}");
        let published = user.ctl_with(&["publish", &topic, "-", "--retain"], large.as_bytes());
        assert_eq!(published.code(), 0, "{}", published.stderr());
    }
    let found = user.json(&["retained", "#"]);
    let values = found["values"].as_array().unwrap();
    assert_eq!((values.len(), &found["failed"]), (7, &json!(0)));
    assert!(values.iter().all(|value| value["payload"] == large.as_str()));
}

#[test]
fn filters_are_applied_at_the_publisher() {
    let user = User::new();
    let _nodes = mesh(&user, &["a", "b"]);
    let filter = r#"header.kind == "order" && json.amount > 10"#;
    let mut large = user.stream(
        &["--node", "b", "subscribe", "shop.*", "--filter", filter, "-o", "ndjson"],
        "subscribed to shop.*",
    );
    let mut shown = user.stream(&["--node", "b", "subscribe", "shop.till"], "subscribed to shop.till");
    let publish = |topic: &str, amount: u32| -> Value {
        let order = json!({ "amount": amount }).to_string();
        user.json(&["--node", "a", "publish", topic, &order, "--header", "kind=order"])
    };
    assert_eq!(publish("shop.web", 3)["peers"], 0, "no filter matches");
    assert_eq!(publish("shop.web", 30)["peers"], 1);
    assert_eq!(publish("shop.till", 4)["peers"], 1, "an unfiltered subscription matches");
    assert_eq!(publish("shop.till", 40)["peers"], 1);
    for (topic, amount) in [("shop.web", 30), ("shop.till", 40)] {
        let message = large.json();
        assert_eq!((&message["topic"], &message["payload"]["amount"]), (&json!(topic), &json!(amount)));
        assert_eq!(message["headers"], json!({ "kind": "order" }));
    }
    assert_eq!(shown.line(), r#"shop.till  [kind=order]  {"amount":4}"#);
    assert_eq!(user.json(&["--node", "b", "subscriptions"])[0]["filter"], filter);
    assert_eq!(user.metric("a", "macula_pubsub_filtered_total", "Publisher"), 1.0);
    assert_eq!(user.metric("b", "macula_pubsub_filtered_total", "Subscriber"), 1.0);

    let wrong = user.ctl(&["--node", "b", "subscribe", "shop.*", "--filter", "header.kind = 3"]);
    assert_eq!(wrong.code(), 2);
    assert!(wrong.stderr().contains("character 13: `=` is not a comparison"), "{}", wrong.stderr());
}

#[test]
fn topics_are_accepted_in_every_spelling_and_shown_as_written() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let mut readable = user.stream(&["subscribe", "/Küche/+"], "subscribed to /Küche/+");
    let mut escaped = user.stream(&["subscribe", "-_.K-_c3-_bcche.*"], "subscribed");
    assert_eq!(user.json(&["subscriptions"])[0]["pattern"], "/Küche/+");
    for topic in ["/Küche/Licht 1", "-_.K-_c3-_bcche.Licht-_201"] {
        assert_eq!(user.ctl(&["publish", topic, "on", "--retain"]).code(), 0);
        assert_eq!(readable.line(), "/Küche/Licht 1  on");
        assert_eq!(escaped.line(), "-_.K-_c3-_bcche.Licht-_201  on");
    }
    assert_eq!(user.json(&["retained", "/Küche/#"])["values"][0]["topic"], "/Küche/Licht 1");
    assert_eq!(user.json(&["retained", "/Küche/Licht 1", "--clear"])["cleared"], true);

    let wrong = user.ctl(&["publish", "Küche..Licht", "on"]);
    assert_eq!(wrong.code(), 2);
    assert!(wrong.stderr().contains("`Küche..Licht` has an empty segment"), "{}", wrong.stderr());
    let long = user.ctl(&["publish", &"ü".repeat(700), "on"]);
    assert!(long.stderr().contains("counts four times"), "{}", long.stderr());
}

#[test]
fn setting_makes_every_command_show_escaped_topics() {
    const TOPIC: &str = "home.K-_c3-_bcche.light";
    const PATTERN: &str = "home.K-_c3-_bcche.*";
    let user = User::new();
    let _node = user.start("node", &[]);
    user.json(&["config", "set", "pubsub.topic_spelling", "escaped"]);
    let mut live =
        ["#", "home/Küche/+"].map(|pattern| user.stream(&["subscribe", pattern, "-o", "json"], "subscribed"));
    let mut durable =
        user.stream(&["subscribe", "--durable", "d", "home/Küche/+", "-o", "json"], "subscribed");
    user.json(&["log", "capture", "archive", "home/Küche/+"]);
    user.json(&["publish", "home/Küche/light", "on", "--retain"]);
    for subscriber in live.iter_mut().chain([&mut durable]) {
        assert_eq!(subscriber.json()["topic"], TOPIC);
    }
    user.wait_for(&["log", "read", "archive"], "the message", |entries| entries[0].is_object());
    for (command, expected) in [
        ("retained #", TOPIC),
        ("retained home/Küche/+", TOPIC),
        ("log read archive", TOPIC),
        ("log captures", PATTERN),
        ("subscriptions", PATTERN),
        ("durable list", PATTERN),
        ("survey", PATTERN),
        ("events", PATTERN),
        ("trace publish home/Küche/light on", PATTERN),
        ("retained home.# --clear --yes", TOPIC),
    ] {
        let outcome = user.ctl(&command.split(' ').chain(["-o", "json"]).collect::<Vec<_>>());
        let printed = outcome.stdout();
        assert!(printed.contains(expected) && !printed.contains("Küche"), "{command}: {outcome:?}");
    }
}

#[test]
fn queue_group_shares_messages_and_survives_a_crash() {
    let user = User::new();
    let mut nodes = mesh(&user, &["a", "b", "c"]);
    let member = |node: &str| {
        user.stream(
            &["--node", node, "subscribe", "jobs.*", "--group", "workers", "-o", "ndjson"],
            "subscribed to jobs.*",
        )
    };
    let mut first = member("b");
    let mut second = member("c");
    let mut observer = user.stream(&["--node", "b", "subscribe", "jobs.#", "-o", "ndjson"], "subscribed");
    let publish = |n: usize| user.json(&["--node", "a", "publish", "jobs.new", &n.to_string()]);
    for n in 0..10 {
        let published = publish(n);
        assert_eq!((&published["groups"], &published["unserved"]), (&json!(1), &json!(0)), "{published}");
    }
    let take = |stream: &mut support::Stream, count: usize| -> Vec<u64> {
        (0..count).map(|_| stream.json()["payload"].as_u64().unwrap()).collect()
    };
    assert_eq!(take(&mut observer, 10), (0..10).collect::<Vec<u64>>());
    let mut served = [take(&mut first, 5), take(&mut second, 5)].concat();
    served.sort_unstable();
    assert_eq!(served, (0..10).collect::<Vec<u64>>(), "each message once, in equal shares");
    assert_eq!(user.json(&["--node", "c", "subscriptions"])[0]["group"], "workers");

    nodes.remove(2).kill();
    user.wait_for_members("a", 2);
    for n in 10..20 {
        assert_eq!(publish(n)["groups"], 1);
    }
    assert_eq!(take(&mut first, 10), (10..20).collect::<Vec<u64>>(), "the survivor gets all, in order");

    let wrong = user.ctl(&["--node", "b", "subscribe", "jobs.*", "--group", "two words"]);
    assert_eq!(wrong.code(), 2);
    assert!(wrong.stderr().contains("the name of a group is made of"), "{}", wrong.stderr());
}

#[cfg(unix)]
#[test]
fn acknowledged_publish_lists_its_recipients() {
    let user = User::new();
    let nodes = mesh(&user, &["a", "b", "c"]);
    let mut first = user.stream(&["--node", "b", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let _second = user.stream(&["--node", "c", "subscribe", "#", "-o", "ndjson"], "subscribed to #");
    let acknowledged = user.json(&["--node", "a", "publish", "t", "1", "--ack"]);
    assert_eq!(acknowledged["complete"], true, "{acknowledged}");
    assert_eq!(acknowledged["taken"].as_array().unwrap().len(), 2);
    assert_eq!(first.json()["payload"], 1);

    nodes[2].signal("STOP");
    let silent = user.ctl(&["--node", "a", "publish", "t", "2", "--ack", "--timeout", "1s"]);
    let publish = ["--node", "a", "publish", "t", "3"];
    user.wait_for(&publish, "the silent subscriber", |sent| sent["silent"][0]["node"] == nodes[2].id());
    let printed = user.ctl(&publish);
    nodes[2].signal("CONT");
    assert!(printed.stderr().contains("sent to 2 remote nodes"), "{}", printed.stderr());
    let may_miss = printed
        .stderr()
        .lines()
        .any(|line| line.starts_with("may miss it") && line.contains("1 remote node"));
    assert!(may_miss, "{}", printed.stderr());
    assert_eq!(silent.code(), 10, "{}", silent.stderr());
    assert!(
        silent.stderr().contains(&format!("node {} (c): no answer", &nodes[2].id()[..10])),
        "{}",
        silent.stderr()
    );
    assert_eq!(first.json()["payload"], 2);
    assert!(user.metric("a", "macula_pubsub_acknowledgements_total", "Taken") >= 3.0);
}

#[test]
fn republished_message_is_delivered_once() {
    let user = User::new();
    let mut nodes = mesh(&user, &["a", "b", "c"]);
    let mut subscriber = user.stream(&["--node", "b", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    let publish = |node: &str, text: &str, id: &str| {
        let acknowledged = user.json(&["--node", node, "publish", "t", text, "--id", id, "--ack"]);
        assert_eq!(acknowledged["taken"].as_array().unwrap().len(), 1, "{acknowledged}");
    };
    publish("a", "1", "first");
    nodes.remove(0).kill();
    user.wait_for_members("c", 2);
    publish("c", "1", "first");
    publish("c", "2", "second");
    assert_eq!([1, 2].map(|_| subscriber.json()["payload"].as_u64()), [Some(1), Some(2)]);
    assert!(user.metric("b", "macula_pubsub_duplicates_total", "") >= 1.0);

    let empty = user.ctl(&["--node", "b", "publish", "t", "3", "--id", ""]);
    assert_eq!(empty.code(), 2, "{}", empty.stderr());
}

#[cfg(unix)]
#[test]
fn acknowledged_publish_waits_for_the_join() {
    let user = User::new();
    let a = user.start("a", &[]);
    let mut subscription = user.stream(&["--node", "a", "subscribe", "t", "-o", "ndjson"], "subscribed to t");
    a.signal("STOP");
    let _b = user.start("b", &["--join", &a.addr()]);
    let publish = |payload: &str, timeout: &str| {
        user.command(&["--node", "b", "publish", "t", payload, "--ack", "--timeout", timeout])
    };
    let early = publish("1", "300ms").output().unwrap();
    let printed = String::from_utf8_lossy(&early.stderr);
    assert_eq!(early.status.code(), Some(10), "{printed}");
    assert!(printed.contains("this node has not joined a mesh within 300ms"), "{printed}");
    let waiting = publish("2", "50s").spawn().unwrap();
    a.signal("CONT");
    let taken = waiting.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&taken.stderr);
    assert!(taken.status.success() && printed.contains("taken by 1 node and 0 queue groups"), "{printed}");
    assert_eq!(subscription.json()["payload"], 2, "the failed message was not sent");

    let unheard = user.ctl(&["--node", "b", "publish", "unheard", "3", "--ack"]);
    assert_eq!(unheard.code(), 0, "{}", unheard.stderr());
    assert!(unheard.stderr().contains("the topic has no subscribers"), "{}", unheard.stderr());
}

/// Publishes increasing numbers with `--ack` until `stop`. Returns the next number and the acknowledged ones.
fn publish_until(
    user: &User,
    node: &str,
    from: u64,
    count: &AtomicUsize,
    stop: &AtomicBool,
) -> (u64, Vec<u64>) {
    let mut next = from;
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let args =
            ["--node", node, "publish", "t", &next.to_string(), "--ack", "--timeout", "2s", "-o", "json"];
        let outcome = user.ctl(&args);
        let report: Option<Value> = serde_json::from_str(&outcome.stdout()).ok();
        if report.is_some_and(|report| report["complete"] == true && report["taken"] != json!([])) {
            acknowledged.push(next);
            count.fetch_add(1, Ordering::Relaxed);
        }
        next += 1;
    }
    (next, acknowledged)
}

fn payloads(text: &str) -> Vec<u64> {
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter_map(|message| message["payload"].as_u64()).collect()
}

#[cfg(unix)]
#[test]
fn acknowledged_messages_are_delivered_despite_crashes() {
    let user = User::new();
    let seed = user.start("seed", &[]);
    let join = seed.addr();
    let mut numbers = 0;
    for (round, (after, kills)) in [(5, "b"), (25, "b"), (15, "a"), (40, "a")].into_iter().enumerate() {
        let a = user.start("a", &["--join", &join]);
        let b = user.start("b", &["--join", &join]);
        ["a", "b"].iter().for_each(|name| user.wait_for_members(name, 3));
        // An observer's node would acknowledge a message before the command has it.
        let subscribe = ["--node", "b", "subscribe", "t", "--lag", "wait", "-o", "ndjson"];
        let mut stream = user.stream(&subscribe, "subscribed to t");
        let count = AtomicUsize::new(0);
        let stop = AtomicBool::new(false);
        let (next, acknowledged) = std::thread::scope(|scope| {
            let publishing = scope.spawn(|| publish_until(&user, "a", numbers, &count, &stop));
            // A panic here would leave the publisher running, so a timeout is reported after the scope.
            let _ = retry(TIMEOUT, || (count.load(Ordering::Relaxed) >= after).then_some(()).ok_or(()));
            if kills == "a" { &a } else { &b }.signal("KILL");
            stop.store(true, Ordering::Relaxed);
            publishing.join().unwrap()
        });
        assert!(acknowledged.len() >= after, "round {round}: only {acknowledged:?} were acknowledged");
        numbers = next;
        if kills == "a" { b } else { a }.kill();
        let delivered = payloads(&stream.rest());
        assert!(delivered.is_sorted_by(|one, next| one < next), "round {round}: {delivered:?}");
        let lost: Vec<&u64> = acknowledged.iter().filter(|number| !delivered.contains(number)).collect();
        assert!(
            lost.is_empty(),
            "round {round}: acknowledged and not delivered: {lost:?} of {acknowledged:?}"
        );
    }
}

/// Publishes `count` large messages, numbered in a header, to a subscriber that does not read.
fn publish_large(user: &User, count: u32) {
    let text = "x".repeat(90_000);
    for n in 0..count {
        let header = format!("n={n}");
        let args = ["--node", "a", "publish", "t", &text, "--header", &header, "--wait", "5s"];
        assert_eq!(user.ctl(&args).code(), 0, "message {n}");
    }
}

#[cfg(unix)]
#[test]
fn lagging_subscriber_drops_oldest_or_blocks_the_publisher() {
    const MESSAGES: u32 = 110;
    let user = User::new();
    let _nodes = mesh(&user, &["a", "b"]);
    let subscribe = |lag: &str| {
        let args = ["--node", "b", "subscribe", "t", "--queue", "4", "--lag", lag, "-o", "ndjson"];
        user.stream(&args, "subscribed to t")
    };
    let queued = || user.json(&["--node", "b", "subscriptions"])[0]["queued"].as_u64();
    let number = |message: &Value| message["headers"]["n"].as_str().and_then(|n| n.parse::<u32>().ok());

    let mut patient = subscribe("wait");
    assert_eq!(user.json(&["--node", "b", "subscriptions"])[0]["lag"], "wait");
    patient.signal("STOP");
    std::thread::scope(|scope| {
        let publishing = scope.spawn(|| publish_large(&user, MESSAGES));
        wait_until("its queue is full", || queued() == Some(4) || publishing.is_finished());
        patient.signal("CONT");
        for n in 0..MESSAGES {
            assert_eq!(number(&patient.json()), Some(n), "nothing is lost");
        }
    });
    drop(patient);
    user.wait_for(&["--node", "b", "subscriptions"], "none", |rows| *rows == json!([]));

    let mut hasty = subscribe("drop-oldest");
    hasty.signal("STOP");
    publish_large(&user, MESSAGES);
    wait_until("the last message is queued", || {
        user.metric("b", "macula_pubsub_received_total", "") >= f64::from(2 * MESSAGES)
    });
    hasty.signal("CONT");
    let mut received = 0;
    while number(&hasty.json()) != Some(MESSAGES - 1) {
        received += 1;
    }
    assert!((4..MESSAGES - 1).contains(&received), "the newest arrive, some older ones are lost: {received}");
    assert!(user.metric("b", "macula_pubsub_dropped_total", "SubscriberFull") > 0.0);
}

#[test]
fn retained_value_outlives_its_publisher() {
    let user = User::new();
    let mut nodes = mesh(&user, &["a", "b", "c"]);
    let retain = |topic: &str, value: &str| {
        user.json(&["--node", "a", "publish", topic, value, "--retain", "--header", "unit=C"])
    };
    for (topic, value) in [("home.hall", "19"), ("home.attic.roof", "7"), ("shop", "1"), ("home.hall", "20")]
    {
        let kept = retain(topic, value);
        assert!(kept["holders"].as_u64().unwrap() >= 2, "{kept}");
    }
    let shown = user.json(&["--node", "b", "retained", "home.#"]);
    assert_eq!(
        (shown["failed"].as_u64(), shown["values"].as_array().unwrap().len()),
        (Some(0), 2),
        "{shown}"
    );
    let mut early = user.stream(&["--node", "b", "subscribe", "home.#", "--retained"], "2 retained values");
    assert_eq!([early.line(), early.line()], ["home.attic.roof  [unit=C]  7", "home.hall  [unit=C]  20"]);
    retain("home.hall", "21");
    assert_eq!(early.line(), "home.hall  [unit=C]  21");
    let acknowledged = user.json(&["--node", "a", "publish", "shop", "2", "--retain", "--ack"]);
    assert_eq!(acknowledged["complete"], true, "{acknowledged}");
    let shop = user.json(&["--node", "a", "subscribe", "shop", "--retained", "--count", "1"]);
    assert_eq!(shop["payload"], 2);

    let cleared = user.json(&["--node", "a", "retained", "home.attic.roof", "--clear"]);
    assert_eq!(cleared, json!({ "cleared": true }));
    nodes.remove(0).kill();
    let late = user.json(&["--node", "c", "subscribe", "home.*", "--retained", "--count", "1"]);
    let expected = (&json!("home.hall"), &json!(21), &json!(true));
    assert_eq!((&late["topic"], &late["payload"], &late["retained"]), expected);
    assert_eq!(user.metric("b", "macula_pubsub_retained_delivered_total", ""), 2.0);
    let cleared = user.json(&["--node", "b", "retained", "home.hall", "--clear"]);
    assert_eq!(cleared, json!({ "cleared": true }), "the value is cleared without its publisher");
    assert_eq!(user.json(&["--node", "c", "retained", "home.#"])["values"], json!([]));

    let large = "x".repeat(64 * 1_024 + 1);
    let retained = user.ctl_with(&["--node", "b", "publish", "home.hall", "-", "--retain"], large.as_bytes());
    assert_eq!(retained.code(), 0, "{}", retained.stderr());
    assert_eq!(user.json(&["--node", "c", "retained", "home.#"])["values"][0]["payload"], json!(large));
    let refused = user.ctl(&["--node", "b", "retained", "home.**"]);
    assert_eq!(refused.code(), 2, "{}", refused.stderr());
}

#[cfg(unix)]
#[test]
fn stale_queue_group_membership_takes_no_messages() {
    let user = User::new();
    let mut nodes = mesh(&user, &["a", "b", "c"]);
    let join = nodes[0].addr();
    let mut worker = user.stream(
        &["--node", "b", "subscribe", "jobs", "--group", "workers", "-o", "ndjson"],
        "subscribed to jobs",
    );
    for (round, is_orderly) in [(0, false), (1, true)] {
        let member = user.stream(
            &["--node", "c", "subscribe", "jobs", "--group", "workers", "-o", "ndjson"],
            "subscribed",
        );
        let shared = user.json(&["--node", "a", "publish", "jobs", "1000"]);
        assert_eq!(shared["groups"], 1, "{shared}");
        let gone = nodes.pop().unwrap();
        if is_orderly {
            gone.signal("TERM");
            assert_eq!(gone.wait(), Some(0));
        } else {
            gone.kill();
        }
        drop(member);
        nodes.push(user.start("c", &["--join", &join]));
        user.wait_for_members("a", 3);
        user.wait_for_members("c", 3);
        for n in 0..20 {
            let published = user.json(&["--node", "a", "publish", "jobs", &(100 * round + n).to_string()]);
            assert_eq!(
                (&published["peers"], &published["groups"]),
                (&json!(1), &json!(1)),
                "{n}: {published}"
            );
        }
        let mine: Vec<u64> = std::iter::from_fn(|| Some(worker.json()["payload"].as_u64().unwrap()))
            .filter(|n| *n < 1_000)
            .take(20)
            .collect();
        assert_eq!(mine, (100 * round..100 * round + 20).collect::<Vec<u64>>());
    }
}
