//! Fuzz targets for files in the data directory and for the redaction of diagnostic bundles.

use macula::testing::fuzzing as node;
use macula_platform::decoders;
use macula_proto::{Contact, wire};
use prost::Message as _;

use crate::inputs::{Inputs, KEY, as_text, texts, vectors};
use macula_console::redaction;

use crate::Target;

pub(crate) const TARGETS: &[Target] = &[
    Target::new(
        "journal",
        |input| decoders::journal_record(input) & decoders::log_row(input),
        // A batch of group 0 that sets a value.
        || vec![[&[0; 16][..], &[1, 0, 0, 0], &[0, 1, 1, 0, 0, 0, 7]].concat(), vec![0; 20]],
    ),
    Target::new("state-records", decoders::state_record, empty_objects),
    Target::new("node-files", node_file, node_files),
    Target::new(
        "bundle-secrets",
        |input| as_text(input, redaction),
        || {
            texts(&[
                "-----BEGIN EC PRIVATE KEY-----\nMC4CAQ\n-----END EC PRIVATE KEY-----",
                r#"{"key":"a.token","value":"b","c":["postgres://d:e@f/g authorization: Bearer h"]}"#,
            ])
        },
    ),
];

/// Checks that a key, a ticket and a password are redacted when surrounded by `text`. Returns whether `text`
/// itself contains secrets.
fn redaction(text: &str) -> bool {
    const SECRET: &str = "Zq7hidden";
    if let Ok(mut document) = serde_json::from_str(text) {
        redaction::clear(&mut document);
    }
    let long = SECRET.repeat(8);
    let key = format!("-----BEGIN PRIVATE KEY-----\n{long}\n{SECRET}\n-----END PRIVATE KEY-----");
    let log = format!("{text}\n{key}\n{text}\nmacula1{long}\n{text}\npassword={SECRET}\n{text}");
    assert!(text.contains("Zq7") || !redaction::cleared(&log).contains(SECRET));
    redaction::cleared(text) != text
}

/// Returns objects of each kind with headers of 2 to 5 zero bytes, one of which encodes an empty object.
fn empty_objects() -> Inputs {
    let object = |kind, head: u8| [vec![3, kind, 1, b'a', head], vec![0; head.into()]].concat();
    (0..6).flat_map(|kind| (2..6).map(move |head| object(kind, head))).collect()
}

/// Parses the input as each state file: peers, routing table, certificate gossip, tickets, realm keys and
/// fencing tokens.
fn node_file(input: &[u8]) -> bool {
    let binary = [node::peers_file, node::table_file, node::notices_file, node::tickets_file];
    let text = [node::realm_keys_file, decoders::fences_file];
    binary.map(|invariants| invariants(input)).contains(&true)
        | text.map(|invariants| as_text(input, invariants)).contains(&true)
}

fn node_files() -> Inputs {
    let id = KEY.node_id();
    let mut files = texts(&[
        &format!(
            r#"{{"version":1,"peers":[{{"id":"{id}","addrs":["192.0.2.1:1"],"last_seen_unix_ms":1}}]}}"#
        ),
        &format!(
            r#"{{"version":1,"tickets":[{{"id":"{id}","realms":["a"],"roles":["b"],"made_ms":1,"expires_ms":2,
            "uses_max":3,"used":[{{"node":"{id}","name":"c","at_ms":1}}],"withdrawn":false}}]}}"#
        ),
        &format!("1\nacme 1 {}\n", "ab".repeat(32)),
        "macula fences 1\n1.2 1.3 a.b\nend 1\n",
    ]);
    let contacts = vec![Contact::new(id, ([192, 0, 2, 1], 1).into()).to_wire()];
    files.push([&b"macula routing table 1\n"[..], &wire::DhtTable { contacts }.encode_to_vec()].concat());
    files.extend(vectors("mesh").iter().map(|frame| [&b"macula notices 1\n"[..], frame].concat()));
    files
}
