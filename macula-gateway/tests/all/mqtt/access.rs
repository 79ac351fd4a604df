//! The users file, revoked rights, and limits between users.

use std::fs;
use std::path::Path;

use macula::authorization::Policy;
use macula::diagnostics::Verdict;
use macula::{Node, NodeBuilder, Publish};
use macula_gateway::{UsersFile, WithGateway as _};
use macula_testkit::{TIMEOUT, in_time};

use super::probe::{Probe, text};
use crate::support::{Gateway, local_node};

const ACCEPTED: u8 = 0;
const NOT_AUTHORIZED: u8 = 0x87;
const UNAVAILABLE: u8 = 0x88;
const QUOTA_EXCEEDED: u8 = 0x97;

/// A hash of the password `secret` that is quick to check.
const SECRET: &str = "$7$101$OeSvI54RJcQo4747$nXsuZH6MCso71llqbtBrjFFH6AXhm+GmI4Xe/8mdHRVE96k3qmUvHQqIaoOqBjTED8x90GgO1zYK/mc6rYKueg==";

/// The contents of an MQTT 5 CONNECT.
#[derive(Clone, Copy, Default)]
struct Login<'a> {
    id: &'a str,
    user: Option<&'a str>,
    password: &'a str,
    is_persistent: bool,
    /// The topic of a retained will.
    will: Option<&'a str>,
    will_delay_secs: u8,
}

struct Connected {
    probe: Probe,
    code: u8,
    has_session: bool,
}

fn login(user: &str) -> Login<'_> {
    Login { id: "device", user: Some(user), password: "secret", ..Login::default() }
}

fn persistent(user: &str) -> Login<'_> {
    Login { is_persistent: true, ..login(user) }
}

fn write_users(directory: &Path, users: &[&str]) {
    let lines: String = users.iter().map(|user| format!("{user}:{SECRET}\n")).collect();
    fs::write(directory.join("passwords"), lines).unwrap();
}

fn builder(directory: &Path) -> NodeBuilder {
    let builder = local_node().data_dir(directory.join("data"));
    builder.set("gateway.mqtt", "0").set("gateway.users_file", directory.join("passwords").to_str().unwrap())
}

/// Returns a policy that allows users to subscribe to `patterns`.
fn policy(node: &Node, patterns: &str) -> Policy {
    let own = format!("[node.{}]\npublish = [\"#\"]\nsubscribe = [\"#\"]\n", node.node_id());
    Policy::parse("test", &format!("{own}[everybody]\nsubscribe = {patterns}\n")).unwrap()
}

impl Gateway {
    async fn connect(&self, login: Login<'_>) -> Connected {
        let mut flags = if login.is_persistent { 0 } else { 0b10 };
        let mut payload = text(login.id);
        if let Some(topic) = login.will {
            flags |= 0b10_1100;
            payload
                .extend([vec![5, 0x18, 0, 0, 0, login.will_delay_secs], text(topic), text("gone")].concat());
        }
        if let Some(user) = login.user {
            flags |= 0b1100_0000;
            payload.extend([text(user), text(login.password)].concat());
        }
        let expiry: &[u8] = if login.is_persistent { &[0x11, 0, 1, 0, 0] } else { &[] };
        let mut probe = Probe::begin(self.port(), 5, flags, expiry, &payload).await;
        let answer = next(&mut probe).await;
        Connected { probe, code: answer[3], has_session: answer[2] == 1 }
    }

    /// Creates a persistent session that subscribes to `filters`, then disconnects.
    async fn leave_session(&self, login: Login<'_>, filters: &[&str]) {
        let mut client = self.connect(login).await;
        assert_eq!(client.code, ACCEPTED);
        for filter in filters {
            assert_eq!(client.subscribe(filter).await, 1);
        }
        // Disconnect with the will, and wait until the gateway has closed the connection.
        client.probe.send(0xE0, &[4]).await;
        assert_eq!(client.probe.packet().await, None);
    }

    async fn publish(&self, topic: &str) {
        let message = Publish::to(topic.parse().unwrap(), macula::pubsub::Payload::new("x"));
        self.node.publish_acknowledged(message, TIMEOUT).await.unwrap();
    }

    /// Returns the users of all connections and stored sessions, sorted.
    fn users(&self) -> Vec<String> {
        let mut users: Vec<_> =
            self.node.operator().gateway().unwrap().clients().into_iter().map(|it| it.user).collect();
        users.sort();
        users
    }

    async fn health(&self) -> (Verdict, String) {
        let checks = self.node.operator().health_report().await.checks;
        let check = checks.into_iter().find(|check| check.name == "gateway").unwrap();
        (check.verdict, check.message)
    }
}

impl Connected {
    /// Subscribes at QoS 1 and returns the reason code.
    async fn subscribe(&mut self, filter: &str) -> u8 {
        self.probe.send(0x82, &[&[0, 9, 0][..], &text(filter), &[1]].concat()).await;
        let answer = next(&mut self.probe).await;
        assert_eq!(answer[0], 0x90, "{}", answer.escape_ascii());
        answer[5]
    }

    /// Returns the topic of the next message.
    async fn topic(&mut self) -> String {
        let packet = next(&mut self.probe).await;
        assert_eq!(packet[0] >> 4, 3, "{}", packet.escape_ascii());
        String::from_utf8(packet[4..4 + usize::from(packet[3])].to_vec()).unwrap()
    }
}

async fn next(probe: &mut Probe) -> Vec<u8> {
    in_time("a packet", probe.bytes()).await.expect("the connection is open")
}

#[tokio::test]
async fn a_missing_users_file_prevents_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let error = builder(directory.path()).gateway().start().await.err().unwrap().to_string();
    assert!(
        error.contains("`gateway.users_file`") && error.contains("passwords: there is no such file"),
        "{error}"
    );
}

#[tokio::test]
async fn an_unusable_users_file_admits_no_user_and_deletes_no_session() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("passwords");
    write_users(directory.path(), &["anna"]);
    let gateway = Gateway::start(builder(directory.path())).await;
    gateway.leave_session(persistent("anna"), &["a"]).await;
    for content in [None, Some(b"\xE9")] {
        match content {
            None => fs::remove_file(&file).unwrap(),
            Some(content) => fs::write(&file, content).unwrap(),
        }
        assert_eq!(gateway.connect(login("anna")).await.code, UNAVAILABLE);
        assert_eq!(gateway.connect(login("stranger")).await.code, UNAVAILABLE);
        assert!(gateway.node.operator().gateway().unwrap().users().is_err());
        let (verdict, message) = gateway.health().await;
        assert!(verdict == Verdict::Failure && message.contains("passwords"), "{message}");
    }
    write_users(directory.path(), &["anna"]);
    assert!(gateway.connect(persistent("anna")).await.has_session);
    assert_eq!(gateway.health().await.0, Verdict::Ok);
}

#[tokio::test]
async fn an_edit_of_the_users_file_applies_to_the_next_sign_in() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["anna"]);
    let gateway = Gateway::start(builder(directory.path())).await;
    assert_eq!(gateway.connect(login("anna")).await.code, ACCEPTED);
    write_users(directory.path(), &["ben"]);
    assert_eq!(gateway.connect(login("anna")).await.code, NOT_AUTHORIZED);
    assert_eq!(gateway.connect(login("ben")).await.code, ACCEPTED);
}

#[tokio::test]
async fn revoked_client_gets_disconnect_and_will_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["removed", "changed", "stays"]);
    let gateway = Gateway::start(builder(directory.path())).await;
    let doors = gateway.node.operator().gateway().unwrap();
    let mut wills = gateway.node.subscribe("wills.*").await.unwrap();
    let mut clients = Vec::new();
    for user in [Some("removed"), Some("changed"), None] {
        clients.push(gateway.connect(Login { user, will: Some("wills/revoked"), ..persistent("") }).await);
    }
    doors.set_user("removed", None).unwrap();
    doors.set_user("changed", Some("other")).unwrap();
    gateway.set("gateway.anonymous", "never").await;
    for client in &mut clients {
        assert_eq!(next(&mut client.probe).await, [0xE0, 1, NOT_AUTHORIZED]);
        assert_eq!(client.probe.packet().await, None);
    }
    assert_eq!(gateway.users(), ["changed"]);
    assert!(gateway.connect(Login { password: "other", ..persistent("changed") }).await.has_session);
    drop(gateway.connect(Login { will: Some("wills/stays"), ..login("stays") }).await);
    assert_eq!(in_time("a message", wills.recv()).await.unwrap().topic.as_str(), "wills.stays");
}

#[tokio::test]
async fn changes_made_while_the_node_was_stopped_apply_to_stored_sessions() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["anna", "ben", "dora"]);
    let gateway = Gateway::start(builder(directory.path())).await;
    for user in [Some("anna"), Some("ben"), Some("dora"), None] {
        let login = Login { user, will: Some("wills/revoked"), will_delay_secs: 255, ..persistent("") };
        gateway.leave_session(login, &["secret/#", "public/#"]).await;
    }
    gateway.publish("secret.code").await;
    gateway.publish("public.news").await;
    let narrow = policy(&gateway.node, "[\"public.#\"]\npublish = [\"wills.#\"]");
    gateway.node.shutdown().await;

    let file = UsersFile::at(directory.path().join("passwords"));
    file.remove("ben").unwrap();
    file.set("dora", "other").unwrap();
    let restarted = builder(directory.path()).set("gateway.anonymous", "never").policy(narrow);
    let gateway = Gateway::start(restarted).await;
    assert_eq!(gateway.users(), ["anna", "dora"]);
    for session in gateway.node.operator().gateway().unwrap().clients() {
        assert_eq!((session.subscriptions, session.queued), (1, 1));
    }
    let mut anna = gateway.connect(persistent("anna")).await;
    assert_eq!(anna.topic().await, "public/news");
    assert_eq!(anna.subscribe("secret/#").await, NOT_AUTHORIZED);

    // Ending a session publishes its will, if it still has one.
    let mut wills = gateway.node.subscribe("wills.*").await.unwrap();
    gateway.node.operator().gateway().unwrap().disconnect("dora", None, true);
    drop(gateway.connect(Login { id: "last", will: Some("wills/last"), ..login("anna") }).await);
    assert_eq!(in_time("a message", wills.recv()).await.unwrap().topic.as_str(), "wills.last");
}

#[tokio::test]
async fn a_narrowed_policy_applies_at_once_to_live_and_queued_messages() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["anna", "ben"]);
    let gateway = Gateway::start(builder(directory.path())).await;
    gateway.leave_session(persistent("anna"), &["secret/#", "public/#"]).await;
    gateway.publish("secret.queued").await;
    let mut ben = gateway.connect(login("ben")).await;
    assert_eq!([ben.subscribe("secret/#").await, ben.subscribe("public/#").await], [1, 1]);

    gateway.node.operator().set_policy(Some(policy(&gateway.node, "[\"public.#\"]")));
    gateway.publish("secret.live").await;
    gateway.publish("public.news").await;
    assert_eq!(ben.topic().await, "public/news");
    assert_eq!(gateway.connect(persistent("anna")).await.topic().await, "public/news");

    assert_eq!(ben.subscribe("$SYS/#").await, NOT_AUTHORIZED);
    gateway.publish("public.last").await;
    assert_eq!(ben.topic().await, "public/last", "no statistics come first");
}

#[tokio::test]
async fn a_device_that_fills_its_session_quota_locks_out_no_other_client() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["house", "anna"]);
    let gateway = Gateway::start(builder(directory.path()).set("gateway.clients_max", "5")).await;
    for n in 0..40 {
        gateway.leave_session(Login { id: &n.to_string(), ..persistent("house") }, &[]).await;
    }
    assert_eq!(gateway.connect(persistent("house")).await.code, QUOTA_EXCEEDED);
    let (verdict, message) = gateway.health().await;
    assert!(verdict == Verdict::Warning && message.contains("`house` at 127.0.0.1 has 40"), "{message}");
    assert!(gateway.connect(Login { id: "7", ..persistent("house") }).await.has_session);
    assert_eq!(gateway.connect(login("house")).await.code, ACCEPTED);
    gateway.node.operator().gateway().unwrap().disconnect("house", Some("8"), true);
    assert_eq!(gateway.connect(Login { id: "new", ..persistent("house") }).await.code, ACCEPTED);
    assert_eq!(gateway.connect(persistent("anna")).await.code, ACCEPTED);
}

#[tokio::test]
async fn connections_are_reserved_only_with_several_users() {
    for (users, admitted) in [(&["house"][..], 10), (&["house", "anna"], 9)] {
        let directory = tempfile::tempdir().unwrap();
        write_users(directory.path(), users);
        let builder = builder(directory.path()).set("gateway.anonymous", "never");
        let gateway = Gateway::start(builder.set("gateway.clients_max", "10")).await;
        let mut clients = Vec::new();
        for _ in 0..admitted {
            clients.push(gateway.connect(Login { id: "", ..login("house") }).await);
        }
        assert!(clients.iter().all(|client| client.code == ACCEPTED));
        assert_eq!(gateway.connect(login("house")).await.code, QUOTA_EXCEEDED);
        for other in &users[1..] {
            assert_eq!(gateway.connect(login(other)).await.code, ACCEPTED);
        }
    }
}

#[tokio::test]
async fn one_user_cannot_take_all_subscriptions() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["house", "anna"]);
    let gateway = Gateway::start(builder(directory.path()).set("gateway.subscriptions_max", "10")).await;
    let mut greedy = gateway.connect(login("house")).await;
    for n in 0..9 {
        assert_eq!(greedy.subscribe(&n.to_string()).await, 1);
    }
    assert_eq!(greedy.subscribe("more").await, QUOTA_EXCEEDED);
    assert_eq!(greedy.subscribe("0").await, 1, "replacing a subscription needs no quota");
    assert_eq!(gateway.connect(login("anna")).await.subscribe("a").await, 1);
}

#[tokio::test]
async fn all_queues_together_are_bounded() {
    let directory = tempfile::tempdir().unwrap();
    write_users(directory.path(), &["house"]);
    let gateway =
        Gateway::start(builder(directory.path()).set("gateway.queue_total_bytes_max", "1048576")).await;
    for topic in (0..20).map(|n| n.to_string()) {
        gateway.leave_session(Login { id: &topic, ..persistent("house") }, &[&topic]).await;
        let message = Publish::to(topic.parse().unwrap(), macula::pubsub::Payload::new(vec![0_u8; 100_000]));
        gateway.node.publish_acknowledged(message, TIMEOUT).await.unwrap();
    }
    let sessions = gateway.node.operator().gateway().unwrap().clients();
    assert_eq!(sessions.iter().map(|session| session.queued_bytes).sum::<u64>(), 800_000);
    assert_eq!(sessions.iter().map(|session| session.dropped).sum::<u64>(), 12);
    assert!(gateway.health().await.1.contains("`gateway.queue_total_bytes_max`"));
    let mut live = gateway.connect(login("house")).await;
    live.subscribe("live").await;
    gateway.publish("live").await;
    assert_eq!(live.topic().await, "live");
}
