//! `events`, `top` and `debug bundle`.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::support::User;

#[test]
fn events_of_all_layers_are_listed_and_followed() {
    let user = User::new();
    let first = user.start("first", &[]);
    let args = [
        "--node",
        "first",
        "events",
        "--follow",
        "--layer",
        "membership",
        "--layer",
        "pubsub",
        "-o",
        "ndjson",
    ];
    let mut followed = user.stream(&args, "following");
    let second = user.start("second", &["--join", &first.addr()]);
    let mut next = |name: &str, field: &str| loop {
        let event = followed.json();
        assert!(["membership", "pubsub"].contains(&event["layer"].as_str().unwrap()), "{event}");
        if event["event"] == name {
            return event["fields"][field].as_str().unwrap().to_owned();
        }
    };
    assert_eq!(next("member_joined", "member"), second.id());
    let subscriber = user.stream(&["--node", "first", "subscribe", "Küche/+"], "subscribed");
    assert_eq!(next("subscription_added", "pattern"), "Küche.*");
    drop(subscriber);
    assert_eq!(next("subscription_removed", "pattern"), "Küche.*");
    second.kill();
    next("member_dead", "address");

    let all = user.wait_for(&["--node", "first", "events"], "complete", |all| {
        let has = |name: &&str| all.as_array().unwrap().iter().any(|event| event["event"] == **name);
        ["node_started", "connection_opened", "connection_closed", "lookup_completed"].iter().all(has)
    });
    let number = |event: &Value| event["number"].as_u64().unwrap();
    let in_order = all.as_array().unwrap().windows(2).all(|pair| number(&pair[0]) < number(&pair[1]));
    assert!(in_order, "{all:#}");
    let dead = ["--node", "first", "events", "--layer", "membership", "--level", "warn", "--last", "1"];
    let warnings = user.json(&dead);
    assert_eq!((warnings.as_array().unwrap().len(), &warnings[0]["event"]), (1, &Value::from("member_dead")));
    assert_eq!(user.ctl(&["events", "--layer", "cellar"]).code(), 2);
}

/// Returns the data lines of all PEM private keys under `directory`.
fn private_keys(directory: &Path) -> Vec<String> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let keys = paths.flat_map(|path| match path.is_dir() {
        true => private_keys(&path),
        false => {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let key = text.split("PRIVATE KEY-----").nth(1).unwrap_or_default().to_owned();
            key.lines().filter(|line| line.len() > 20).map(str::to_owned).collect()
        }
    });
    keys.collect()
}

#[test]
fn bundle_is_complete_and_contains_no_secrets() {
    let user = User::new();
    assert_eq!(user.ctl(&["mesh", "create", "home"]).code(), 0);
    let _first = user.start("node", &["--log-level", "trace"]);
    let ticket = user.ctl(&["invite"]).stdout().trim().to_owned();
    let args = [
        "--join",
        &ticket,
        "--log-level",
        "trace",
        "--tag",
        "db_password=planted-tag",
        "--tag",
        "zone=cellar",
    ];
    let second = user.start("second", &args);
    user.wait_for_members("second", 2);
    let on_second = |args: &[&str]| {
        let outcome = user.ctl(&[&["--node", "second"], args].concat());
        assert_eq!(outcome.code(), 0, "{args:?}: {}", outcome.stderr());
        outcome
    };
    let _rooms = user.stream(&["--node", "node", "subscribe", "home.#"], "subscribed");
    on_second(&["publish", "home.cellar", "planted-payload", "--header", "note=planted-header"]);
    on_second(&["publish", "home.cellar", "planted-retained", "--retain"]);
    on_second(&["state", "set", "settings", "planted-state"]);

    let file = user.home().join("bundle.txt");
    let bundle = ["debug", "bundle", file.to_str().unwrap()];
    let listed = on_second(&bundle).stdout();
    assert!(listed.contains("configuration") && listed.contains("events"), "{listed}");
    #[cfg(unix)]
    assert_eq!(crate::support::mode(file.as_ref()), 0o600);
    let text = fs::read_to_string(&file).unwrap();
    for useful in
        [&*second.id(), "membership.protocol_period", "zone", "cellar", "member_joined", "macula_transport_"]
    {
        assert!(text.contains(useful), "{useful} is not in {text}");
    }
    let log = text.split("===== log").nth(1).unwrap();
    assert!(log.lines().count() > 100, "{log}");
    let keys = private_keys(user.home());
    assert!(keys.len() >= 3, "expected keys for two nodes and their authority: {}", keys.len());
    let planted = ["planted-tag", "planted-payload", "planted-header", "planted-retained", "planted-state"];
    for secret in planted.into_iter().chain(keys.iter().map(String::as_str)).chain([&*ticket]) {
        assert!(!text.contains(secret), "`{secret}` leaked into the bundle");
    }
    assert_eq!(user.ctl(&[&["--node", "second"], &bundle[..]].concat()).code(), 2, "no file is overwritten");
}

#[cfg(target_os = "linux")]
#[test]
fn top_draws_and_restores_the_terminal() {
    let user = User::new();
    let _node = user.start("edge", &[]);
    let now = user.json(&["--node", "edge", "top"]);
    assert_eq!((&now["status"]["name"], now["rates"]["calls"].as_f64()), (&Value::from("edge"), Some(0.0)));

    fs::write(user.home().join("typed"), "2jq").unwrap();
    let run = "stty -a >before; macula_ctl --node edge top; echo $? >code; stty -a >after";
    let in_terminal = format!("TERM=xterm script --quiet --command '{run}' /dev/null <typed");
    let drawn = user.shell(&in_terminal).output().unwrap();
    let drawn = String::from_utf8_lossy(&drawn.stdout);
    let opens = drawn.find("\u{1b}[?1049h");
    let closes = drawn.rfind("\u{1b}[?1049l");
    assert!(opens.is_some() && opens < closes, "{drawn:?}");
    let written = |name: &str| fs::read_to_string(user.home().join(name)).unwrap();
    assert_eq!((written("code").trim(), written("after")), ("0", written("before")));
}
