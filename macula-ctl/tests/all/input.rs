//! Real-world input: negative numbers, stdin, Windows text, large or deeply nested JSON, and paths.

use crate::support::User;
use serde_json::{Value, json};

/// Returns a message's payload as it was published.
fn content(message: &Value) -> String {
    let written = message["text"].as_str().or(message["payload"].as_str());
    written.map_or_else(|| message["payload"].to_string(), String::from)
}

#[test]
fn payloads_arrive_unchanged() {
    let user = User::new();
    let _node = user.start("node", &[]);

    let mut heard = user.stream(&["subscribe", "t", "-o", "ndjson"], "subscribed");
    for typed in ["-3.5", "-1e-5", "- milk"] {
        assert_eq!(user.ctl(&["publish", "t", typed]).code(), 0, "{typed}");
        assert_eq!(content(&heard.json()), typed);
    }
    // Escaping enlarges the request to the node, and JSON may be nested deeper than parsers allow.
    let line = json!({ "sensor": "kitchen", "value": 21.5 }).to_string() + "\n";
    let long = json!({ "log": line.repeat(1_000_000 / (line.len() + 6)) }).to_string();
    let controls = "\u{1b}".repeat(1_000_000);
    let deep = format!("{}{}", "[".repeat(1_000), "]".repeat(1_000));
    let windows: Vec<u8> = "\u{feff}{\"a\":1}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (saved, arrives) in [
        (long.as_bytes(), &*long),
        (controls.as_bytes(), &controls),
        (deep.as_bytes(), &deep),
        (&windows, "{\"a\":1}"),
    ] {
        let sent = user.ctl_with(&["publish", "t", "-"], saved);
        assert_eq!(sent.code(), 0, "{}", sent.stderr());
        assert!(content(&heard.json()) == arrives, "{} bytes", arrives.len());
    }

    let unmarked = "a\0 \0b\0";
    let sent = user.ctl_with(&["publish", "t", "-"], unmarked.as_bytes());
    assert!(sent.stderr().contains("UTF-16 text without a byte-order mark"), "{}", sent.stderr());
    assert_eq!(content(&heard.json()), unmarked, "ambiguous input is sent unchanged");

    let latin = user.ctl_with(&["publish", "t", "-"], b"{\"dish\": \"p\xE2t\xE9\"}");
    assert!(latin.stderr().contains("another encoding than UTF-8"), "{}", latin.stderr());
    assert_eq!(heard.json()["encoding"], "base64");

    let infinite = r#"{"temp":1e400}"#;
    assert_eq!(user.ctl(&["publish", "t", infinite]).code(), 0);
    let shown = heard.json();
    assert_eq!((&shown["encoding"], &shown["payload"]), (&json!("text"), &json!(infinite)));

    assert_eq!(user.ctl_with(&["log", "append", "orders", "-"], b"\xEF\xBB\xBFone\r\ntwo\r\n").code(), 0);
    assert_eq!(user.ctl_with(&["log", "append", "orders", "-"], b"s\0i\0x\0\r\0\n\0").code(), 0);
    assert_eq!(user.ctl(&["log", "append", "orders", "-1", "-2"]).code(), 0);
    let entries = user.json(&["log", "read", "orders"]);
    let entries: Vec<_> = entries.as_array().unwrap().iter().map(|entry| &entry["payload"]).collect();
    assert_eq!(entries, ["one", "two", "six", "-1", "-2"]);
    assert_eq!(user.ctl(&["log", "append", "orders", "three", "-"]).code(), 2);
    let none = user.ctl_with(&["log", "append", "orders", "-", "-o", "json"], b"");
    assert_eq!((none.code(), none.stdout().contains("\"count\": 0")), (0, true), "{}", none.stdout());
    let forgotten = user.ctl(&["log", "append", "orders"]);
    assert!(
        forgotten.code() == 2 && forgotten.stderr().contains("no entry was given"),
        "{}",
        forgotten.stderr()
    );
    assert_eq!(user.ctl(&["log", "retain", "orders", "--bytes", "8MB", "--age", "2w"]).code(), 0);

    assert_eq!(user.ctl_with(&["config", "set", "rpc.default_timeout", "-"], b"1m30s\r\n").code(), 0);
    assert_eq!(user.json(&["config", "get", "rpc.default_timeout"])["value"], "90s");
    let seconds = user.ctl(&["config", "set", "rpc.default_timeout", "10"]);
    let printed = seconds.stderr();
    assert!(printed.contains("\"10ms\"") && printed.contains("write 10s for seconds"), "{printed}");
    assert_eq!(user.ctl(&["log", "WARN"]).code(), 0);
}

#[test]
fn configuration_is_checked_without_a_node() {
    let user = User::new();
    let check = |file: &str, text: &str, variable: (&str, &str)| {
        std::fs::write(user.home().join(file), text).unwrap();
        let path = format!("~/{file}");
        let output = user
            .command(&["config", "check", &path, "-o", "json"])
            .env(variable.0, variable.1)
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        (output.status.code(), report)
    };
    let good = "\u{feff}[node]\r\nname = \"edge\"\r\n";
    let (code, report) = check("good.toml", good, ("MACULA_LOG_LEVEL", "\"WARN\" "));
    assert_eq!((code, &report["valid"], &report["errors"]), (Some(0), &json!(true), &json!([])));
    let bad = "[quic]\nca_file = \"ca.pem\"\nkeep_alive = \"soon\"\n";
    let (code, report) = check("bad.toml", bad, ("MACULA_CA_FILE", "ca.pem"));
    assert_eq!((code, &report["valid"]), (Some(2), &json!(false)));
    let errors = report["errors"].to_string();
    for expected in ["bad.toml:2: ", "bad.toml:3: ", "as in 500ms", "did you mean `MACULA_QUIC_CA_FILE`?"] {
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
    let odd = user.ctl_with(&["config", "check", "-"], b"[rpcs]\n");
    let shown = odd.stdout();
    assert!(odd.code() == 0 && shown.contains("no section `[rpcs]`; did you mean `[rpc]`?"), "{shown}");
    assert!(
        shown.ends_with("\nstdin is valid, with 2 warnings\n"),
        "the second warning is about creating a key: {shown}"
    );
    let stdin = user.ctl_with(&["config", "check", "-"], b"[node]\nnmae = 1\n");
    assert!(stdin.code() == 2 && stdin.stdout().contains("`node.name`"), "{}", stdin.stdout());
    assert!(!user.home().join(".local").exists(), "the check creates no files");
}
