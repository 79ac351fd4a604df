//! Links between closed meshes, and bridges to an MQTT listener.

use std::collections::BTreeSet;
use std::fs;

use macula_testkit::reserve_addr;
use serde_json::Value;

use crate::support::{NodeProcess, User};

/// Starts the first node of a closed mesh, with an HTTPS listener for links.
fn mesh(user: &User, name: &str) -> NodeProcess {
    let made = user.ctl(&["mesh", "create", name]);
    assert_eq!(made.code(), 0, "{}", made.stderr());
    let args = ["start", "--name", "node", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    user.launch("node", &args, &[("MACULA_GATEWAY_HTTP_TLS", "127.0.0.1:0")])
}

/// Waits until the dialling node's link satisfies `is`.
fn link(user: &User, what: &str, is: impl Fn(&Value) -> bool) {
    user.wait_for(&["links"], what, |links| is(&links[0]));
}

/// Returns whether the link is up. After a restart, it is absent until its file has been read.
fn is_up(link: &Value) -> bool {
    link.is_object() && link["trouble"].is_null()
}

#[test]
fn linked_meshes_share_allowed_topics_and_survive_a_crash() {
    let house = User::new();
    let garden = User::new();
    let policy = garden.home().join("policy.toml");
    fs::write(&policy, "[everybody]\nsubscribe = [\"garden.#\"]\npublish = [\"garden.#\"]\n").unwrap();
    let there = mesh(&garden, "garden");
    let added = garden.ctl_with(&["user", "add", "house"], b"a long secret");
    assert_eq!(added.code(), 0, "{}", added.stderr());
    let listener = garden.json(&["status"])["doors"][0]["addr"].as_str().unwrap().to_owned();

    let here = mesh(&house, "house");
    let data = |user: &User| user.home().join(".local/state/macula/node");
    fs::copy(data(&garden).join("https.pem"), data(&house).join("garden.pem")).unwrap();
    let write = |password: &str, receive: &str| {
        fs::write(data(&house).join("password"), password).unwrap();
        let link = format!(
            "url = \"https://{listener}\"\nuser = \"house\"\npassword_file = \"password\"\ncertificate_file = \"garden.pem\""
        );
        fs::write(data(&house).join("links.toml"), format!("[garden]\n{link}\nreceive = [\"{receive}\"]\n"))
            .unwrap();
    };
    let reports = |why: &'static str| {
        move |link: &Value| link["trouble"].as_str().is_some_and(|trouble| trouble.contains(why))
    };
    write("a wrong one", "#");
    link(&house, "refused", reports("password is wrong"));
    write("a long secret", "#");
    link(&house, "up", is_up);
    assert_eq!(garden.ctl(&["config", "set", "security.policy_file", policy.to_str().unwrap()]).code(), 0);
    link(&house, "forbidden", reports("the policy there does not allow the user `house` to subscribe `#`"));
    let health = house.json(&["health"]);
    assert!(health.to_string().contains("the link `garden`"), "{health}");
    write("a long secret", "garden.*");
    link(&house, "up again", is_up);

    let mut heard = house.stream(&["subscribe", "#"], "Ctrl-C");
    let publish = |payload: &str| assert_eq!(garden.ctl(&["publish", "garden.pump", payload]).code(), 0);
    publish("on");
    assert_eq!(heard.line(), "garden.pump  on");
    drop(heard);
    here.kill();
    let _here = house.start("node", &[]);
    link(&house, "up after a restart", is_up);
    let mut heard = house.stream(&["subscribe", "#"], "Ctrl-C");
    publish("off");
    assert_eq!(heard.line(), "garden.pump  off");
    assert_eq!(house.json(&["members"]).as_array().unwrap().len(), 1, "membership is not shared");
    drop(there);
}

#[test]
fn bridge_loses_no_acknowledged_message_when_both_sides_crash() {
    let house = User::new();
    let cloud = User::new();
    let broker = reserve_addr().to_string();
    let file = house.home().join("links.toml");
    let topics = "{ filter = 'up', qos = 1 }, { filter = 'down', direction = 'in', qos = 1 }";
    fs::write(&file, format!("[bridge.cloud]\nurl = 'mqtt://{broker}'\ntopics = [{topics}]\n")).unwrap();
    let args = ["start", "--name", "node", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let start_cloud = || cloud.launch("node", &args, &[("MACULA_GATEWAY_MQTT", broker.as_str())]);
    let start_house =
        || house.launch("node", &args, &[("MACULA_GATEWAY_LINKS_FILE", file.to_str().unwrap())]);
    let publish = |user: &User, topic: &str, number: u64| {
        user.json(&["publish", topic, &number.to_string(), "--ack"]);
    };
    let archives = [(&cloud, "up"), (&house, "down")];

    let there = start_cloud();
    let here = start_house();
    for (user, topic) in archives {
        assert_eq!(user.ctl(&["subscribe", "--durable", "archive", topic, "--count", "0"]).code(), 0);
    }
    link(&house, "up", is_up);

    // Each side dies right after it has acknowledged a message, and misses one while it is down.
    publish(&house, "up", 1);
    publish(&cloud, "down", 1);
    there.kill();
    publish(&house, "up", 2);
    here.kill();
    let there = start_cloud();
    publish(&cloud, "down", 2);
    there.kill();
    let _there = start_cloud();
    let _here = start_house();
    publish(&house, "up", 3);
    publish(&cloud, "down", 3);

    for (user, topic) in archives {
        let mut archive =
            user.stream(&["subscribe", "--durable", "archive", topic, "-o", "ndjson"], "subscribed");
        // QoS 1 may repeat a message.
        let mut numbers = BTreeSet::new();
        while !numbers.contains(&3) {
            let message = archive.json();
            numbers.insert(message["payload"].as_str().unwrap().parse::<u64>().unwrap());
        }
        assert_eq!(numbers, BTreeSet::from([1, 2, 3]), "{topic}");
    }
}
