//! Plugins on a single node.

use macula::authorization::Policy;
use macula::plugin::{PluginError, PluginState, Rejection};
use macula::pubsub::Payload;
use macula::{Decode as _, Publish};
use macula_testkit::{wait_for, wait_until};

use crate::support::{Host, builder, counted, counter, forwarder, guest, next, next_stored, spec};

#[tokio::test]
async fn updates_and_a_rollback_under_traffic_lose_no_message() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut outputs = host.node.subscribe("out.*").await.unwrap();
    host.run("copy", forwarder(""), spec("raw.t", "out.1")).await;

    let traffic = async {
        let mut topics: Vec<String> = Vec::new();
        let mut sent = 0;
        while topics.len() < 3 {
            for number in sent..sent + 20 {
                host.node.publish("raw.t", number.to_string()).await.unwrap();
            }
            for _ in 0..20 {
                let output = next(&mut outputs).await;
                assert_eq!(output.text().unwrap(), sent.to_string());
                sent += 1;
                topics.push(output.topic.to_string());
                topics.dedup();
            }
        }
        topics
    };
    let changes = async {
        host.wait_status("copy", |status| status.counts.unwrap().inputs > 0).await;
        // The new pattern overlaps the old one.
        host.run("copy", forwarder("(global i32 (i32.const 2))"), spec("raw.#", "out.2")).await;
        let inputs = host.plugins.statuses()["copy"].counts.unwrap().inputs;
        host.wait_status("copy", |status| status.counts.unwrap().inputs > inputs).await;
        assert_eq!(host.plugins.rollback("copy").await.unwrap().version, 3);
    };
    assert_eq!(tokio::join!(traffic, changes).0, ["out.1", "out.2", "out.1"]);
    host.node.shutdown().await;
}

#[tokio::test]
async fn state_survives_updates_and_restarts_but_not_removal() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder(dir.path(), "a");
    let mut options = spec("raw.t", "out");
    options.serve.push("count".into());
    let count = async |host: &Host| counted(&host.node.call("count", "").await.unwrap().payload).0;

    let host = Host::start(node()).await;
    host.run("counter", counter(), options.clone()).await;
    assert_eq!(count(&host).await, 1);
    options.settings.insert("unused".into(), "x".into());
    host.run("counter", counter(), options.clone()).await;
    assert_eq!(count(&host).await, 2);
    // A message's change is saved lazily, and this one is still queued.
    host.store("raw.t", "").await;
    host.node.shutdown().await;

    let host = Host::start(node()).await;
    assert_eq!(count(&host).await, 4);
    host.plugins.remove("counter").await.unwrap();
    host.run("counter", counter(), options).await;
    assert_eq!(count(&host).await, 1);
    host.plugins.remove("counter").await.unwrap();
    let files = || std::fs::read_dir(dir.path().join("a/plugins")).unwrap().count();
    wait_until("only the record of the removal is left", || files() == 1).await;
    assert!(host.plugins.list().await.unwrap().is_empty());
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_timer_ticks() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let mut ticks = host.node.subscribe("tick").await.unwrap();
    let mut options = spec("", "tick");
    options.every_ms = Some(10);
    host.run("clock", counter(), options).await;
    for expected in 1..=3 {
        assert_eq!(counted(&next(&mut ticks).await.payload).0, expected);
    }
    host.node.shutdown().await;
}

#[tokio::test]
async fn retained_values_are_forwarded_and_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    host.run("copy", forwarder(""), spec("raw.t", "out")).await;
    for (payload, expected) in [("on", 1), ("", 0)] {
        host.node.publish_retained(Publish::new("raw.t", payload).unwrap()).await.unwrap();
        wait_for("the output's retained value", async || {
            let found = host.node.retained(host.node.realm(), "out").await.unwrap().values;
            if found.len() == expected { Ok(()) } else { Err(found) }
        })
        .await;
    }
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_node_runs_plugins_only_while_it_opts_in_and_has_the_tags() {
    let dir = tempfile::tempdir().unwrap();
    let host =
        Host::start(builder(dir.path(), "a")().set("plugins.enabled", "false").tag("site", "home")).await;
    let mut archive = host.archive("out").await;
    let mut options = spec("raw.t", "out");
    options.tags.insert("site".into(), "home".into());
    options.durable = true;
    assert!(!host.plugins.deploy("copy", forwarder(""), options).await.unwrap().mesh_wide);
    assert!(host.plugins.list().await.unwrap()[0].nodes.is_empty());
    host.node.operator().set_config("plugins.enabled", "true").unwrap();
    host.wait_running("copy", 1).await;

    // The backlog outlives the loss of a tag.
    host.node.operator().set_tags([("site", "van")]).unwrap();
    wait_until("the plugin stops", || host.plugins.statuses().is_empty()).await;
    host.store("raw.t", "meanwhile").await;
    host.node.operator().set_tags([("site", "home")]).unwrap();
    assert_eq!(next_stored(&mut archive).await, "meanwhile");

    host.plugins.remove("copy").await.unwrap();
    wait_until("the subscription is deleted", || !host.has_backlog_for("copy", &host)).await;
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_plugin_has_only_its_own_rights() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    let set_policy = |rules: &str| {
        let text =
            format!("[all_nodes]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n[user.\"plugin:copy\"]\n{rules}");
        host.node.operator().set_policy(Some(Policy::parse("test", &text).unwrap()));
    };
    set_policy("");
    let mut outputs = host.node.subscribe("out").await.unwrap();
    host.plugins.deploy("copy", forwarder(""), spec("raw.t", "out")).await.unwrap();
    host.wait_warning(r#"lacks `subscribe = ["raw.t"]` in `[user."plugin:copy"]`"#).await;

    set_policy("subscribe = [\"raw.#\"]");
    host.wait_running("copy", 1).await;
    host.node.publish("raw.t", "denied").await.unwrap();
    host.wait_metric(r#"macula_plugin_errors_total{plugin="copy",kind="forbidden"} 1"#).await;

    set_policy("subscribe = [\"raw.#\"]\npublish = [\"out\"]");
    host.node.publish("raw.t", "allowed").await.unwrap();
    assert_eq!(next(&mut outputs).await.payload, "allowed");

    set_policy("publish = [\"out\"]");
    host.node.publish("raw.t", "unreadable").await.unwrap();
    let status = host.wait_status("copy", |status| status.state == PluginState::Failed).await;
    assert_eq!(status.counts.unwrap().inputs, 2);
    host.node.shutdown().await;
}

/// Lets the node do everything, and the plugin `copy` publish on `out` and do what `rules` add.
fn policy_with(rules: &str) -> Policy {
    let text = format!(
        "[all_nodes]\npublish = ['#']\nsubscribe = ['#']\ndurable = ['#']\n\
         [user.'plugin:copy']\npublish = ['out']\n{rules}"
    );
    Policy::parse("test", &text).unwrap()
}

fn set_rights(host: &Host, rules: &str) {
    host.node.operator().set_policy(Some(policy_with(rules)));
}

const ALL_BUT_THE_SECRET: &str =
    "subscribe = ['raw.#']\ndurable = ['raw.#']\ndeny_subscribe = ['raw.secret']";

#[tokio::test]
async fn a_deny_rule_hides_only_its_topic() {
    for (patterns, durable) in [("raw.#", false), ("raw.#", true), ("raw.secret raw.public", true)] {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::start(builder(dir.path(), "a")()).await;
        let mut archive = host.archive("out").await;
        let mut options = spec("", "out");
        options.on.extend(patterns.split(' ').map(String::from));
        options.durable = durable;
        host.run("copy", forwarder(""), options).await;
        set_rights(&host, ALL_BUT_THE_SECRET);
        host.store("raw.secret", "code").await;
        host.store("raw.public", "weather").await;
        assert_eq!(next_stored(&mut archive).await, "weather");
        let counts = host.plugins.statuses()["copy"].counts.unwrap();
        // A durable subscription does not even store the message.
        assert_eq!((counts.inputs, counts.dropped), (1, u64::from(!durable)));
        assert_eq!(host.plugins.problems(), []);
        host.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_plugin_that_loses_its_pattern_keeps_its_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    drop(host.archive("out").await);
    let mut options = spec("raw.#", "out");
    options.durable = true;
    host.run("copy", forwarder(""), options).await;
    host.node.shutdown().await;

    let host = Host::start(builder(dir.path(), "a")().set("plugins.enabled", "false")).await;
    host.store("raw.secret", "code").await;
    host.store("raw.public", "weather").await;
    host.node.shutdown().await;

    let host = Host::start(builder(dir.path(), "a")().policy(policy_with(""))).await;
    let mut archive = host.archive("out").await;
    host.store("raw.public", "published while it is forbidden").await;
    host.wait_warning(r#"lacks `subscribe = ["raw.#"]`"#).await;
    set_rights(&host, ALL_BUT_THE_SECRET);
    host.store("raw.public", "news").await;
    assert_eq!([next_stored(&mut archive).await, next_stored(&mut archive).await], ["weather", "news"]);
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_start_without_plugins_keeps_and_reports_the_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder(dir.path(), "a");
    let host = Host::start(node().tag("site", "home")).await;
    let mut options = spec("raw.t", "out");
    options.tags.insert("site".into(), "home".into());
    options.durable = true;
    host.run("copy", forwarder(""), options).await;
    drop(host.archive("out").await);
    host.node.shutdown().await;

    let host = Host::start(node().set("plugins.enabled", "false")).await;
    host.store("raw.t", "meanwhile").await;
    host.wait_warning("`plugins.enabled` is not set").await;
    host.node.shutdown().await;

    let host = Host::start(node().tag("site", "home")).await;
    assert_eq!(next_stored(&mut host.archive("out").await).await, "meanwhile");
    host.node.shutdown().await;
}

#[tokio::test]
async fn a_validator_judges_only_its_topics_and_is_in_place_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder(dir.path(), "a");
    let host = Host::start(node()).await;
    // Rejects every payload that is not empty, with the user's name as the reason.
    let module = guest(
        r#"(func (export "on_validate") (result i32)
            (call $fail (i32.const 0) (call $read (i32.const 4) (i32.const 0) (i32.const 99)))
            (call $read (i32.const 1) (i32.const 0) (i32.const 0)))"#,
    );
    let mut options = spec("", "");
    options.validate.push("tele/+".into());
    host.run("check", module, options).await;
    host.node.shutdown().await;

    let host = Host::start(node()).await;
    let validate = |topic: &str, payload| {
        host.plugins.validate("anna", &topic.parse().unwrap(), &Payload::new(payload), false)
    };
    assert!(validate("cmnd.lamp", "x").is_none());
    assert_eq!(validate("tele.lamp", "").unwrap().await, Ok(()));
    let rejection = Rejection::Invalid { plugin: "check".into(), reason: "anna".into() };
    assert_eq!(validate("tele.lamp", "x").unwrap().await, Err(rejection));
    host.wait_metric(r#"macula_plugin_rejected_total{plugin="check"} 1"#).await;

    let policy = "[user.'plugin:check']\nsubscribe = ['tele.#']\ndeny_subscribe = ['tele.lock']";
    host.node.operator().set_policy(Some(Policy::parse("test", policy).unwrap()));
    assert_eq!(validate("tele.lock", "x").unwrap().await, Ok(()));
    assert!(validate("tele.lamp", "x").unwrap().await.is_err());
    host.node.shutdown().await;
}

#[tokio::test]
async fn invalid_deployments_are_refused_and_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::start(builder(dir.path(), "a")()).await;
    host.run("copy", forwarder(""), spec("raw.t", "out")).await;
    let with = |change: fn(&mut macula::plugin::PluginSpec)| {
        let mut options = spec("raw.t", "out");
        change(&mut options);
        options
    };
    let failing = forwarder(r#"(func (export "on_start") (result i32) (i32.const 7))"#);
    let cases = [
        ("../copy", forwarder(""), with(|_| {}), "invalid plugin name"),
        ("copy", failing, with(|_| {}), "failed to start: the handler returned 7"),
        ("copy", forwarder(""), with(|it| it.on.clear()), "no input"),
        ("copy", forwarder(""), with(|it| it.on.push("a..b".into())), "invalid pattern"),
        ("copy", forwarder(""), with(|it| it.serve.push("ask".into())), "no handler `on_call`"),
        ("copy", counter(), with(|it| it.serve.push("$gateway.sessions".into())), "reserved"),
        ("copy", counter(), with(|it| it.every_ms = Some(0)), "between 10 ms"),
        ("copy", forwarder(""), with(|it| it.durable = true), "remove the plugin first"),
    ];
    for (name, module, options, expected) in cases {
        let error = host.plugins.deploy(name, module, options).await.unwrap_err();
        assert!(matches!(&error, PluginError::Invalid(text) if text.contains(expected)), "{error:?}");
    }
    assert!(matches!(host.plugins.rollback("copy").await, Err(PluginError::NotFound(_))));
    assert!(matches!(host.plugins.remove("other").await, Err(PluginError::NotFound(_))));
    assert_eq!(host.plugins.deploy("copy", forwarder(""), with(|_| {})).await.unwrap().version, 1);
    host.node.shutdown().await;
}
