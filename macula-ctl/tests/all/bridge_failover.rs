//! Two nodes that share a bridge to a real mosquitto.

#![cfg(target_os = "linux")]

use std::fs;
use std::ops::Range;

use macula_testkit::reserve_port;

use crate::import::start_mosquitto;
use crate::support::{NodeProcess, User};

/// The nodes of a house, and the port of their broker.
struct House {
    user: User,
    port: u16,
}

#[test]
#[ignore = "needs mosquitto"]
fn bridge_fails_over_and_back_without_loss_or_duplicates_needs_mosquitto() {
    let house = House { user: User::new(), port: reserve_port() };
    let House { user, port } = &house;
    let conf = user.home().join("mosquitto.conf");
    fs::write(&conf, format!("listener {port} 127.0.0.1\nallow_anonymous true\n")).unwrap();
    let _mosquitto = start_mosquitto(&conf);
    let links = format!(
        "[bridge.cloud]\nurl = 'mqtt://127.0.0.1:{port}'\nclient_id = 'house'\nfailover = true\n\
         topics = [{{ filter = 'home/#', direction = 'both', qos = 1 }}]\n"
    );
    fs::write(user.home().join("links.toml"), links).unwrap();
    house.mosquitto("mosquitto_sub -c -i archive -t home/up -E");

    let a = house.start("a", &[]);
    house.wait_until_drained("a", None);
    let b = house.start("b", &["--join", &a.addr()]);
    house.wait_until_drained("b", Some("a"));
    let table = user.ctl(&["--node", "b", "links"]).stdout();
    assert!(table.contains("standby "), "{table}");
    let health = user.json(&["--node", "b", "health"]).to_string();
    assert!(health.contains("`bridge.cloud` is on standby") && !health.contains("is down"), "{health}");
    let archive = ["--node", "a", "subscribe", "--durable", "archive", "home.down"];
    assert_eq!(user.ctl(&[&archive[..], &["--count", "0"]].concat()).code(), 0);

    house.exchange("a", 0..3);
    house.wait_until_received("a", 3);
    house.exchange("b", 3..6);
    house.wait_until_received("a", 6);
    house.wait_until_drained("b", Some("a"));

    house.wait_until_archived(6);
    a.kill();
    house.exchange("b", 6..9);
    house.wait_until_received("b", 3);

    // The returning node gets the messages that it missed, and must not send them again.
    let _a = house.start("a", &["--join", &b.addr()]);
    house.wait_until_drained("a", Some("b"));
    house.exchange("a", 9..12);
    house.wait_until_received("b", 6);
    house.wait_until_drained("a", Some("b"));
    house.wait_until_archived(12);
    b.kill();
    house.exchange("a", 12..15);

    let expected: Vec<String> = (0..15).map(|number| number.to_string()).collect();
    let up = house.mosquitto("mosquitto_sub -c -i archive -t home/up -C 15 -W 60");
    assert_eq!(up.lines().collect::<Vec<_>>(), expected);
    let mut down = user.stream(&[&archive[..], &["-o", "ndjson"]].concat(), "subscribed");
    for number in expected {
        assert_eq!(down.json()["payload"], number);
    }
}

impl House {
    fn start(&self, name: &str, more: &[&str]) -> NodeProcess {
        let args = [&["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"], more].concat();
        let file = self.user.home().join("links.toml");
        self.user.launch(name, &args, &[("MACULA_GATEWAY_LINKS_FILE", file.to_str().unwrap())])
    }

    /// Runs one of mosquitto's clients with QoS 1, and returns its output.
    fn mosquitto(&self, command: &str) -> String {
        let output =
            self.user.shell(&format!("{command} -q 1 -h 127.0.0.1 -p {}", self.port)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Publishes each number at the broker and on `node`.
    fn exchange(&self, node: &str, numbers: Range<u32>) {
        for number in numbers {
            self.mosquitto(&format!("mosquitto_pub -t home/down -m {number}"));
            self.user.json(&["--node", node, "publish", "home.up", &number.to_string(), "--ack"]);
        }
    }

    fn wait_until_received(&self, node: &str, count: u32) {
        self.user.wait_for(&["--node", node, "links"], "the broker's messages", |links| {
            links[0]["received"] == count && links[0]["waiting"] == 0
        });
    }

    /// Waits until node `a` has stored `count` of the broker's messages.
    fn wait_until_archived(&self, count: u32) {
        self.user.wait_for(&["--node", "a", "durable", "list"], "the archive", |list| {
            list.as_array().unwrap().iter().any(|one| one["name"] == "archive" && one["messages"] == count)
        });
    }

    /// Waits until `node` has an empty queue, and either is connected or stands by for another node.
    fn wait_until_drained(&self, node: &str, standby_for: Option<&str>) {
        self.user.wait_for(&["--node", node, "links"], "its role and an empty queue", |links| {
            let link = &links[0];
            let has_role = match (standby_for, link["trouble"].as_str()) {
                (Some(active), Some(reason)) => {
                    link["standby"] == true && reason.contains(&format!("({active})"))
                }
                (expected, reason) => expected == reason,
            };
            has_role && link["waiting"] == 0
        });
    }
}
