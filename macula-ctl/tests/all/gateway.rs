//! Clients that are no nodes: where they come in, who gets in, and what operators see of them.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::docs::blocks;
use crate::support::{NodeProcess, PATIENCE, User};

const MANUAL: &str = include_str!("../../../docs/GATEWAY.md");

/// Answers to an MQTT 3.1.1 client that wants in (§3.2.2.3).
const ACCEPTED: u8 = 0;
const WRONG: [u8; 2] = [4, 5];

/// A connection by MQTT 3.1.1, as simple devices make it.
pub(crate) struct Device(TcpStream);

/// The first packet of a client (§3.1).
fn hello(id: &str, login: Option<(&str, &str)>) -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat();
    let flags = if login.is_some() { 0b1100_0010 } else { 0b0000_0010 };
    let mut body = [text("MQTT"), vec![4, flags, 0, 60], text(id)].concat();
    for part in login.iter().flat_map(|(name, password)| [name, password]) {
        body.extend(text(part));
    }
    [&[0x10, body.len() as u8][..], &body].concat()
}

impl Device {
    /// Connects with a user's name and password, and returns the answer as well.
    fn connect(addr: &str, id: &str, login: Option<(&str, &str)>) -> (Self, u8) {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(&hello(id, login)).unwrap();
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer[..2], [0x20, 2], "it is a CONNACK");
        (Self(stream), answer[3])
    }

    /// Connects for a session that outlives the connection. Returns whether there was one.
    fn come_back(addr: &str, id: &str) -> (Self, bool) {
        Self::resume(addr, id, None)
    }

    /// Like [`come_back`](Self::come_back), optionally with a user name and password.
    pub(crate) fn resume(addr: &str, id: &str, login: Option<(&str, &str)>) -> (Self, bool) {
        let mut hello = hello(id, login);
        // Without the flag for a clean session.
        hello[9] &= !0b10;
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(&hello).unwrap();
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!((answer[..2].to_vec(), answer[3]), (vec![0x20, 2], ACCEPTED));
        (Self(stream), answer[2] == 1)
    }

    /// Subscribes at QoS 1 to a filter of less than 100 bytes (§3.8).
    fn subscribe(&mut self, filter: &str) {
        let length = filter.len() as u8;
        let packet = [&[0x82, length + 5, 0, 1, 0, length][..], filter.as_bytes(), &[1]].concat();
        self.0.write_all(&packet).unwrap();
        assert_eq!(self.packet(), [0x90, 0, 1, 1]);
    }

    /// Receives and acknowledges a short QoS 1 message (§3.3). Returns its topic and payload.
    pub(crate) fn receive(&mut self) -> (String, String) {
        let packet = self.packet();
        assert_eq!(packet[0] & 0xf6, 0x32, "it is a PUBLISH at QoS 1");
        let (topic, rest) = packet[3..].split_at(usize::from(packet[2]));
        let (packet_id, payload) = rest.split_at(2);
        self.0.write_all(&[&[0x40, 2], packet_id].concat()).unwrap();
        (String::from_utf8_lossy(topic).into(), String::from_utf8_lossy(payload).into())
    }

    /// The next packet of less than 128 bytes, without its length.
    fn packet(&mut self) -> Vec<u8> {
        let mut head = [0; 2];
        self.0.read_exact(&mut head).unwrap();
        let mut packet = vec![0; usize::from(head[1])];
        self.0.read_exact(&mut packet).unwrap();
        packet.insert(0, head[0]);
        packet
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

/// Where a node serves MQTT.
pub(crate) fn mqtt(user: &User, node: &str) -> String {
    let status = user.json(&["--node", node, "status"]);
    let doors = status["doors"].as_array().cloned().unwrap_or_default();
    let door = doors.iter().find(|door| door["key"] == "gateway.mqtt").expect("the port is open");
    door["addr"].as_str().unwrap().to_owned()
}

pub(crate) fn start(user: &User, name: &str, env: &[(&str, &str)]) -> NodeProcess {
    let args = ["start", "--name", name, "--listen", "127.0.0.1:0", "-o", "ndjson"];
    user.launch(name, &args, &[&[("MACULA_GATEWAY_MQTT", "127.0.0.1:0")][..], env].concat())
}

#[test]
fn a_port_opens_moves_and_closes_while_the_node_runs() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let set = |value: &str| user.ctl(&["config", "set", "gateway.mqtt", value]);
    assert_eq!(user.json(&["status"])["doors"], Value::Null, "it is closed by default");
    assert_eq!(set("127.0.0.1:0").code(), 0);
    let first = mqtt(&user, "node");
    let (device, answer) = Device::connect(&first, "thermostat", None);
    assert_eq!(answer, ACCEPTED);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let refused = set(&taken.local_addr().unwrap().to_string());
    assert_eq!(refused.code(), 9, "{}", refused.stderr());
    assert!(refused.stderr().contains("`gateway.mqtt`"), "{}", refused.stderr());
    TcpStream::connect(mqtt(&user, "node")).expect("all is as before");

    assert_eq!(set("").code(), 0);
    assert_eq!(user.json(&["status"])["doors"], Value::Null);
    device.ends();
}

#[test]
fn a_refused_change_of_several_keys_ends_no_session() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let addr = mqtt(&user, "node");
    let (mut device, _) = Device::come_back(&addr, "thermostat");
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
    assert!(Device::come_back(&addr, "thermostat").1, "the session is still there");
}

#[test]
fn a_port_that_is_taken_is_named_at_the_start() {
    let user = User::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = user.command(&["start", "--listen", "127.0.0.1:0"]);
    command.env("MACULA_GATEWAY_MQTT", taken.local_addr().unwrap().to_string());
    let ended = command.output().unwrap();
    let said = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(9), "{said}");
    assert!(said.contains("`gateway.mqtt`") && said.contains("choose another port"), "{said}");
}

#[test]
fn users_get_in_with_their_passwords_and_are_out_when_these_are_taken_away() {
    let user = User::new();
    let _node = start(&user, "node", &[]);
    let addr = mqtt(&user, "node");
    let answer = |login| Device::connect(&addr, "x", login).1;
    assert_eq!(answer(Some(("anna", "any"))), ACCEPTED, "nobody has a password yet");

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

#[test]
fn operators_say_who_needs_a_password_and_disconnect_clients() {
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
fn a_file_of_mosquitto_is_read_and_its_bad_lines_are_named() {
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
    user.until("ben gets in", || Device::connect(&addr, "x", Some(("ben", "other"))).1 == ACCEPTED);
}

#[test]
fn a_password_on_the_command_line_is_not_repeated() {
    let refused = User::new().ctl(&["user", "add", "carl", "hunter2"]);
    assert_eq!(refused.code(), 2);
    assert!(
        refused.stderr().contains("standard input") && !refused.stderr().contains("hunter2"),
        "{refused:?}"
    );
}

#[test]
fn a_users_file_that_does_not_exist_is_refused() {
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
fn a_user_removed_from_the_file_is_out_when_the_command_returns() {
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

#[test]
fn a_certificate_is_worth_a_password() {
    let user = User::new();
    let made = blocks(MANUAL, "sh").find(|script| script.contains("-CAkey")).unwrap();
    let made = Command::new("sh").args(["-ec", made]).current_dir(user.home()).output();
    if Command::new("openssl").arg("version").output().is_err() {
        eprintln!("openssl is not installed: nothing was tested");
        return;
    }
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
    // PINGREQ and PINGRESP (§3.12): an additional authority ends no connection.
    client.stdin.as_mut().unwrap().write_all(&[0xc0, 0]).unwrap();
    client.stdout.as_mut().unwrap().read_exact(&mut answer[..2]).unwrap();
    assert_eq!(answer[..2], [0xd0, 0]);
    trust("new.pem");
    user.wait_for(&["clients"], "disconnected", |clients| clients == &json!([]));
    client.kill().unwrap();
    client.wait().unwrap();
}

#[test]
fn what_the_policy_forbids_is_refused_and_counted() {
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
    user.wait_for_log("node", "the policy forbids something to a client");
}

#[test]
fn clients_go_when_their_node_stops() {
    let user = User::new();
    let node = start(&user, "node", &[]);
    let (device, _) = Device::connect(&mqtt(&user, "node"), "thermostat", None);
    let stopped = Instant::now();
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    device.ends();
    assert!(stopped.elapsed() < Duration::from_secs(10));
    drop(node);
}

/// A message of QoS 0 (§3.3).
fn message(topic: &str, payload: &str) -> Vec<u8> {
    let length = topic.len() as u8;
    [&[0x30, length + 2 + payload.len() as u8, 0, length], topic.as_bytes(), payload.as_bytes()].concat()
}

#[test]
fn a_greedy_client_is_read_more_slowly_and_loses_nothing() {
    let user = User::new();
    let _node = start(&user, "node", &[("MACULA_GATEWAY_RATE_MESSAGES_MAX", "100")]);
    let addr = mqtt(&user, "node");
    let (mut greedy, _) = Device::connect(&addr, "greedy", None);
    let (mut modest, _) = Device::connect(&addr, "modest", None);
    let (mut all, _) = Device::connect(&addr, "all", None);
    all.subscribe("load/#");
    modest.subscribe("home/#");
    // 5 s worth of them may come at once, the others within a second.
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
    // On a busy machine, a part of that time has passed before the messages came.
    assert!(paused("greedy") > 0 && paused("modest") == 0, "{clients}");
    assert!(user.metric("node", "macula_gateway_paused_seconds_total", "mqtt") > 0.0);
}

#[test]
fn a_session_moves_to_another_gateway_without_a_line_in_the_policy() {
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
    user.until("the gateways know each other", || {
        probes += 1;
        let probe = format!("probe{probes}");
        drop(Device::come_back(&here, &probe));
        Device::come_back(&there, &probe).1
    });
    let (mut device, _) = Device::come_back(&here, "thermostat");
    device.subscribe("home/door");
    drop(device);
    let (mut device, was_there) = Device::come_back(&there, "thermostat");
    assert!(was_there, "its session has moved");
    assert_eq!(user.ctl(&["--node", "a", "publish", "home.door", "open"]).code(), 0);
    assert!(device.packet().ends_with(b"open"));
}

#[test]
fn a_certificate_that_does_not_count_is_told_why() {
    let user = User::new();
    let script =
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -days 30 -subj /CN=House
openssl req -newkey rsa:2048 -nodes -keyout anna.key -out anna.csr -subj /CN=anna
openssl x509 -req -in anna.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out anna.pem -days 30
openssl x509 -in anna.pem -noout -text";
    let made = Command::new("sh").args(["-ec", script]).current_dir(user.home()).output().unwrap();
    if !String::from_utf8_lossy(&made.stdout).contains("Version: 1 ") {
        eprintln!("openssl makes no certificates of version 1: nothing was tested");
        return;
    }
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
    // A CONNECT of MQTT 5, which can be told (§3.1).
    client.stdin.as_mut().unwrap().write_all(b"\x10\x0e\0\x04MQTT\x05\x02\0\x3c\0\0\x01a").unwrap();
    let mut answer = Vec::new();
    client.stdout.as_mut().unwrap().read_to_end(&mut answer).unwrap();
    client.wait().unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains("X.509 version 1") && answer.contains("-extfile"), "{answer}");
    user.wait_for_log("node", "a client's certificate does not count");
}
