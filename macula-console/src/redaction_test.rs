use serde_json::json;

use super::*;

fn ticket() -> String {
    format!("macula1{}", "abcdefg2".repeat(12))
}

#[test]
fn secrets_are_redacted_and_context_is_preserved() {
    let ticket = ticket();
    let key = "-----BEGIN PRIVATE KEY-----\nMC4CAQAw\n-----END PRIVATE KEY-----";
    for (text, shown) in [
        (format!("cannot use {ticket}; retrying"), "cannot use [removed]; retrying"),
        (format!("bootstrap.ticket={ticket} name=a"), "bootstrap.ticket=[removed] name=a"),
        (format!("at /invite/{ticket}"), "at /invite/[removed]"),
        (format!("let in macula_{}.", "aB-_".repeat(11)), "let in [removed]."),
        (
            "macula_membership_gossip_transmitted_total 7".into(),
            "macula_membership_gossip_transmitted_total 7",
        ),
        (format!("read {key}, and went on"), "read [removed], and went on"),
        (
            "at postgres://anna:h@nter2@db:5432/a, http://b/c@d".into(),
            "at postgres://[removed]@db:5432/a, http://b/c@d",
        ),
        ("-----BEGIN EC PRIVATE KEY-----\nMC4CAQ".into(), "[removed]"),
        ("-----BEGIN CERTIFICATE-----\nMIIB".into(), "-----BEGIN CERTIFICATE-----\nMIIB"),
        (r#"{"db_password": "a/b+c=", "port": 1}"#.into(), r#"{"db_password": "[removed]", "port": 1}"#),
        ("authorization: Bearer abc.def-1".into(), "authorization: Bearer [removed]"),
        ("password = hunter2 user = me".into(), "password = [removed] user = me"),
        ("the token is too long: 9 bytes".into(), "the token is too long: 9 bytes"),
        ("no secrets here\n\n  at all".into(), "no secrets here\n\n  at all"),
    ] {
        assert_eq!(cleared(&text), shown, "{text}");
    }
}

/// The log buffer drops old lines and truncates long ones, so either end of a key can be missing.
#[test]
fn truncated_key_is_redacted_without_unrelated_lines() {
    let [begins, ends] =
        ["BEGIN", "END"].map(|word| format!("12:00 app: -----{word} RSA PRIVATE KEY-----\n"));
    let full = format!("12:00 app: {}\n", "MIIEpAIBAAKCAQEA".repeat(4));
    let last = "12:00 app: Zm9v\n";
    let id = format!("12:00 met {}\n", "abcdefg2".repeat(6));
    for (log, shown) in [
        (format!("{id}{begins}{full}{full}{last}{ends}{id}"), format!("{id}12:00 app: [removed]\n{id}")),
        (format!("{full}{full}{last}{ends}{id}"), format!("[removed]\n{id}")),
        (format!("{id}{full}{last}{ends}{id}"), format!("{id}[removed]\n{id}")),
        (format!("{ends}{id}"), format!("12:00 app: [removed]\n{id}")),
        (format!("{id}{begins}{full}{last}{id}{id}"), format!("{id}12:00 app: [removed]\n{id}{id}")),
        (format!("{id}{begins}{id}{id}"), format!("{id}12:00 app: [removed]\n{id}{id}")),
        (
            format!("{begins}{full}{last}{begins}{full}{last}{ends}{id}"),
            format!("12:00 app: [removed]\n12:00 app: [removed]\n{id}"),
        ),
    ] {
        assert_eq!(cleared(&log), shown, "{log}");
    }
}

#[test]
fn documents_keep_their_form() {
    let mut document = json!({
        "tags": { "zone": "eu", "api_key": "12345" },
        "entries": [{ "key": "bootstrap.ticket", "value": "x" }, { "key": "node.name", "value": "a" }],
        "said": format!("with {}", ticket()),
        "tokens": 3,
    });
    clear(&mut document);
    assert_eq!(
        document,
        json!({
            "tags": { "zone": "eu", "api_key": "[removed]" },
            "entries": [{ "key": "bootstrap.ticket", "value": "[removed]" }, { "key": "node.name", "value": "a" }],
            "said": "with [removed]",
            "tokens": 3,
        })
    );
}
