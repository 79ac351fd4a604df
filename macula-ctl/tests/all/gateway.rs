//! Gateway listeners, client authentication and the related commands.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use macula_gateway::testing::probe::{Connect, frame, remaining_length, text};
use macula_testkit::TIMEOUT;
use macula_testkit::blocking::wait_until;
use serde_json::{Value, json};

#[cfg(target_os = "linux")]
use crate::docs::blocks;
use crate::support::{NodeProcess, User};

const MANUAL: &str = include_str!("../../../docs/reference/gateway.md");

/// MQTT 3.1.1 CONNACK return codes (§3.2.2.3).
const ACCEPTED: u8 = 0;
const WRONG: [u8; 2] = [4, 5];

/// A minimal MQTT 3.1.1 client.
pub(crate) struct Device(TcpStream);

/// Returns the CONNECT of a clean session, optionally with a user name and password.
fn clean<'a>(id: &'a str, login: Option<(&'a str, &'a str)>) -> Connect<'a> {
    let (user, password) = login.unzip();
    Connect { level: 4, user, password: password.unwrap_or_default(), ..Connect::new(id) }
}

/// Builds a CONNECT packet (§3.1).
pub(crate) fn hello(id: &str, login: Option<(&str, &str)>) -> Vec<u8> {
    clean(id, login).encode()
}

impl Device {
    /// Sends `connect`, and returns the client with the CONNACK's flags and return code.
    fn open(addr: &str, connect: Connect<'_>) -> (Self, [u8; 2]) {
        let mut device = Self(TcpStream::connect(addr).unwrap());
        device.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        device.0.write_all(&connect.encode()).unwrap();
        let [0x20, flags, code] = device.packet()[..] else { panic!("expected CONNACK") };
        (device, [flags, code])
    }

    /// Connects with optional credentials, and returns the client and the CONNACK return code.
    pub(crate) fn connect(addr: &str, id: &str, login: Option<(&str, &str)>) -> (Self, u8) {
        let (device, [_, code]) = Self::open(addr, clean(id, login));
        (device, code)
    }

    /// Connects with a persistent session, and returns whether the session was present.
    fn connect_persistent(addr: &str, id: &str) -> (Self, bool) {
        Self::resume(addr, id, None)
    }

    /// Like [`connect_persistent`](Self::connect_persistent), optionally with a user name and password.
    pub(crate) fn resume(addr: &str, id: &str, login: Option<(&str, &str)>) -> (Self, bool) {
        let (device, [flags, code]) = Self::open(addr, Connect { clean_start: false, ..clean(id, login) });
        assert_eq!(code, ACCEPTED);
        (device, flags == 1)
    }

    /// Sends a packet with the given first byte (§2.2).
    fn send(&mut self, first: u8, body: &[u8]) {
        self.0.write_all(&frame(first, body)).unwrap();
    }

    /// Publishes a retained value at QoS 1, and waits for its acknowledgement.
    pub(crate) fn retain(&mut self, topic: &str, payload: &str) {
        self.send(0x33, &[text(topic), vec![0, 1], payload.into()].concat());
        assert_eq!(self.packet(), [0x40, 0, 1]);
    }

    /// Subscribes at QoS 1 (§3.8).
    pub(crate) fn subscribe(&mut self, filter: &str) {
        self.send(0x82, &[vec![0, 1], text(filter), vec![1]].concat());
        assert_eq!(self.packet(), [0x90, 0, 1, 1]);
    }

    /// Receives and acknowledges a short QoS 1 message (§3.3). Returns its topic and payload.
    pub(crate) fn receive(&mut self) -> (String, String) {
        let packet = self.packet();
        assert_eq!(packet[0] & 0xf6, 0x32, "expected a QoS 1 PUBLISH");
        let (topic, rest) = packet[3..].split_at(usize::from(packet[2]));
        let (packet_id, payload) = rest.split_at(2);
        self.send(0x40, packet_id);
        (String::from_utf8_lossy(topic).into(), String::from_utf8_lossy(payload).into())
    }

    /// Reads a packet, omitting its length field.
    pub(crate) fn packet(&mut self) -> Vec<u8> {
        let mut packet = vec![self.byte()];
        let mut field = Vec::new();
        let length = loop {
            field.push(self.byte());
            if let Some(length) = remaining_length(&field) {
                break length;
            }
        };
        packet.resize(1 + length, 0);
        self.0.read_exact(&mut packet[1..]).unwrap();
        packet
    }

    fn byte(&mut self) -> u8 {
        let mut byte = [0];
        self.0.read_exact(&mut byte).unwrap();
        byte[0]
    }

    /// Waits until the gateway closes the connection.
    fn ends(mut self) {
        let mut rest = Vec::new();
        match self.0.read_to_end(&mut rest) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "it is still connected"),
        }
    }
}

/// Returns the address of a node's MQTT listener.
pub(crate) fn mqtt(user: &User, node: &str) -> String {
    let status = user.json(&["--node", node, "status"]);
    let doors = status["doors"].as_array().cloned().unwrap_or_default();
    let listener = doors.iter().find(|listener| listener["key"] == "gateway.mqtt").expect("the port is open");
    listener["addr"].as_str().unwrap().to_owned()
}

pub(crate) fn start(user: &User, name: &str, env: &[(&str, &str)]) -> NodeProcess {
    let args = ["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"];
    user.launch(name, &args, &[&[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")][..], env].concat())
}

#[test]
fn listener_opens_moves_and_closes_at_run_time() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let set = |value: &str| user.ctl(&["config", "set", "gateway.mqtt", value]);
    assert_eq!(user.json(&["status"])["doors"], Value::Null, "the listener is off by default");
    assert_eq!(set("127.0.0.1:0").code(), 0);
    let first = mqtt(&user, "node");
    let (device, answer) = Device::connect(&first, "thermostat", None);
    assert_eq!(answer, ACCEPTED);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let refused = set(&taken.local_addr().unwrap().to_string());
    assert_eq!(refused.code(), 9, "{}", refused.stderr());
    assert!(refused.stderr().contains("`gateway.mqtt`"), "{}", refused.stderr());
    TcpStream::connect(mqtt(&user, "node")).expect("the old listener is still open");

    assert_eq!(set("").code(), 0);
    assert_eq!(user.json(&["status"])["doors"], Value::Null);
    device.ends();
}

#[test]
fn rejected_config_change_keeps_sessions() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let addr = mqtt(&user, "node");
    let (mut device, _) = Device::connect_persistent(&addr, "thermostat");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = taken.local_addr().unwrap().to_string();
    let missing = user.home().join("missing.toml");
    for (key, value) in
        [("gateway.mqtt_ws", busy.as_str()), ("security.policy_file", missing.to_str().unwrap())]
    {
        let refused = user.ctl(&["config", "set", "gateway.anonymous", "never", key, value]);
        assert_ne!(refused.code(), 0, "{key}");
        device.subscribe("room");
    }
    assert!(Device::connect_persistent(&addr, "thermostat").1, "the session is still there");
}

#[test]
fn port_in_use_is_reported_at_startup() {
    let user = User::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = user.command(&["start", "--listen", "127.0.0.1:0"]);
    command.env("MACULA_GATEWAY_MQTT", taken.local_addr().unwrap().to_string());
    let ended = command.output().unwrap();
    let printed = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(9), "{printed}");
    assert!(printed.contains("`gateway.mqtt`") && printed.contains("choose another port"), "{printed}");
}

#[test]
fn passwords_admit_users_until_removed() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let addr = mqtt(&user, "node");
    let answer = |login| Device::connect(&addr, "x", login).1;
    assert_eq!(answer(Some(("anna", "any"))), ACCEPTED, "no users are configured yet");

    let added = user.ctl_with(&["user", "add", "anna"], b"secret\r\n");
    assert_eq!(added.code(), 0, "{}", added.stderr());
    assert_eq!(user.json(&["user", "list"]), json!([{ "name": "anna" }]));
    let (anna, accepted) = Device::connect(&addr, "phone", Some(("anna", "secret")));
    assert_eq!(accepted, ACCEPTED);
    for wrong in [("anna", "Secret"), ("anna", ""), ("ben", "secret")] {
        assert!(WRONG.contains(&answer(Some(wrong))), "{wrong:?}");
    }
    let clients = user.json(&["clients"]);
    let hers = clients.as_array().unwrap().iter().find(|client| client["user"] == "anna").unwrap();
    assert_eq!((&hers["client"], &hers["from"]), (&json!("phone"), &json!("127.0.0.1")));
    assert!(user.metric("node", "macula_gateway_refused_total", "wrong_password") >= 3.0);

    assert_eq!(user.ctl(&["user", "remove", "anna"]).code(), 0);
    anna.ends();
    assert!(WRONG.contains(&answer(Some(("anna", "secret")))));
    assert_eq!(user.ctl(&["user", "remove", "anna"]).code(), 4);
}

/// Waits until `clients --all` on `node` has a response from the gateway `id` that satisfies `is`.
fn wait_for_gateway(user: &User, node: &str, id: &str, is: impl Fn(&Value) -> bool) -> Value {
    user.wait_for(&["--node", node, "clients", "--all"], "the gateway's response", |found| {
        found["gateways"]
            .as_array()
            .unwrap()
            .iter()
            .any(|gateway| gateway["node"] == id && is(&gateway["error"]))
    })
}

#[test]
fn clients_of_other_gateways_are_listed_and_disconnected() {
    let user = User::new();
    let house = start(&user, "house", &[]);
    let shed = user.start("shed", &["--join", &house.addr()]);
    assert_eq!(user.ctl(&["--node", "shed", "config", "set", "gateway.mqtt", "127.0.0.1:0"]).code(), 0);
    let addr = mqtt(&user, "shed");
    let (mut lamp, _) = Device::connect(&addr, "lamp", None);
    lamp.subscribe("home/Küche/+");
    let (_pump, _) = Device::connect(&addr, "pump", None);
    let id = shed.id();

    let found = wait_for_gateway(&user, "house", &id, Value::is_null);
    let listed = &found["clients"][0];
    assert_eq!((&listed["client"], &listed["node"]), (&json!("lamp"), &json!(id)), "{found}");
    assert_eq!(listed["version"], "3.1.1");
    assert_eq!(
        listed["patterns"],
        json!([{ "pattern": "home.Küche.*", "qos": 1, "filter": "home/Küche/+" }])
    );
    assert!(user.ctl(&["--node", "house", "clients", "--subscriptions"]).stdout().contains("home.Küche.*"));
    for command in ["registrations", "survey"] {
        let shown = user.ctl(&["--node", "shed", command]).stdout();
        assert!(!shown.contains("gateway.sessions"), "{shown}");
    }

    let disconnect = |client: &str| {
        user.ctl(&["--node", "house", "clients", "disconnect", "anonymous", "--client", client, "--all"])
    };
    assert_eq!(disconnect("lamp").code(), 0);
    lamp.ends();
    assert_eq!(disconnect("unknown").code(), 4);
    user.wait_for(&["--node", "shed", "clients"], "only the pump", |clients| {
        clients.as_array().unwrap().len() == 1 && clients[0]["client"] == "pump"
    });

    shed.kill();
    wait_for_gateway(&user, "house", &id, |error| error["code"] == "unreachable");
}

#[test]
fn clients_are_listed_with_their_filters_keep_alive_expiry_and_will() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let will = Some("lamp/Küche 1.0");
    let connect =
        Connect { keep_alive_secs: 45, clean_start: false, will, will_retain: true, ..clean("lamp", None) };
    let (mut lamp, _) = Device::open(&mqtt(&user, "node"), connect);
    let filters = ["$own/#", "$share/workers/jobs/+", "+", "/a//*", "a.b", "x/-_41"];
    for filter in filters {
        lamp.subscribe(filter);
    }
    let assert_filters = || {
        let table = user.ctl(&["clients", "--subscriptions"]).stdout();
        let mut shown: Vec<_> = table.lines().skip(1).filter_map(|row| row.split(' ').next_back()).collect();
        shown.sort_unstable();
        assert_eq!(shown, filters, "{table}");
    };
    assert_filters();
    let found = user.wait_for(&["clients"], "the lamp", |clients| clients[0]["client"] == "lamp");
    assert_eq!(found[0]["keep_alive_s"], 45);
    assert_eq!(
        found[0]["will"],
        json!({ "topic": will, "bytes": 3, "qos": 1, "retain": true, "delay_s": 0 })
    );
    for command in [&["clients"][..], &["clients", "--all"]] {
        let table = user.ctl(command).stdout();
        assert!(["45s", "3650d", "lamp/Küche 1.0"].iter().all(|cell| table.contains(cell)), "{table}");
    }

    drop(lamp);
    let found = user.wait_for(&["clients"], "the published will", |clients| {
        clients[0]["from"].is_null() && clients[0]["will"].is_null()
    });
    assert_eq!(found[0]["keep_alive_s"], Value::Null);
    assert_eq!(found[0]["session_expiry_s"], 3650 * 86_400);
    assert_filters();
}

#[test]
fn only_operators_administer_the_clients_of_a_closed_mesh() {
    let user = User::new();
    assert_eq!(user.ctl(&["mesh", "create", "home"]).code(), 0);
    let server = start(&user, "node", &[]);
    let _invited = ["sensor", "operator"].map(|role| {
        let ticket = user.ctl(&["--node", "node", "invite", "--role", role]).stdout();
        user.start(role, &["--join", ticket.trim()])
    });
    let (lamp, _) = Device::connect(&mqtt(&user, "node"), "lamp", None);
    let id = server.id();

    let refused = wait_for_gateway(&user, "sensor", &id, |error| error["code"] == "forbidden");
    assert_eq!(refused["clients"], json!([]));
    let disconnect =
        |node: &str| user.ctl(&["--node", node, "clients", "disconnect", "anonymous", "--gateway", &id]);
    assert_eq!(disconnect("sensor").code(), 6);
    let found = wait_for_gateway(&user, "operator", &id, Value::is_null);
    assert_eq!(found["clients"][0]["client"], "lamp");
    assert_eq!(disconnect("operator").code(), 6);
    assert_eq!(user.ctl(&["--node", "node", "config", "set", "admin.remote", "change"]).code(), 0);
    assert_eq!(disconnect("sensor").code(), 6);
    assert_eq!(disconnect("operator").code(), 0);
    lamp.ends();
}

#[test]
fn password_requirement_and_disconnect_are_configurable() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let addr = mqtt(&user, "node");
    let (device, answer) = Device::connect(&addr, "thermostat", None);
    assert_eq!(answer, ACCEPTED);
    let gone = user.ctl(&["clients", "disconnect", "anonymous", "--client", "thermostat"]);
    assert_eq!(gone.code(), 0, "{}", gone.stderr());
    device.ends();
    assert_eq!(user.ctl(&["clients", "disconnect", "nobody"]).code(), 4);

    let (device, _) = Device::connect(&addr, "thermostat", None);
    assert_eq!(user.ctl(&["config", "set", "gateway.anonymous", "never"]).code(), 0);
    device.ends();
    assert!(WRONG.contains(&Device::connect(&addr, "thermostat", None).1));
}

#[test]
fn mosquitto_password_file_is_read_and_bad_lines_reported() {
    let user = User::new();
    let file = user.home().join("passwords");
    let anna = "anna:$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==";
    std::fs::write(&file, format!("\u{feff}{anna}\r\nben:plain\r\n")).unwrap();
    let _node = start(&user, "node", &[("MACULA_GATEWAY_USERS_FILE", file.to_str().unwrap())]);
    let addr = mqtt(&user, "node");
    assert_eq!(Device::connect(&addr, "x", Some(("anna", "secret"))).1, ACCEPTED);
    let health = user.json(&["health"]);
    let checks = health["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == "gateway").unwrap();
    assert!(check["message"].as_str().unwrap().contains("line 2: the password of `ben`"), "{check}");

    let offline = user.ctl_with(&["user", "add", "ben", "--file", file.to_str().unwrap()], b"other");
    assert_eq!(offline.code(), 0, "{}", offline.stderr());
    wait_until("ben can sign in", || Device::connect(&addr, "x", Some(("ben", "other"))).1 == ACCEPTED);
}

#[test]
fn password_argument_is_not_echoed() {
    let refused = User::new().ctl(&["user", "add", "carl", "hunter2"]);
    assert_eq!(refused.code(), 2);
    assert!(
        refused.stderr().contains("standard input") && !refused.stderr().contains("hunter2"),
        "{refused:?}"
    );
}

#[test]
fn missing_users_file_is_rejected() {
    let user = User::new();
    let missing = user.home().join("pasword_file");
    let missing = missing.to_str().unwrap();
    let checked =
        user.command(&["config", "check"]).env("MACULA_GATEWAY_USERS_FILE", missing).output().unwrap();
    assert!(!checked.status.success() && String::from_utf8_lossy(&checked.stdout).contains("pasword_file"));

    let _node = start(&user, "node", &[]);
    assert_eq!(user.ctl_with(&["user", "add", "anna"], b"secret").code(), 0);
    let refused = user.ctl(&["config", "set", "gateway.users_file", missing]);
    assert!(refused.code() == 2 && refused.stderr().contains("pasword_file"), "{}", refused.stderr());
    assert_eq!(Device::connect(&mqtt(&user, "node"), "x", Some(("anna", "secret"))).1, ACCEPTED);
}

#[test]
fn removed_user_is_rejected_when_the_command_returns() {
    let user = User::new();
    let file = user.home().join("passwords");
    let file = file.to_str().unwrap();
    assert_eq!(user.ctl_with(&["user", "add", "anna", "--file", file], b"secret").code(), 0);
    let _node = start(&user, "node", &[("MACULA_GATEWAY_USERS_FILE", file)]);
    let (anna, answer) = Device::connect(&mqtt(&user, "node"), "phone", Some(("anna", "secret")));
    assert_eq!(answer, ACCEPTED);
    assert_eq!(user.ctl(&["user", "remove", "anna", "--file", file]).code(), 0);
    assert_eq!(user.json(&["clients"]), json!([]));
    anna.ends();
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs openssl"]
fn client_certificate_replaces_a_password_needs_openssl() {
    let user = User::new();
    let made = blocks(MANUAL, "sh").find(|script| script.contains("-CAkey")).unwrap();
    let made = Command::new("sh").args(["-ec", made]).current_dir(user.home()).output();
    let made = made.unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let authority = user.home().join("ca.pem");
    let env = [
        ("MACULA_GATEWAY_ANONYMOUS", "never"),
        ("MACULA_GATEWAY_CLIENT_CA_FILE", authority.to_str().unwrap()),
    ];
    let _node = start(&user, "node", &env);
    let addr = mqtt(&user, "node");
    assert!(WRONG.contains(&Device::connect(&addr, "phone", None).1));

    let mut client = Command::new("openssl");
    client.args(["s_client", "-quiet", "-connect", &addr, "-cert", "anna.pem", "-key", "anna.key"]);
    let client = client.current_dir(user.home()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = client.stderr(Stdio::null()).spawn().unwrap();
    client.stdin.as_mut().unwrap().write_all(&hello("phone", None)).unwrap();
    let mut answer = [0; 4];
    client.stdout.as_mut().unwrap().read_exact(&mut answer).unwrap();
    assert_eq!(answer, [0x20, 2, 0, ACCEPTED]);
    assert_eq!(user.json(&["clients"])[0]["user"], "anna");

    let another = "openssl req -x509 -newkey ed25519 -nodes -keyout new.key -out new.pem -subj /CN=New";
    assert!(
        user.shell(&format!("{another} && cat new.pem ca.pem >both.pem")).output().unwrap().status.success()
    );
    let trust = |file: &str| {
        let file = user.home().join(file);
        assert_eq!(user.ctl(&["config", "set", "gateway.client_ca_file", file.to_str().unwrap()]).code(), 0);
    };
    trust("both.pem");
    // PINGREQ and PINGRESP (§3.12) show that adding an authority keeps connections open.
    client.stdin.as_mut().unwrap().write_all(&[0xc0, 0]).unwrap();
    client.stdout.as_mut().unwrap().read_exact(&mut answer[..2]).unwrap();
    assert_eq!(answer[..2], [0xd0, 0]);
    trust("new.pem");
    user.wait_for(&["clients"], "disconnected", |clients| clients == &json!([]));
    client.kill().unwrap();
    client.wait().unwrap();
}

#[test]
fn policy_denials_are_counted() {
    let user = User::new();
    let policy = user.home().join("policy.toml");
    std::fs::write(&policy, "[user.anonymous]\npublish = [\"home.door\"]\n").unwrap();
    let _node = start(&user, "node", &[("MACULA_SECURITY_POLICY_FILE", policy.to_str().unwrap())]);
    let (mut device, _) = Device::connect(&mqtt(&user, "node"), "thermostat", None);
    // SUBSCRIBE to `home/door` (§3.8), which the policy does not allow.
    device.0.write_all(b"\x82\x0e\0\x01\0\x09home/door\0").unwrap();
    let mut answer = [0; 5];
    device.0.read_exact(&mut answer).unwrap();
    assert_eq!(answer, [0x90, 3, 0, 1, 0x80]);
    assert!(user.metric("node", "macula_gateway_refused_total", "forbidden") >= 1.0);
    user.wait_for_log("node", "the policy denied a client's request");
}

#[test]
fn clients_are_disconnected_when_the_node_stops() {
    let user = User::new();
    let node = start(&user, "node", &[]);
    let (device, _) = Device::connect(&mqtt(&user, "node"), "thermostat", None);
    let stopped = Instant::now();
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    device.ends();
    assert!(stopped.elapsed() < Duration::from_secs(10));
    drop(node);
}

/// Builds a QoS 0 PUBLISH packet (§3.3).
fn message(topic: &str, payload: &str) -> Vec<u8> {
    frame(0x30, &[&text(topic), payload.as_bytes()].concat())
}

#[test]
fn fast_client_is_throttled_without_loss() {
    let user = User::new();
    let _node = start(&user, "node", &[("MACULA_GATEWAY_RATE_MESSAGES_MAX", "100")]);
    let addr = mqtt(&user, "node");
    let (mut greedy, _) = Device::connect(&addr, "greedy", None);
    let (mut modest, _) = Device::connect(&addr, "modest", None);
    let (mut all, _) = Device::connect(&addr, "all", None);
    all.subscribe("load/#");
    modest.subscribe("home/#");
    // The burst allowance covers 5 s of messages, and the rest take up to a second.
    let began = Instant::now();
    for number in 0..600 {
        greedy.0.write_all(&message("load/a", &number.to_string())).unwrap();
    }
    modest.0.write_all(&message("home/a", "on")).unwrap();
    assert!(modest.packet().ends_with(b"on"));
    for number in 0..600 {
        assert!(all.packet().ends_with(format!("load/a{number}").as_bytes()), "{number}");
    }
    assert!(began.elapsed() > Duration::from_millis(800), "{:?}", began.elapsed());
    let clients = user.json(&["clients"]);
    let paused = |id: &str| {
        let client = clients.as_array().unwrap().iter().find(|client| client["client"] == id).unwrap();
        client["paused_ms"].as_u64().unwrap()
    };
    // On a busy machine, part of that time passes before the messages arrive.
    assert!(paused("greedy") > 0 && paused("modest") == 0, "{clients}");
    assert!(user.metric("node", "macula_gateway_paused_seconds_total", "mqtt") > 0.0);
}

#[test]
fn large_retained_value_on_a_long_topic_survives_its_gateway() {
    let user = User::new();
    let launch = |name: &str, join: &[&str]| {
        let args = [&["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"], join].concat();
        let env = [("MACULA_GATEWAY_MQTT", "127.0.0.1:0"), ("MACULA_PUBSUB_PAYLOAD_BYTES_MAX", "4MiB")];
        user.launch(name, &args, &env)
    };
    let a = launch("a", &[]);
    let seed = a.addr();
    let _others = ["b", "c"].map(|name| launch(name, &["--join", seed.as_str()]));
    wait_until("the other nodes are replicas", || {
        user.ctl(&["--node", "a", "state", "set", "ready", "yes", "--keepers", "2"]).code() == 0
    });
    let topic = ["θερμοκρασίαδώματος"; 32].join("/");
    let picture: Vec<u8> = (0..=250_u8).cycle().take(2 << 20).collect();
    let (mut camera, _) = Device::connect(&mqtt(&user, "a"), "camera", None);
    camera.send(0x33, &[text(&topic), vec![0, 7], picture.clone()].concat());
    assert_eq!(camera.packet(), [0x40, 0, 7]);
    a.kill();

    for node in ["b", "c"] {
        let (mut viewer, _) = Device::connect(&mqtt(&user, node), node, None);
        viewer.subscribe(&topic);
        let packet = viewer.packet();
        let (head, payload) = packet.split_at(1 + text(&topic).len() + 2);
        assert_eq!(head[0], 0x33, "expected a retained message at QoS 1 on {node}");
        assert!(head[1..].starts_with(&text(&topic)) && payload == picture.as_slice(), "{node}");
    }
}

#[cfg(unix)]
#[test]
fn retained_changes_by_a_node_without_a_gateway_reach_clients_after_an_outage() {
    let user = User::new();
    let house = start(&user, "house", &[]);
    let _server = user.start("server", &["--join", &house.addr()]);
    user.wait_for_members("server", 2);
    let on_server = |args: &[&str]| {
        let outcome = user.ctl(&[&["--node", "server"], args].concat());
        assert_eq!(outcome.code(), 0, "{}", outcome.stderr());
    };
    let packet = |first: u8, topic: &str, payload: &str| [vec![first], text(topic), payload.into()].concat();
    let topics = ["home/attic", "home/door", "home/window"];
    for topic in topics {
        on_server(&["publish", topic, "closed", "--retain"]);
    }
    let (mut display, _) =
        Device::open(&mqtt(&user, "house"), Connect { keep_alive_secs: 0, ..clean("display", None) });
    display.subscribe("home/#");
    for topic in topics {
        assert_eq!(display.packet(), packet(0x31, topic, "closed"));
    }

    house.signal("STOP");
    user.wait_for_members("server", 1);
    on_server(&["retained", "home/door", "--clear"]);
    on_server(&["publish", "home/window", "open", "--retain"]);
    house.signal("CONT");

    let mut received = [display.packet(), display.packet()];
    received.sort();
    assert_eq!(received, [packet(0x30, "home/door", ""), packet(0x30, "home/window", "open")]);
}

#[test]
fn stored_will_is_discarded_when_its_user_returns_under_a_new_client_id() {
    let user = User::new();
    let node = start(&user, "node", &[]);
    assert_eq!(user.ctl_with(&["user", "add", "zigbee"], b"secret").code(), 0);
    let login = Some(("zigbee", "secret"));
    let announce = |id| {
        let connect = Connect {
            will: Some("bridge/state"),
            will_payload: "offline",
            will_retain: true,
            ..clean(id, login)
        };
        let (mut bridge, [_, code]) = Device::open(&mqtt(&user, "node"), connect);
        assert_eq!(code, ACCEPTED);
        bridge.send(0x33, &[text("bridge/state"), vec![0, 7], "online".into()].concat());
        assert_eq!(bridge.packet(), [0x40, 0, 7]);
        bridge
    };
    let _first = announce("first");
    // A persistent session's SUBACK waits for the store, which writes the earlier will no later than that.
    Device::resume(&mqtt(&user, "node"), "logger", login).0.subscribe("other");
    node.kill();

    let _node = start(&user, "node", &[]);
    let second = announce("second");
    user.wait_for_log("node", "discarded a will");
    let (mut watcher, _) = Device::connect(&mqtt(&user, "node"), "watcher", login);
    watcher.subscribe("bridge/state");
    assert_eq!(watcher.receive().1, "online");
    drop(second);
    assert_eq!(watcher.receive().1, "offline");
}

#[test]
fn session_moves_between_gateways_without_a_policy_rule() {
    let user = User::new();
    let policy = user.home().join("policy.toml");
    std::fs::write(&policy, "[everybody]\nsubscribe = [\"home.#\"]\npublish = [\"home.#\"]\n").unwrap();
    let env = [("MACULA_SECURITY_POLICY_FILE", policy.to_str().unwrap())];
    let first = start(&user, "a", &env);
    let addr = first.addr();
    let args = ["start", "--name", "b", "--listen", "127.0.0.1:0", "-o", "ndjson", "--join", &*addr];
    let _b = user.launch("b", &args, &[&[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")][..], &env].concat());
    let here = mqtt(&user, "a");
    let there = mqtt(&user, "b");
    let mut probes = 0;
    wait_until("the gateways know each other", || {
        probes += 1;
        let probe = format!("probe{probes}");
        drop(Device::connect_persistent(&here, &probe));
        Device::connect_persistent(&there, &probe).1
    });
    let (mut device, _) = Device::connect_persistent(&here, "thermostat");
    device.subscribe("home/door");
    drop(device);
    let (mut device, was_there) = Device::connect_persistent(&there, "thermostat");
    assert!(was_there, "its session has moved");
    assert_eq!(user.ctl(&["--node", "a", "publish", "home.door", "open"]).code(), 0);
    assert!(device.packet().ends_with(b"open"));
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs openssl"]
fn rejected_certificate_gets_a_reason_needs_openssl() {
    let user = User::new();
    let script =
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -days 30 -subj /CN=House
openssl req -newkey rsa:2048 -nodes -keyout anna.key -out anna.csr -subj /CN=anna
openssl x509 -req -in anna.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out anna.pem -days 30
# OpenSSL 3.2 and later create version 1 certificates only on request.
openssl x509 -in anna.pem -noout -text | grep -q 'Version: 1 ' ||
  openssl req -config /dev/null -x509v1 -in anna.csr -CA ca.pem -CAkey ca.key -out anna.pem -days 30
openssl x509 -in anna.pem -noout -text";
    let made = Command::new("sh").args(["-ec", script]).current_dir(user.home()).output().unwrap();
    assert!(
        String::from_utf8_lossy(&made.stdout).contains("Version: 1 "),
        "not a version 1 certificate: {made:?}"
    );
    let authority = user.home().join("ca.pem");
    let env = [
        ("MACULA_GATEWAY_ANONYMOUS", "never"),
        ("MACULA_GATEWAY_CLIENT_CA_FILE", authority.to_str().unwrap()),
    ];
    let _node = start(&user, "node", &env);
    let mut client = Command::new("openssl");
    let addr = mqtt(&user, "node");
    client.args(["s_client", "-quiet", "-connect", &addr, "-cert", "anna.pem", "-key", "anna.key"]);
    let client = client.current_dir(user.home()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = client.stderr(Stdio::null()).spawn().unwrap();
    // Use an MQTT 5 CONNECT (§3.1), since only that version supports a reason string.
    client.stdin.as_mut().unwrap().write_all(b"\x10\x0e\0\x04MQTT\x05\x02\0\x3c\0\0\x01a").unwrap();
    let mut answer = Vec::new();
    client.stdout.as_mut().unwrap().read_to_end(&mut answer).unwrap();
    client.wait().unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains("X.509 version 1") && answer.contains("-extfile"), "{answer}");
    user.wait_for_log("node", "rejected a client certificate");
}
