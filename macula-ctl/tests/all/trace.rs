//! Diagnosing failed messages and calls with `trace`.

use serde_json::{Value, json};

use crate::support::User;

#[cfg(target_os = "linux")]
#[test]
fn trace_explains_failed_deliveries() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    ["a", "b"].iter().for_each(|name| user.wait_for_members(name, 2));
    let mut temp = user.stream(&["--node", "b", "subscribe", "home.temp", "-o", "ndjson"], "subscribed");
    let _offer =
        user.stream(&["--node", "b", "serve", "text.upper", "--exec", "tr", "--", "a-z", "A-Z"], "Ctrl-C");
    let trace = |args: &[&str]| -> (Value, i32) {
        let outcome = user.ctl(&[&["--node", "a", "trace"], args, &["-o", "json"]].concat());
        let answer = serde_json::from_str(&outcome.stdout());
        (answer.unwrap_or_else(|error| panic!("{error}: {outcome:?}")), outcome.code())
    };

    let (arrived, code) = trace(&["publish", "home.temp", "21"]);
    assert_eq!((&arrived["outcome"], code), (&json!("arrived"), 0), "{arrived:#}");
    assert_eq!(temp.json()["payload"], 21);
    let delivered = arrived["steps"].as_array().unwrap().iter().find(|step| step["what"] == "deliver");
    assert_eq!(delivered.unwrap()["node"], b.id());
    let (misspelt, code) = trace(&["publish", "home.temperature", "22"]);
    assert_eq!((&misspelt["reasons"][0]["instead"], code), (&json!("home.temp"), 4), "{misspelt:#}");

    let (answered, code) = trace(&["call", "text.upper", "hi"]);
    assert_eq!((&answered["reply"]["payload"], code), (&json!("HI"), 0), "{answered:#}");
    let (unknown, code) = trace(&["call", "text.uper", "hi"]);
    assert_eq!((&unknown["reasons"][0]["instead"], code), (&json!("text.upper"), 4), "{unknown:#}");
    let printed = user.ctl(&["--node", "a", "trace", "call", "text.uper"]);
    assert!(printed.stdout().contains("why: node `b` offers `text.upper`"), "{printed:?}");
    assert!(printed.stderr().contains("try: call `text.upper`"), "{printed:?}");
    let found = user.ctl(&["--node", "a", "survey"]);
    assert!(["home.temp", "text.upper"].iter().all(|name| found.stdout().contains(name)), "{found:?}");

    // The crash has not been detected yet.
    b.kill();
    let dry = |what, name| [what, name, "--dry-run"];
    for args in [dry("call", "text.upper"), dry("publish", "home.temp"), ["publish", "home.temp", "23"]] {
        let (lost, _) = trace(&args);
        assert_eq!(lost["reasons"][0]["cause"], "dead", "{lost:#}");
        assert_ne!(lost["outcome"], "arrived", "{lost:#}");
        let nodes = lost["nodes"].as_array().unwrap().iter();
        let mut entries = nodes.flat_map(|node| node["entries"].as_array().unwrap());
        assert!(
            entries.all(|entry| entry["cause"].is_string()),
            "no subscriber receives the message: {lost:#}"
        );
    }
}

#[test]
fn script_inherits_the_trace_context() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let user = User::new();
    let _node = user.start("node", &[]);
    let offer = ["serve", "trace.show", "--exec", "printenv", "--", "TRACEPARENT"];
    let _offer = user.stream(&offer, "serving trace.show");
    let mut messages = user.stream(&["subscribe", "trace.told", "-o", "ndjson"], "subscribed");
    let within = |args: &[&str]| user.command(args).env("TRACEPARENT", TRACE).output().unwrap();

    assert_eq!(String::from_utf8_lossy(&within(&["call", "trace.show"]).stdout).trim_end(), TRACE);
    within(&["publish", "trace.told", "1"]);
    assert_eq!(messages.json()["headers"]["traceparent"], TRACE);
}
