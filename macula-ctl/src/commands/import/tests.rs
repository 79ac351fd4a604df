//! Conversions of configurations that need no running node.

use std::fs;
use std::path::Path;

use super::{config_text, convert};
use crate::cli::PathMapping;
use crate::error::CliError;

const HASH: &str = "$6$c2FsdA==$aGFzaA==";

/// The generated files by name, and the notes, with `DIR` for the directory of the input.
struct Imported {
    files: Vec<(String, String)>,
    notes: Vec<String>,
}

impl Imported {
    fn file(&self, name: &str) -> &str {
        self.files.iter().find(|file| file.0 == name).map_or("", |file| file.1.as_str())
    }

    /// Returns the value of a key in the configuration.
    fn value(&self, key: &str) -> Option<&str> {
        let prefix = format!("{key} = ");
        let value = self.file("macula.toml").lines().find_map(|line| line.strip_prefix(prefix.as_str()));
        value.map(|value| value.trim_matches('"'))
    }

    /// Returns the entries of `gateway.listeners`.
    fn listeners(&self) -> Vec<&str> {
        let strings = self.file("macula.toml").split('"');
        strings.filter(|text| text.starts_with("mqtt") && text.contains(' ')).collect()
    }

    #[track_caller]
    fn assert_note(&self, place: &str, words: &str) {
        let is_noted = self.notes.iter().any(|note| note.contains(place) && note.contains(words));
        assert!(is_noted, "no note on {place} says `{words}`: {:#?}", self.notes);
    }
}

/// Converts `conf`, with `files` beside it and a password file named `passwd`. `/container` and `C:\mosquitto` are
/// mapped to them.
fn try_import(conf: &str, files: &[(&str, &str)]) -> Result<Imported, CliError> {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let shown = root.to_str().unwrap();
    let passwords = format!("anna:{HASH}\nben:{HASH}\n");
    for (name, content) in [("mosquitto.conf", conf), ("passwd", passwords.as_str())].iter().chain(files) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content.replace("DIR", shown)).unwrap();
    }
    let paths =
        ["/container", r"C:\mosquitto"].map(|from| PathMapping { from: from.into(), to: root.into() });
    let (conversion, _) = convert(&root.join("mosquitto.conf"), root, &paths)?;
    let mut files =
        vec![("macula.toml".to_owned(), config_text(&conversion, root, None).replace(shown, "DIR"))];
    for file in &conversion.files {
        let name = file.path.file_name().unwrap().to_str().unwrap();
        files.push((name.to_owned(), file.content.replace(shown, "DIR")));
    }
    let notes = conversion.notes.iter().map(|note| note.to_string().replace(shown, "DIR")).collect();
    Ok(Imported { files, notes })
}

fn import(conf: &str, files: &[(&str, &str)]) -> Imported {
    try_import(conf, files).unwrap()
}

fn import_acl(acl: &str) -> Imported {
    import("listener 1883 0.0.0.0\npassword_file passwd\nacl_file acl\n", &[("acl", acl)])
}

#[test]
fn debian_default_serves_anonymous_clients_on_loopback() {
    let conf = "pid_file /run/mosquitto/mosquitto.pid\n\npersistence true\n\
                log_dest file /var/log/mosquitto/mosquitto.log\ninclude_dir DIR/conf.d\n";
    let imported = import(conf, &[("conf.d/README", "Any files placed in this directory")]);
    assert_eq!(imported.value("mqtt"), Some("127.0.0.1:1883"));
    if std::net::UdpSocket::bind("[::1]:0").is_ok() {
        assert_eq!(imported.listeners(), ["mqtt [::1]:1883"]);
        let imported = import("listener 1883 ::\nallow_anonymous true\n", &[]);
        assert_eq!(imported.value("mqtt"), Some("[::1]:1883"));
        imported.assert_note(":1: listener", "only ::1");
    }
    assert_eq!(imported.value("anonymous"), Some("local"));
    assert_eq!(imported.value("users_file"), None);
    assert_eq!(imported.value("defer_retained_sync"), Some("true"));
    imported.assert_note("DIR/mosquitto.conf:3: persistence", "not sessions");
    assert_eq!(imported.notes.len(), 1, "the places of mosquitto's own files concern no client");
}

#[test]
fn included_files_are_read_in_order_and_not_recursively() {
    let files = [
        ("conf.d/a.conf", "\u{feff}listener 1884 0.0.0.0 # house\r\nallow_anonymous true \r\n"),
        ("conf.d/B.conf", "allow_anonymous false\npassword_file passwd\ninclude_dir nested\n"),
        ("conf.d/c.conf.disabled", "allow_anonymous true\n"),
        ("nested/d.conf", "allow_anonymous true\n"),
    ];
    let imported = import("include_dir conf.d\n", &files);
    assert_eq!(imported.value("mqtt"), Some("0.0.0.0:1884"));
    assert_eq!(imported.value("anonymous"), Some("never"));
    imported.assert_note("B.conf:3: include_dir", "ignores");
}

#[test]
fn configuration_from_windows_is_mapped_and_includes_files_in_any_case() {
    let files = [("more/USERS.CONF", "listener 1884\r\npassword_file C:\\mosquitto\\passwd\r\n")];
    let imported = import("include_dir C:\\mosquitto\\more\r\n", &files);
    assert!(imported.file("users").contains("anna:"), "{:?}", imported.notes);
}

#[test]
fn docker_paths_are_found_beside_the_configuration() {
    let conf = "persistence_location /mosquitto/data/\nlistener 1883\nsocket_domain ipv4\n\
                listener 9001 0.0.0.0\nprotocol websockets\npassword_file /mosquitto/config/passwd\n";
    let imported = import(conf, &[]);
    assert_eq!(imported.value("mqtt"), Some("0.0.0.0:1883"));
    assert_eq!(imported.value("mqtt_ws"), Some("0.0.0.0:9001"));
    assert_eq!(imported.value("origins"), Some("[\"*\"]"));
    assert_eq!(imported.value("anonymous"), Some("never"), "local clients need a password too");
    assert_eq!(imported.file("users"), format!("anna:{HASH}\nben:{HASH}\n"));
}

#[test]
fn unknown_plugin_keeps_its_listeners_but_admits_no_client() {
    let tls = "cafile chain.pem\ncertfile chain.pem\nkeyfile key.pem\nrequire_certificate false\n";
    let conf = format!(
        "protocol mqtt\nuser root\nauth_plugin /usr/share/mosquitto/go-auth.so\nauth_opt_jwt_secret hunter2\n\
         allow_anonymous true\npassword_file passwd\nlistener 1883\nlistener 1884\nprotocol websockets\n\
         listener 8883\nprotocol mqtt\n{tls}listener 8884\nprotocol websockets\n{tls}"
    );
    let imported = import(&conf, &[("chain.pem", ""), ("key.pem", "")]);
    for (key, port) in [("mqtt", ":1883"), ("mqtt_ws", ":1884"), ("mqtt_tls", ":8883")] {
        assert!(imported.value(key).unwrap().ends_with(port), "{key}");
    }
    assert!(
        matches!(imported.listeners()[..], [entry] if entry.starts_with("mqtt_ws_tls ") && entry.ends_with(":8884"))
    );
    assert_eq!(imported.value("key_file"), Some("DIR/key.pem"));
    assert_eq!(imported.value("client_ca_file"), None, "`cafile` alone admits no certificates");
    assert_eq!(imported.value("anonymous"), Some("never"));
    assert_eq!((imported.value("users_file"), imported.file("users")), (Some("DIR/users"), ""));
    imported.assert_note(":3: auth_plugin", "admit no client");
    imported.assert_note(":3: auth_plugin", "`macula_ctl user add NAME --file DIR/users`");
    assert!(!imported.notes.concat().contains("hunter2"));
}

#[test]
fn home_assistant_add_on_keeps_its_logins() {
    let conf = "auth_plugin /usr/share/mosquitto/go-auth.so\nauth_opt_backends files,http\n\
                auth_opt_files_password_path /missing/pw\nauth_opt_http_host 127.0.0.1\n\
                auth_opt_http_superuser_uri /superuser\nlistener 1883 0.0.0.0\n";
    let files = [("pw", "addons:PBKDF2$sha512$100000$c2FsdA==$aGFzaA==\n")];
    let imported = import(conf, &files);
    assert_eq!(imported.file("users"), "addons:$7$100000$c2FsdA==$aGFzaA==\n");
    assert_eq!(imported.value("anonymous"), Some("never"));
    imported.assert_note(":1: auth_plugin", "`macula_ctl user add NAME --file DIR/users`");
    assert_eq!(imported.notes.len(), 1, "{:#?}", imported.notes);

    import(conf, &[]).assert_note(":3: auth_opt_files_password_path", "Copy it");
    for line in ["auth_opt_disable_superuser true", "auth_opt_http_register user", "plugin other.so"] {
        assert_eq!(import(&format!("{conf}{line}\n"), &files).file("users"), "", "{line}");
    }
}

#[test]
fn restrictions_without_an_equivalent_fail_closed() {
    let open = "port 1884\nbind_address 0.0.0.0\nallow_anonymous true\n";
    assert_eq!(import(open, &[]).value("anonymous"), Some("always"));
    for line in ["clientid_prefixes secure-", "acl_fiel acl", "global_plugin dynsec.so"] {
        let imported = import(&format!("{open}{line}\n"), &[]);
        assert_eq!(imported.value("anonymous"), Some("never"), "{line}");
        imported.assert_note(":4: ", "no client");
    }
    for line in ["mount_point guests/", "psk_hint house", "bind_interface eth0", "require_certificate true"] {
        let imported = import(&format!("{open}{line}\n"), &[]);
        assert_eq!(imported.value("mqtt"), None, "{line}");
        imported.assert_note(":4: ", "not opened");
    }
}

#[test]
fn listeners_keep_their_own_methods_and_anonymous_rules() {
    let files = [
        ("acl", "topic secret\npattern read own/%u\n"),
        ("guests", "topic read open\npattern write tele/%c\n"),
    ];
    let local = "per_listener_settings true\nlistener 1883 127.0.0.1\nallow_anonymous true\n";
    let remote = "listener 1883 192.0.2.1\npassword_file passwd\nacl_file acl\n";
    let imported = import(&format!("{local}{remote}"), &files);
    assert_eq!(imported.listeners(), ["mqtt 192.0.2.1:1883 password", "mqtt 127.0.0.1:1883 anonymous"]);
    assert_eq!((imported.value("mqtt"), imported.value("anonymous")), (None, Some("never")));
    let expected = r##"
[all_users]
subscribe = ["own/{user}"]

[user."anonymous"]
publish = ["#"]
subscribe = ["#"]
"##;
    assert!(imported.file("policy.toml").ends_with(expected), "{}", imported.file("policy.toml"));
    assert!(imported.notes.is_empty(), "{:#?}", imported.notes);

    let imported = import(&format!("{local}acl_file guests\n{remote}"), &files);
    let expected = r#"
[user."anna"]
subscribe = ["own/{user}"]

[user."anonymous"]
publish = ["tele/{client}"]
subscribe = ["open"]

[user."ben"]
subscribe = ["own/{user}"]
"#;
    let policy = imported.file("policy.toml");
    assert!(policy.ends_with(expected) && !policy.contains("all_users"), "{policy}");
    imported.assert_note(":5: listener", "only users in its password file");
}

#[test]
fn listeners_lose_the_methods_that_would_grant_more() {
    let other = format!("dora:{HASH}\n");
    let files = [("acl", ""), ("other", other.as_str()), ("wide", "pattern #\n")];
    let first = "per_listener_settings true\nlistener 1883 0.0.0.0\npassword_file passwd\nacl_file wide\n\
                 listener 1884 0.0.0.0\n";
    for (second, note) in [
        ("password_file other\n", "`sort -u -t: -k1,1 DIR/passwd DIR/other >passwords`"),
        ("password_file passwd\nacl_file acl\n", "Name the same `acl_file`"),
        ("password_file passwd\nplugin other.so\n", "not opened"),
        ("", "not opened"),
    ] {
        let imported = import(&format!("{first}{second}"), &files);
        assert_eq!(imported.value("mqtt"), Some("0.0.0.0:1883"), "{second}");
        assert!(imported.listeners().is_empty() && !imported.file("users").contains("dora"), "{second}");
        imported.assert_note(":5: listener", note);
    }
    let imported = import(&format!("{first}password_file other\nallow_anonymous true\n"), &files);
    assert_eq!(imported.listeners(), ["mqtt 0.0.0.0:1883 password", "mqtt 0.0.0.0:1884 anonymous"]);
    let imported = import(&format!("{first}password_file passwd\n"), &files);
    assert_eq!(imported.listeners(), ["mqtt 0.0.0.0:1884"]);
    imported.assert_note(":5: listener", "applies to its users too");
}

#[test]
fn listener_that_loses_its_client_id_rules_is_reported() {
    let conf = "password_file passwd\nacl_file acl\nallow_anonymous true\nlistener 1883 0.0.0.0\n\
                listener 1884 0.0.0.0\nuse_username_as_clientid true\n";
    let imported = import(conf, &[("acl", "pattern write tele/%c\n")]);
    assert!(imported.file("policy.toml").contains("tele/{user}"));
    imported.assert_note(":4: listener", "`%c` in the ACL file stands for the user name");
}

#[test]
fn client_certificates_neither_replace_nor_admit_passwords() {
    let files = [("ca.pem", ""), ("crl.pem", ""), ("chain.pem", ""), ("key.pem", "")];
    let conf = "password_file passwd\nlistener 8883 0.0.0.0\ncertfile chain.pem\nkeyfile key.pem\n\
                cafile ca.pem\ncrlfile crl.pem\nrequire_certificate true\n";
    assert_eq!(import(conf, &files).listeners(), ["mqtt_tls 0.0.0.0:8883 password require_certificate"]);
    let imported = import(&format!("{conf}use_identity_as_username true\n"), &files);
    assert_eq!(imported.listeners(), ["mqtt_tls 0.0.0.0:8883 certificate"]);
    assert_eq!(imported.value("client_ca_file"), Some("DIR/ca.pem"));
    assert_eq!(imported.value("client_crl_file"), Some("DIR/crl.pem"));
    assert_eq!(imported.file("users"), "");
}

#[test]
fn certificate_chain_is_completed_from_the_authorities() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
    let [leaf, key, middle, root] =
        ["server.pem", "server.key", "server-intermediate.pem", "server-root.pem"]
            .map(|name| fs::read_to_string(samples.join(name)).unwrap());
    let full = format!("{leaf}{middle}");
    let bundle = format!("{root}{middle}");
    let import_tls = |lines: &str, sibling: &str| {
        let files = [
            ("cert.pem", leaf.as_str()),
            ("key.pem", key.as_str()),
            ("chain.pem", bundle.as_str()),
            ("root.pem", root.as_str()),
            ("hashed/0123abcd.0", middle.as_str()),
            ("fullchain.pem", sibling),
        ];
        import(&format!("listener 8883 0.0.0.0\ncertfile cert.pem\nkeyfile key.pem\n{lines}"), &files)
    };

    let imported = import_tls("cafile chain.pem\n", &full);
    assert_eq!(imported.value("cert_file"), Some("DIR/fullchain.pem"));
    imported.assert_note(":2: certfile", "Renewals must update");
    for lines in ["cafile chain.pem\n", "capath hashed\n"] {
        // This `fullchain.pem` begins with another certificate.
        let imported = import_tls(lines, &bundle);
        assert_eq!(imported.value("cert_file"), Some("DIR/server-chain.pem"), "{lines}");
        assert_eq!(imported.file("server-chain.pem"), full, "{lines}");
        imported.assert_note(":2: certfile", "At each renewal");
    }
    for (lines, expected) in [
        ("cafile root.pem\n", "DIR/cert.pem"),
        ("cafile chain.pem\ncertfile fullchain.pem\n", "DIR/fullchain.pem"),
    ] {
        let imported = import_tls(lines, &full);
        assert_eq!(imported.value("cert_file"), Some(expected));
        assert!(imported.notes.is_empty(), "{:#?}", imported.notes);
    }
    import_tls("cafile key.pem\n", "").assert_note(":2: certfile", "may be incomplete");
    import_tls("keyfile root.pem\n", "").assert_note(":4: keyfile", "not opened");
}

#[test]
fn unusable_password_entries_are_reported_without_their_secrets() {
    let passwords = format!(" anna : {HASH} \r\nben:hunter2\nanonymous:{HASH}\ndora:{HASH}\ndora:$6$x$y\n");
    let imported = import("password_file users.txt\n", &[("users.txt", passwords.as_str())]);
    assert_eq!(imported.file("users"), format!("anna:{HASH}\n"));
    for line in 2..=4 {
        imported.assert_note(&format!("users.txt:{line}:"), "cannot sign in");
    }
    assert!(!imported.notes.concat().contains("hunter2"));
}

#[test]
fn acl_rules_reach_only_their_users() {
    let imported = import_acl(
        "topic read open/#\nuser anna\ntopic write  my room/+\ntopic deny v1.0\npattern write tele/%u/%c\n\
         user anonymous\ntopic secret\nuser ben\ntopic read #\n",
    );
    let expected = r##"
[all_users]
publish = ["tele/{user}/{client}"]

[user."anna"]
deny_publish = ["v1-_2e0"]
deny_subscribe = ["v1-_2e0"]
publish = ["my room/+"]

[user."anonymous"]
subscribe = ["open/#"]

[user."ben"]
subscribe = ["+/#"]
"##;
    assert!(imported.file("policy.toml").ends_with(expected), "{}", imported.file("policy.toml"));
    imported.assert_note("acl:6: user", "reserved");
}

#[test]
fn forbidden_subscriptions_are_acknowledged_if_there_is_an_acl_file() {
    let key = "acknowledge_forbidden_subscriptions";
    assert_eq!(import_acl("topic write tele/#\n").value(key), Some("true"));
    assert_eq!(import("password_file passwd\n", &[]).value(key), None);
}

#[test]
fn narrowed_acl_rules_are_reported() {
    let imported = import_acl(
        "pattern read a/#\npattern deny a/b\npattern write dev-%c\npattern write by-%u\n\
         user anna\ntopic read #\ntopic read $SYS/broker/uptime\n",
    );
    imported.assert_note("acl:3: pattern", "allows nothing");
    imported.assert_note("acl:6: topic", "line 2 now overrides it");
    assert!(!imported.notes.concat().contains("acl:7:"), "{:#?}", imported.notes);
    assert!(imported.file("policy.toml").ends_with("[user.\"ben\"]\npublish = [\"by-ben\"]\n"));
}

#[test]
fn leading_wildcards_exclude_dollar_topics_unless_they_replace_a_denied_level() {
    let imported =
        import_acl("pattern read $a/#\npattern deny $%c/+\nuser anna\ntopic write +\ntopic write +/{x}/+\n");
    let expected = r#"
[all_users]
deny_subscribe = ["*.*"]
subscribe = ["$a/#"]

[user."anna"]
publish = [
  "+",
  "+.-_7bx-_7d.*",
]
"#;
    assert!(imported.file("policy.toml").ends_with(expected), "{}", imported.file("policy.toml"));
}

#[test]
fn only_bridge_states_are_writable_in_sys() {
    let imported =
        import_acl("user anna\ntopic $SYS/#\ntopic write $SYS/broker/uptime\ntopic write $SYSTEM/#\n");
    let expected = "publish = [\"$SYS/broker/connection/+/state\"]\nsubscribe = [\"$SYS/#\"]\n";
    assert!(imported.file("policy.toml").ends_with(expected), "{}", imported.file("policy.toml"));
}

#[test]
fn bridges_keep_their_mappings_and_hide_their_passwords() {
    let conf = "connection my.cloud\naddress broker.example.org:8883 spare.example.org\n\
                bridge_cafile ca.pem\nremote_username house\nremote_password a # secret\n\
                remote_clientid h1\nnotifications false\ntopic # both 1 \"\" house/ # all\ntopic \"a b\"\n\
                connection keyed\naddress old.example.org\nbridge_psk 00\ntopic #\n";
    let imported = import(conf, &[("ca.pem", "")]);
    let expected = r##"[bridge.my-cloud]
url = "mqtts://broker.example.org:8883"
certificate_file = "DIR/ca.pem"
user = "house"
password_file = "DIR/bridge-my-cloud.password"
client_id = "h1"
failover = true
queue_qos0 = false
topics = [
  { filter = "a b", direction = "out", qos = 0, prefix_there = "house/", queue = false },
  { filter = "#", direction = "both", qos = 1, prefix_there = "house/" },
]
"##;
    assert_eq!(imported.file("links.toml"), expected);
    assert_eq!(imported.file("bridge-my-cloud.password"), "a # secret\n");
    imported.assert_note(":2: address", "only the first");
    imported.assert_note(":12: bridge_psk", "not converted");
}

/// Imports a bridge with these lines.
fn import_bridge(lines: &str) -> Imported {
    import(&format!("connection c\naddress broker.example.org\n{lines}"), &[("ca.pem", "")])
}

#[test]
fn overlapping_topic_lines_take_the_first_prefix_and_the_most_specific_qos() {
    for (lines, expected) in [
        ("topic # both 1\ntopic a/# both 2\n", &["a/# both 2", "# both 1"][..]),
        ("topic # out 1\ntopic a/# out 2 \"\" x/\n", &["a/# out 2 x/", "# out 1"]),
        ("topic a/+ out 1\ntopic +/b out 2 \"\" x/\n", &["a/b out 1 x/", "+/b out 2 x/", "a/+ out 1"]),
        ("topic # out 1 l/ r/\ntopic l/a out 2\n", &["a out 2 l/ r/", "# out 1 l/ r/"]),
        ("topic a out 2\ntopic a out 1\n", &["a out 1"]),
        ("topic # out 1\ntopic $SYS/# out 2\ntopic a in 2\n", &["# out 1", "$SYS/# out 2", "a in 2"]),
    ] {
        let imported = import_bridge(lines);
        let values = |table: &str| {
            let pairs = table.split_once(" }").unwrap().0.split(", ");
            pairs
                .map(|pair| pair.split_once(" = ").unwrap().1.trim_matches('"'))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let mappings: Vec<String> = imported.file("links.toml").split("{ ").skip(1).map(values).collect();
        assert_eq!(mappings, expected, "{lines}");
        assert!(imported.notes.is_empty(), "{:#?}", imported.notes);
    }
    import_bridge("topic # in 1\ntopic cmd/# in 0\n").assert_note(":3: topic", "lower QoS");
}

#[test]
fn bridges_queue_what_mosquitto_queues() {
    let unqueued = "queue = false";
    let no_qos0 = "queue_qos0 = false";
    let limited = "queue_messages_max = 50";
    for (lines, expected) in [
        ("topic a out 0\n", &[unqueued][..]),
        ("topic a in 0\nmax_queued_messages 50\n", &[]),
        ("topic a both 1\n", &[no_qos0]),
        ("topic a out 0\nqueue_qos0_messages true\n", &[]),
        ("topic a out 1\ncleansession true\nqueue_qos0_messages true\n", &[unqueued]),
        ("topic a out 1\ncleansession true\nlocal_cleansession false\n", &[no_qos0]),
        ("topic a out 1\nlocal_cleansession true\nmax_queued_messages 50\n", &[unqueued]),
        ("topic a out 1\nmax_queued_messages 50\n", &[no_qos0, limited]),
    ] {
        let imported = import_bridge(lines);
        let mut found = vec![unqueued, no_qos0, limited];
        found.retain(|key| imported.file("links.toml").contains(key));
        assert_eq!(found, expected, "{lines}");
    }
    import_bridge("topic a out 1\nmax_queued_messages 50\n").assert_note(":4: max_queued_messages", "newest");
}

#[test]
fn bridges_to_aws_are_paced() {
    let key = "messages_per_second_max = 100";
    let aws = import_bridge("address a1b2-ats.iot.eu-west-1.amazonaws.com:8883\ntopic a\n");
    assert!(aws.file("links.toml").contains(key));
    let other = import_bridge("address ec2-1.compute.amazonaws.com\ntopic a\n");
    assert!(!other.file("links.toml").contains(key));
}

#[test]
fn insecure_bridge_is_told_how_to_pin() {
    let tls = "topic a\nbridge_cafile ca.pem\nbridge_insecure";
    import_bridge(&format!("{tls} true\n")).assert_note(":5: bridge_insecure", "`certificate_file`");
    assert!(import_bridge(&format!("{tls} false\n")).notes.is_empty());
}

#[test]
fn unconvertible_lines_affect_only_their_part() {
    let conf = "allow_anonymous true\npersistent_client_expiration soon\nlistener 1883 0.0.0.0\n\
                listener 8883 0.0.0.0\ncertfile /container/missing.pem\nkeyfile passwd\n\
                connection one\naddress a.example.org\ntopic $share/g/jobs in\ntopic kept\nkeepalive_interval 30s\n\
                connection two\naddress b.example.org\nbridge_cafile missing.pem\ntopic #\n";
    let imported = import(conf, &[]);
    assert_eq!((imported.value("mqtt"), imported.value("mqtt_tls")), (Some("0.0.0.0:1883"), None));
    let links = imported.file("links.toml");
    assert!(links.contains("kept") && links.contains("\"30s\"") && !links.contains("b.example"), "{links}");
    imported.assert_note(":2: persistent_client_expiration", "needs a number");
    imported.assert_note(":5: certfile", "not opened, because this line names DIR/missing.pem");
    imported.assert_note(":9: topic", "shared subscription");
    imported.assert_note(":14: bridge_cafile", "--map-path");
}

#[test]
fn plugins_for_password_and_acl_files_equal_the_directives() {
    let passwords = "/usr/lib/mosquitto_password_file.so\nplugin_opt_password_file passwd\n";
    let acl = "/usr/lib/mosquitto_acl_file.so\nplugin_opt_acl_file acl\n";
    let listener = "listener 1883 0.0.0.0\n";
    let rules = "user anna\ntopic home/#\n";
    let loaded = format!(
        "plugin_load pw {passwords}plugin_load rules {acl}{listener}plugin_use pw\nplugin_use rules\n"
    );
    for conf in [
        format!("{listener}plugin {passwords}plugin {acl}"),
        format!("per_listener_settings true\nglobal_plugin {passwords}{listener}plugin {acl}"),
        loaded.clone(),
    ] {
        let imported = import(&conf, &[("acl", rules)]);
        assert_eq!(imported.files, import_acl(rules).files, "{conf}");
        assert!(imported.notes.is_empty(), "{:#?}", imported.notes);
    }

    let conf = format!("{loaded}listener 1884 127.0.0.1\nlistener_allow_anonymous true\n");
    let imported = import(&conf, &[("acl", rules)]);
    assert_eq!(imported.listeners(), ["mqtt 0.0.0.0:1883 password", "mqtt 127.0.0.1:1884 anonymous"]);
    let imported = import(&format!("{loaded}acl_file other\n"), &[("acl", rules), ("other", "")]);
    assert_eq!(imported.value("mqtt"), None);
    imported.assert_note(":7: plugin_use", "second password file or ACL file");
    let conf = format!("{listener}allow_anonymous true\nplugin /usr/lib/mosquitto_acl_file.so\n");
    assert_eq!(import(&conf, &[]).value("anonymous"), Some("never"), "the plugin's rules are unknown");
}

#[test]
fn limits_are_converted() {
    let conf = "listener 1883\nmax_connections 50\nmax_queued_messages 200\nmessage_size_limit 2000000\n\
                persistent_client_expiration 2w\nmax_queued_bytes 10\n";
    let imported = import(conf, &[]);
    let keys =
        ["clients_max", "queue_messages_max", "payload_bytes_max", "session_expiry_max", "queue_bytes_max"];
    assert_eq!(keys.map(|key| imported.value(key).unwrap()), ["50", "200", "2000000", "14d", "65536"]);
    imported.assert_note(":6: max_queued_bytes", "out of range");
    assert_eq!(import("persistent_client_expiration 90s\n", &[]).value("session_expiry_max"), Some("90s"));
}

#[test]
fn mistakes_are_reported_with_their_line() {
    for (conf, acl, place) in [
        ("\nallow_anonymous yes\n", "", "mosquitto.conf:2:"),
        ("acl_file missing\n", "", "mosquitto.conf:1:"),
        ("acl_file acl\nper_listener_settings true\n", "", "mosquitto.conf:2:"),
        ("topic #\n", "", "mosquitto.conf:1:"),
        ("acl_file acl\n", "topic a\ntopic my room\n", "acl:2:"),
        ("acl_file acl\n", "topic deny a/#/b\n", "acl:1:"),
    ] {
        let error = try_import(conf, &[("acl", acl)]).err().expect(conf);
        assert!(error.to_string().contains(place), "{conf}: {error}");
    }
}

#[test]
fn carriage_returns_as_line_ends_are_named_as_the_cause() {
    let passwords = format!("anna:{HASH}\rben:{HASH}\r");
    for (conf, content, place) in [
        ("# house\rlistener 1883\r", "", "mosquitto.conf:1:"),
        ("acl_file other\n", "topic a\r\nuser anna\rtopic b\r", "other:2:"),
        ("password_file other\n", passwords.as_str(), "other:1:"),
    ] {
        let error = try_import(conf, &[("other", content)]).err().expect(conf).to_string();
        assert!(error.contains(place) && error.contains("carriage return"), "{error}");
    }
    assert_eq!(import("listener 1884 0.0.0.0\r\r\n", &[]).value("mqtt"), Some("0.0.0.0:1884"));
}
