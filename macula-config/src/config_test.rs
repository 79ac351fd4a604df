//! End-to-end tests from configuration sources to a validated configuration or its errors.

use std::time::Duration;

use macula_discovery::{Seed, SeedError};
use macula_proto::NodeId;
use macula_trust::Ticket;
use proptest::prelude::*;

use super::*;

fn env(variables: &[(&str, &str)]) -> Vec<(String, String)> {
    variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn errors(raw: RawConfig) -> Vec<String> {
    raw.build().unwrap_err().0.iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_are_valid_and_have_default_origin() {
    let config = Config::default();
    assert_eq!(config.entries().len(), KEYS.len());
    assert!(config.entries().iter().all(|entry| entry.origin == Origin::Default));
    assert_eq!(config.node.id, NodeIdSetting::Auto);
    assert_eq!(config.quic.idle_timeout, Duration::from_secs(60));
    assert_eq!(config.rpc.routing_strategy, RoutingStrategy::LocalFirst);
    assert_eq!(config.node.data_dir, None);
}

#[test]
fn range_limits_fit_field_types() {
    for key in KEYS {
        let ends: Vec<String> = match key.kind {
            Kind::Duration { min, max } => [min, max].map(|end| format!("{}ms", end.as_millis())).into(),
            Kind::Count { min, max, .. } | Kind::Size { min, max } => {
                [min, max].map(|count| count.to_string()).into()
            }
            Kind::Flag => vec!["true".into(), "false".into()],
            Kind::Choice(words) => words.iter().map(ToString::to_string).collect(),
            Kind::Path => vec!["/a/path".into(), String::new()],
            Kind::Text(_) | Kind::LogFilter | Kind::List { .. } => vec![],
        };
        for end in ends {
            // A constraint may reject the value, but converting it to the field's type must not panic.
            let _ = RawConfig::new().set(key.name, end).build();
        }
    }
}

#[test]
fn keys_and_variables_are_unambiguous() {
    for (at, key) in KEYS.iter().enumerate() {
        assert!(KEYS[..at].iter().all(|other| other.env() != key.env() && other.name != key.name), "{key:?}");
        assert!(!key.doc.trim().is_empty(), "{key:?}");
    }
}

#[test]
fn precedence_is_independent_of_call_order() {
    let file = "[node]\nname = \"from-file\"\n\n[quic]\nidle_timeout = 45000\n";
    let environment = env(&[("MACULA_NODE_NAME", "from-env"), ("MACULA_QUIC_CONNECTIONS_MAX", "")]);
    let config = RawConfig::new()
        .set("rpc.default_timeout", Duration::from_secs(9))
        .env_from(environment)
        .text("/etc/macula.toml", file)
        .build()
        .unwrap();
    assert_eq!(config.node.name, "from-env");
    assert_eq!(config.quic.idle_timeout, Duration::from_secs(45));
    assert_eq!(config.rpc.default_timeout, Duration::from_secs(9));
    let origins = ["node.name", "quic.idle_timeout", "rpc.default_timeout", "quic.connections_max"]
        .map(|key| config.entry(key).unwrap().origin.to_string());
    assert_eq!(
        origins,
        ["environment variable MACULA_NODE_NAME", "/etc/macula.toml:5", "program", "default"]
    );
}

#[test]
fn every_key_can_be_set_by_its_variable() {
    let seeds = env(&[("MACULA_SEEDS", "a.example:4000, [2001:db8::1]:4001")]);
    let config = RawConfig::new().env_from(seeds).build().unwrap();
    let seeds: Vec<_> = config.bootstrap.seeds.iter().map(ToString::to_string).collect();
    assert_eq!(seeds, ["a.example:4000", "[2001:db8::1]:4001"]);
    for key in KEYS.iter().filter(|key| key.default.is_some_and(|default| !default.is_empty())) {
        let variable = (key.env(), key.default.unwrap().to_owned());
        let config = RawConfig::new().env_from([variable]).build().unwrap();
        assert_eq!(config.entry(key.name).unwrap().origin, Origin::Env(key.env()));
    }
}

#[test]
fn all_errors_are_reported_with_key_value_rule_and_source() {
    let file = "[membership]\nprotocol_periot = \"1s\"\nindirect_count = 99\n[node]\nport = 1\n[quic]\nkeep_alive = \"2h\"\n";
    let raw = RawConfig::new()
        .file("/nowhere/macula.toml")
        .text("m.toml", file)
        .env_from(env(&[("MACULA_ROUTING_K", "many"), ("MACULA_ROUTNG_ALPHA", "3")]))
        .set("log.level", "loud");
    let found = errors(raw);
    let expected = [
        "/nowhere/macula.toml: cannot be read: ",
        "m.toml:2: unknown key `membership.protocol_periot`; did you mean `membership.protocol_period`?",
        "m.toml:5: unknown key `node.port`",
        "unknown key `MACULA_ROUTNG_ALPHA`; did you mean `MACULA_ROUTING_ALPHA`?",
        "m.toml:7: `quic.keep_alive` is \"2h\": expected a duration from 100ms to 1h",
        "m.toml:3: `membership.indirect_count` is 99: expected a number of members from 0 to 16",
        "environment variable MACULA_ROUTING_K: `routing.k` is \"many\": expected a number of nodes from 1 to 64",
        "program: `log.level` is \"loud\": expected a level",
    ];
    for part in expected {
        assert!(found.iter().any(|error| error.contains(part)), "{part:?} is not in {found:#?}");
    }
    assert_eq!(found.len(), expected.len(), "{found:#?}");
}

#[test]
fn constraint_error_names_the_key_that_was_set() {
    let found = errors(RawConfig::new().set("membership.protocol_period", "5s"));
    assert_eq!(found.len(), 1);
    let blamed =
        "program: `membership.protocol_period` is \"5s\": `membership.suspect_timeout`: it must be at least";
    assert!(found[0].starts_with(blamed), "{found:#?}");
    for (key, value, missing) in [
        ("quic.cert_file", "c.pem", "quic.key_file"),
        ("quic.crl_file", "r.pem", "quic.ca_file"),
        ("quic.ca_file", "a.pem", "quic.cert_file"),
    ] {
        let found = errors(RawConfig::new().set(key, value));
        assert!(found.len() == 1 && found[0].contains(missing), "{found:#?}");
    }
    assert_eq!(errors(RawConfig::new().set("routing.k", 2u32)).len(), 1);
}

#[test]
fn malformed_files_report_line_numbers() {
    let found = errors(RawConfig::new().text("m.toml", "[node]\nname = \n"));
    assert!(found[0].starts_with("m.toml:2: not valid TOML"), "{found:#?}");
    for (written, right) in
        [("True", "true"), ("5s", "\"5s\""), ("“edge”", "\"edge\""), ("edge # mine", "\"edge\"")]
    {
        let found = errors(RawConfig::new().text("m.toml", &format!("[node]\nname = {written}\n")));
        assert!(found[0].ends_with(&format!("; write it as {right}")), "{found:#?}");
    }
    let found =
        errors(RawConfig::new().text("m.toml", "name = \"x\"\n[node.name]\nfirst = 1\n[log]\nlevel = true"));
    assert!(found[0].starts_with("m.toml:1: unknown key `name`; did you mean `node.name`?"), "{found:#?}");
    assert!(found.iter().any(|error| error.starts_with("m.toml:2: `node.name` is a table")), "{found:#?}");
    assert!(found.iter().any(|error| error.starts_with("m.toml:5: `log.level` is true")), "{found:#?}");
}

#[test]
fn short_duration_without_unit_warns() {
    let file = "[rpc]\ndefault_timeout = 10\n[platform]\nsession_ttl = 500\n[membership]\nprotocol_period = \"20ms\"\n";
    let config = RawConfig::new().text("m.toml", file).env_from(env(&[("MACULA_PUBSUB_CACHE_TTL", "300")]));
    let expected = [
        "environment variable MACULA_PUBSUB_CACHE_TTL: `pubsub.cache_ttl`: 300 without a unit is 300ms; write 300s for seconds",
        "m.toml:2: `rpc.default_timeout`: 10 without a unit is 10ms; write 10s for seconds",
    ];
    assert_eq!(config.build().unwrap().warnings(), expected);
}

#[test]
fn sizes_beyond_4_gib_are_exact_on_disk_and_saturate_in_memory() {
    let keys = ["durable.bytes_max", "state.disk_max", "gateway.queue_disk_bytes_max", "state.memory_max"];
    let config = keys.iter().fold(RawConfig::new(), |raw, key| raw.set(key, "8GiB")).build().unwrap();
    assert_eq!(config.durable.bytes_max, 8 << 30);
    assert_eq!([config.state.disk_max, config.gateway.queue_disk_bytes_max], [8 << 30; 2]);
    assert_eq!(config.state.memory_max, usize::try_from(8_u64 << 30).unwrap_or(usize::MAX));
}

#[test]
fn empty_unknown_section_warns() {
    let config = RawConfig::new().text("m.toml", "[rpc]\n\n[console]\n[rpcs]\n").build().unwrap();
    let expected = [
        "m.toml:3: there is no section `[console]`",
        "m.toml:4: there is no section `[rpcs]`; did you mean `[rpc]`?",
    ];
    assert_eq!(config.warnings(), expected);
}

#[test]
fn duplicate_keys_and_sections_are_explained() {
    let found =
        errors(RawConfig::new().text("m.toml", "[node]\nname = \"a\"\nname = \"b\"\n[log]\n[node]\n"));
    let expected = [
        "m.toml:3: not valid TOML: duplicate key; the key is already set above: remove one of the two lines",
        "m.toml:5: not valid TOML: duplicate key; the section is already defined above: move these keys there",
    ];
    assert_eq!(found, expected);
    let found = errors(RawConfig::new().text("m.toml", "[node]\nna me = \"a\"\n"));
    assert!(!found[0].contains("write it as"), "the value itself is valid: {found:?}");
}

#[test]
fn conflicting_seed_variables_warn() {
    let config = |alias: &str| {
        let variables = env(&[("MACULA_BOOTSTRAP_SEEDS", "a.example:1"), ("MACULA_SEEDS", alias)]);
        RawConfig::new().env_from(variables).build().unwrap()
    };
    assert_eq!(config("[\"a.example:1\"]").warnings(), [""; 0]);
    let both = config("b.example:1");
    assert_eq!(both.get("bootstrap.seeds").unwrap().to_string(), r#"["b.example:1"]"#);
    let [warning] = both.warnings() else { panic!("{:?}", both.warnings()) };
    assert!(warning.contains("MACULA_BOOTSTRAP_SEEDS is ignored: MACULA_SEEDS sets"), "{warning}");
}

#[test]
fn container_platform_variables_are_not_errors() {
    let environment = env(&[
        ("MACULA_SERVICE_HOST", "10.0.0.1"),
        ("MACULA_NODE_PORT", "udp://10.0.0.1:4000"),
        ("MACULA_NODE_PORT_4000_UDP_ADDR", "10.0.0.1"),
        ("MACULA_UPDATE_DOCS", "1"),
        ("PATH", "/bin"),
    ]);
    let config = RawConfig::new().env_from(environment).build().unwrap();
    assert_eq!(config.warnings().len(), 2, "{:?}", config.warnings());
    assert!(config.warnings().iter().all(|warning| warning.contains("MACULA_NODE_PORT")));
}

#[test]
fn only_valid_changes_to_live_keys_are_applied() {
    let mut config = Config::default();
    let entry = config.set("rpc.default_timeout", "750ms").unwrap();
    assert_eq!((entry.value.to_string(), entry.origin), ("\"750ms\"".into(), Origin::Runtime));
    assert_eq!(config.rpc.default_timeout, Duration::from_millis(750));

    assert!(matches!(
        config.set("quic.mtu_max", 1400u16),
        Err(ConfigError::Fixed { key: "quic.mtu_max", .. })
    ));
    assert!(matches!(config.set("rpc.default_timeout", "soon"), Err(ConfigError::Invalid { .. })));
    assert_eq!(config.rpc.default_timeout, Duration::from_millis(750));
    let unknown = config.set("rpc.default_timout", "1s").unwrap_err().to_string();
    assert!(unknown.ends_with("did you mean `rpc.default_timeout`?"), "{unknown}");
}

#[test]
fn errors_redact_passwords() {
    for address in ["http://anna:hunter2@127.0.0.1:4318", "https://anna:hunter2@127.0.0.1:4318"] {
        let error = RawConfig::new().set("log.traces", address).build().unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:4318") && !error.contains("hunter2"), "{error}");
    }
    for url in
        ["http://a/write?u=anna&p=hunter2", "http://anna@a/write?p=hunter2", "http://a/?u=a@b&p=hunter2"]
    {
        let error = RawConfig::new().set("history.export_url", url).build().unwrap_err();
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}

#[test]
fn configured_id_must_match_key() {
    let id = NodeId::from_bytes([5; 32]);
    assert_eq!(Config::default().check_id(id), Ok(()));
    let config = RawConfig::new().set("node.id", id.to_string()).build().unwrap();
    assert_eq!(config.check_id(id), Ok(()));
    let error = config.check_id(NodeId::from_bytes([6; 32])).unwrap_err().to_string();
    assert!(error.starts_with("program: `node.id` is"), "{error}");
}

#[test]
fn reference_example_equals_defaults() {
    let page = reference_page();
    let (_, file) = page.split_once("```toml\n").unwrap();
    let file = file.strip_suffix("```\n").unwrap();
    let config = RawConfig::new().text("complete.toml", file).build().unwrap();
    assert_eq!(*config, *Config::default());
}

#[test]
fn reference_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
    let page = reference_page();
    if std::env::var_os("MACULA_UPDATE_DOCS").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        written == page,
        "docs/reference/configuration.md is out of date: run this test with MACULA_UPDATE_DOCS=1"
    );
}

#[test]
fn toml_syntax_is_accepted_from_all_sources() {
    let variables =
        env(&[("MACULA_SEEDS", "[\"a.example:1\", \"[::1]:2\"]"), ("MACULA_LOG_LEVEL", "\"debug\"")]);
    let mut config = RawConfig::new().env_from(variables).build().unwrap();
    assert_eq!(config.get("bootstrap.seeds").unwrap().to_string(), r#"["a.example:1", "[::1]:2"]"#);
    assert_eq!(config.log.level, "debug");
    config.set("bootstrap.seeds", "[::1]:2").unwrap();
    assert_eq!(config.get("bootstrap.seeds").unwrap().to_string(), r#"["[::1]:2"]"#);
    for entry in config.entries().into_iter().filter(|entry| entry.runtime) {
        let same = config.set(entry.key.name, entry.value.to_string()).unwrap();
        assert_eq!(same.value, entry.value, "a displayed value can be set again");
    }
}

#[test]
fn special_characters_are_escaped_as_toml() {
    let config = RawConfig::new().set("node.data_dir", "/a \"b\"\\c\u{7}").build().unwrap();
    let shown = config.get("node.data_dir").unwrap().to_string();
    assert_eq!(shown, r#""/a \"b\"\\c\u0007""#);
    let again = RawConfig::new().set("node.data_dir", shown).build().unwrap();
    assert_eq!(again.node.data_dir, config.node.data_dir);
}

#[test]
fn windows_encodings_and_line_endings_are_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let text = "\u{feff}[node]\r\nname = \"edge\"\r\n[rpc]\r\ncache_enabled = \"True\"\r\ndefault_timeout = \"1m30s\"\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in [("utf8.toml", text.as_bytes()), ("utf16.toml", &utf16)] {
        let file = temp.path().join(name);
        std::fs::write(&file, bytes).unwrap();
        let config = RawConfig::new().file(&file).build().unwrap();
        assert_eq!((&*config.node.name, config.rpc.default_timeout), ("edge", Duration::from_secs(90)));
    }
    let returns = temp.path().join("returns.toml");
    std::fs::write(&returns, text.replace("\r\n", "\r")).unwrap();
    assert_eq!(RawConfig::new().file(&returns).build().unwrap().node.name, "edge");
    let found = errors(RawConfig::new().text("m.toml", "[node]\nname\u{a0}= \"x\"\n"));
    assert!(found[0].contains("whitespace that TOML does not allow (\\u{a0})"), "{found:?}");
    let latin = temp.path().join("latin.toml");
    std::fs::write(&latin, b"[node]\nname = \"\xE9\"\n").unwrap();
    let found = errors(RawConfig::new().file(&latin));
    assert!(found[0].ends_with("line 2 is not UTF-8: save it as UTF-8"), "{found:?}");
}

#[test]
fn quotes_and_whitespace_in_variables_are_ignored() {
    let variables = env(&[
        ("MACULA_RPC_DEFAULT_TIMEOUT", "\"1s\" "),
        ("MACULA_NODE_NAME", "'edge'\r"),
        ("MACULA_ROUTING_K", "\"7\""),
        ("MACULA_RPC_CACHE_ENABLED", "False"),
        ("MACULA_LOG_LEVEL", "WARN"),
        ("MACULA_RPC_CACHE_BYTES_MAX", "8MB"),
        ("MACULA_SEEDS", "\"a.example:1, b.example:2\""),
        ("MACULA_QUIC_CA_FILE", "\"\""),
    ]);
    let config = RawConfig::new().env_from(variables).build().unwrap();
    assert_eq!((&*config.node.name, config.rpc.default_timeout), ("edge", Duration::from_secs(1)));
    assert_eq!((config.routing.k, config.rpc.cache_enabled, &*config.log.level), (7, false, "warn"));
    assert_eq!((config.rpc.cache_bytes_max, config.bootstrap.seeds.len()), (8_000_000, 2));
    assert_eq!(config.quic.ca_file, None);
}

#[test]
fn windows_path_with_accidental_escapes_is_rejected() {
    let found = errors(RawConfig::new().text("node.toml", r#"node.data_dir = "C:\temp\new""#));
    assert!(found.len() == 1 && found[0].contains("double each backslash"), "{found:?}");
}

#[test]
fn paths_are_relative_to_file_and_variables_need_a_section() {
    let file = "[quic]\nkey_file = \"node.key\"\n";
    let config = RawConfig::new().text("/etc/macula/node.toml", file).build().unwrap();
    assert_eq!(config.quic.key_file.as_deref(), Some(std::path::Path::new("/etc/macula/node.key")));
    let found = errors(RawConfig::new().env_from(env(&[("MACULA_CA_FILE", "ca.pem")])));
    let expected = "environment variable MACULA_CA_FILE: unknown key `MACULA_CA_FILE`; did you mean `MACULA_QUIC_CA_FILE`?";
    assert_eq!(found, [expected]);
}

proptest! {
    #[test]
    fn seed_parser_rejects_exactly_the_text_that_is_redacted(text in "(macula1|[a-z2-7]{9}|[a-z2-7]{30}|[.:]|\n|> ){0,12}") {
        let is_redacted = Ticket::redact(text.trim()) != text.trim();
        prop_assert_eq!(text.parse::<Seed>() == Err(SeedError::Ticket), is_redacted);
    }
}

#[test]
fn advertised_entries_may_be_names_and_change_at_run_time() {
    let mut config = Config::default();
    config.set("node.advertise", "home.example.org, 192.0.2.1:4000, 192.0.2.2").unwrap();
    assert_eq!(config.node.advertise, ["192.0.2.1:4000".parse::<std::net::SocketAddr>().unwrap()]);
    let ports: Vec<_> = config.advertised().iter().map(macula_discovery::AdvertisedAddr::port).collect();
    assert_eq!(ports, [None, Some(4000), None]);
}

#[test]
fn relay_rates_are_optional_sizes() {
    let config = RawConfig::new().set("relay.rate_bytes_max", "2MiB").build().unwrap();
    assert_eq!((config.relay.rate_bytes_max, config.relay.rate_total_bytes_max), (Some(2 << 20), None));
}
