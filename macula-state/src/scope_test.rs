//! A site with a scope and its server, each with a clock of its own.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use bytes::Bytes;
use macula_proto::{AllowAll, Clock, Name, NodeId, Timestamp};
use macula_storage::disk::Disk;
use macula_testkit::RunningNode;
use macula_transport::TokioClock;
use macula_transport::memory::{MemoryNetwork, MemoryTransport};
use tokio::time::sleep;

use super::*;
use crate::service::tests::Handler;
use crate::{Proofs, ReplicaNode, StateConfig, StateEnvironment, StatePeers, StateStore, Written};

const SETTLED: Duration = Duration::from_secs(10);
const HOUR_MS: i64 = 3_600_000;
const CLOCK_ERRORS_MS: [i64; 6] = [0, HOUR_MS, -HOUR_MS, 99 * HOUR_MS, -99 * HOUR_MS, -400_000 * HOUR_MS];

/// The surroundings of one node. A value is the text `AUTHOR TIME EXPIRY CONTENT`, and its signature a final `!`.
struct Host {
    id: NodeId,
    server: NodeId,
    realms: [Realm; 2],
    clock: Arc<TokioClock>,
    clock_error_ms: AtomicI64,
    is_offline: AtomicBool,
    has_absent_member: AtomicBool,
}

fn encode(written: Written, content: &str) -> Bytes {
    format!("{} {} {} {content}", written.by, written.at.0, written.until.unwrap_or_default().0).into()
}

fn decode(value: &Bytes) -> (Written, &str) {
    let words: Vec<&str> = str::from_utf8(value).unwrap().split(' ').collect();
    let [at, until] = [words[1], words[2]].map(|time| UnixMillis(time.parse().unwrap()));
    (
        Written { at, by: words[0].parse().unwrap(), number: 1, until: Some(until).filter(|it| it.0 > 0) },
        words[3],
    )
}

impl Clock for Host {
    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn unix(&self) -> UnixMillis {
        UnixMillis(self.clock.unix().0.saturating_add_signed(self.clock_error_ms.load(Relaxed)))
    }
}

impl StatePeers for Host {
    fn keepers(&self, realm: &Realm) -> Vec<(ReplicaNode, u64)> {
        let node =
            if self.is_private(realm) || self.is_offline.load(Relaxed) { self.id } else { self.server };
        vec![(ReplicaNode { node, is_durable: true }, 1)]
    }

    /// A starting node does not know at once that it belongs to a mesh.
    fn is_cut_off(&self) -> bool {
        self.is_offline.load(Relaxed) && self.now().since(Timestamp::ZERO) > Duration::from_secs(2)
    }

    fn is_private(&self, realm: &Realm) -> bool {
        realm == self.store_realm()
    }
}

impl Proofs for Host {
    fn written(&self, _: &Realm, _: &Name, value: &Bytes) -> Option<Written> {
        (value.ends_with(b"!") && !self.is_revoked(value)).then(|| decode(value).0)
    }

    fn is_revoked(&self, value: &Bytes) -> bool {
        decode(value).1 == "revoked!"
    }

    fn sign(&self, value: &Bytes) -> Option<Bytes> {
        (!value.ends_with(b"!")).then(|| [&value[..], b"!"].concat().into())
    }

    fn unsign(&self, value: &Bytes) -> Option<Bytes> {
        value.strip_suffix(b"!").filter(|_| decode(value).0.by == self.id).map(Bytes::copy_from_slice)
    }

    fn redate(&self, _: &Realm, name: &Name, value: &Bytes, at: UnixMillis) -> Option<Bytes> {
        self.reissue(name, value, at, 0)
    }

    fn is_scoped(&self, _: &Name) -> bool {
        true
    }
}

impl ScopeBoundary for Host {
    fn realm(&self) -> &Realm {
        &self.realms[0]
    }

    fn store_realm(&self) -> &Realm {
        &self.realms[1]
    }

    fn patterns(&self) -> Vec<String> {
        vec!["van.#".into()]
    }

    fn is_alone(&self) -> bool {
        !self.has_absent_member.load(Relaxed)
    }

    fn may_leave(&self, name: &Name, _: bool) -> bool {
        name.as_str().starts_with("van.")
    }

    fn may_enter(&self, name: &Name, _: &Bytes, _: bool) -> bool {
        self.may_leave(name, false)
    }

    fn moved_name(&self, name: &Name, _: &Bytes) -> Option<Name> {
        format!("van.{}", name.as_str().strip_prefix("earlier.")?).parse().ok()
    }

    fn offers_originals(&self) -> bool {
        false
    }

    fn is_orphan(&self, _: &Name, _: &Bytes) -> bool {
        false
    }

    fn reissue(&self, _: &Name, value: &Bytes, at: UnixMillis, shift_ms: i64) -> Option<Bytes> {
        let (old, content) = decode(value);
        let until = old.until.map(|until| UnixMillis(until.0.saturating_add_signed(shift_ms)));
        let value = encode(Written { at, by: self.id, until, ..old }, content);
        Some(self.sign(&value).unwrap_or(value))
    }
}

struct Node {
    host: Arc<Host>,
    running: RunningNode<SharedState<MemoryTransport>>,
}

impl Node {
    /// Starts a server and a site that is offline.
    fn pair(site_error_ms: i64) -> [Self; 2] {
        let network = MemoryNetwork::new(1);
        let transports = [network.node(1), network.node(2)];
        network.introduce_all();
        let server = transports[0].local().id;
        let clock = Arc::new(TokioClock::default());
        transports.map(|transport| {
            let id = transport.local().id;
            let host = Arc::new(Host {
                id,
                server,
                realms: [Realm::default(), "_scope".parse().unwrap()],
                clock: clock.clone(),
                clock_error_ms: AtomicI64::new(if id == server { 0 } else { site_error_ms }),
                is_offline: AtomicBool::new(id != server),
                has_absent_member: AtomicBool::new(false),
            });
            let environment = StateEnvironment {
                transport: transport.clone(),
                store: StateStore::on_disk(&Disk::default()),
                peers: host.clone(),
                clock: host.clone(),
                gate: Arc::new(AllowAll),
                seed: 1,
            };
            let state = SharedState::new(environment, host.realms.clone(), &StateConfig::default());
            state.with_proofs(host.clone());
            if id != server {
                state.with_scope(host.clone());
            }
            let handler = Handler(state.clone());
            let layer = state.clone();
            let run = |stop| async move { layer.run(stop).await };
            Self {
                host,
                running: RunningNode::spawn(
                    state,
                    async move |stop| transport.serve(handler, stop).await,
                    run,
                ),
            }
        })
    }

    fn realm(&self) -> &Realm {
        &self.host.realms[usize::from(self.host.id != self.host.server)]
    }

    fn register(&self, name: &str) -> Register {
        self.running.node.realm_state(self.realm()).unwrap().register(&sealed_id(&name.parse().unwrap()))
    }

    async fn write(&self, name: &str, content: &str, lifetime_secs: Option<u64>) {
        let now = self.running.node.time();
        let until = lifetime_secs.map(|seconds| UnixMillis(now.0 + 1_000 * seconds));
        let written =
            Written { at: now.max(self.register(name).next_time()), by: self.host.id, number: 1, until };
        self.running
            .node
            .seal(self.realm(), &name.parse().unwrap(), encode(written, content), written)
            .await
            .unwrap();
        sleep(SETTLED).await;
    }

    fn read(&self, name: &str) -> String {
        self.register(name).value(self.running.node.time()).map_or("", |value| decode(value).1).into()
    }

    async fn go_online(&self) {
        self.host.is_offline.store(false, Relaxed);
        sleep(SETTLED).await;
    }
}

#[tokio::test(start_paused = true)]
async fn values_are_signed_only_once_they_may_leave_their_node() {
    let [server, site] = Node::pair(0);
    server.write("van.command", "open", None).await;
    site.write("local", "on", None).await;
    assert_eq!(server.read("van.command"), "open");
    site.go_online().await;
    assert_eq!([site.read("van.command"), site.read("local"), server.read("local")], ["open!", "on", ""]);
}

#[tokio::test(start_paused = true)]
async fn an_original_is_discarded_only_once_the_scope_has_its_copy() {
    let [server, site] = Node::pair(0);
    let state = &site.running.node;
    site.write("van.stale", "older", None).await;
    for name in ["earlier.copied", "earlier.stale", "earlier.missed"] {
        let written = Written { at: state.time(), by: site.host.id, number: 1, until: None };
        state.seal(server.realm(), &name.parse().unwrap(), encode(written, "on!"), written).await.unwrap();
    }
    site.write("van.copied", "on", None).await;
    state.discard_originals(state.sides().unwrap());
    site.go_online().await;
    let names = ["earlier.copied", "earlier.stale", "earlier.missed", "van.copied"];
    assert_eq!(names.map(|name| server.read(name)), ["", "on!", "on!", "on!"]);
}

#[tokio::test(start_paused = true)]
async fn write_of_a_new_board_wins_over_what_it_could_not_see() {
    for error_ms in CLOCK_ERRORS_MS {
        let [server, site] = Node::pair(error_ms);
        server.write("van.door", "old", None).await;
        site.write("van.door", "new", None).await;
        site.write("van.lamp", "old", None).await;
        server.write("van.lamp", "new", None).await;
        site.go_online().await;
        assert_eq!([server.read("van.door"), site.read("van.door")], ["new!"; 2], "{error_ms}");
        assert_eq!(server.read("van.lamp"), site.read("van.lamp"), "{error_ms}");
        // A stamp is never lowered, so a clock that was ahead wins a conflict from before the first contact.
        assert_eq!(site.read("van.lamp"), if error_ms > 0 { "old!" } else { "new!" }, "{error_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn later_write_wins_while_either_clock_is_set() {
    let nodes = Node::pair(0);
    nodes[1].go_online().await;
    for (round, error_ms) in CLOCK_ERRORS_MS.into_iter().chain([0]).cycle().take(14).enumerate() {
        nodes[round / 7].host.clock_error_ms.store(error_ms, Relaxed);
        for (number, writer) in nodes.iter().enumerate() {
            let content = format!("{round}-{number}!");
            writer.write("van.door", &content, None).await;
            assert_eq!(nodes.each_ref().map(|node| node.read("van.door")), [content.as_str(); 2]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lifetime_is_the_same_on_both_sides_whatever_the_clocks_show() {
    for error_ms in CLOCK_ERRORS_MS {
        let [server, site] = Node::pair(error_ms);
        site.write("van.early", "on", Some(100)).await;
        site.go_online().await;
        site.write("van.late", "on", Some(80)).await;
        server.host.clock_error_ms.store(error_ms / 2, Relaxed);
        server.write("van.command", "on", Some(70)).await;
        site.host.clock_error_ms.store(0, Relaxed);
        for (seconds, expected) in [(55, "on!"), (10, "")] {
            sleep(Duration::from_secs(seconds)).await;
            for name in ["van.early", "van.late", "van.command"] {
                assert_eq!([server.read(name), site.read(name)], [expected; 2], "{name}, {error_ms}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_of_a_restored_server_wins_over_the_one_that_it_has_dated_in_the_future() {
    let [server, site] = Node::pair(0);
    site.go_online().await;
    let state = &server.running.node;
    let written = |offset_ms| {
        let at = UnixMillis(state.time().0.saturating_add_signed(offset_ms));
        Written { at, by: server.host.id, number: 1, until: None }
    };
    for name in ["van.door", "van.lamp"] {
        let in_backup = encode(written(HOUR_MS), "backup!");
        state.on_sealed(server.host.id, server.realm(), &name.parse().unwrap(), in_backup);
    }
    server.write("van.door", "new", None).await;
    for (name, expected) in [("van.door", "new!"), ("van.lamp", "forgotten!")] {
        let forgotten = encode(written(2 * HOUR_MS), "forgotten!");
        state.on_sealed(site.host.id, server.realm(), &name.parse().unwrap(), forgotten);
        assert_eq!(server.read(name), expected);
    }
    sleep(SETTLED).await;
    assert_eq!(site.register("van.door"), server.register("van.door"));
}

#[tokio::test(start_paused = true)]
async fn value_of_a_revoked_board_yields_even_if_its_clock_was_ahead() {
    let [server, site] = Node::pair(0);
    let state = &server.running.node;
    let at = UnixMillis(state.time().0.saturating_add_signed(HOUR_MS));
    let written = Written { at, by: NodeId::from_bytes([9; 32]), number: 1, until: None };
    state
        .seal(server.realm(), &"van.door".parse().unwrap(), encode(written, "revoked!"), written)
        .await
        .unwrap();
    site.go_online().await;
    site.write("van.door", "new", None).await;
    assert_eq!([server.read("van.door"), site.read("van.door")], ["new!"; 2]);
}

#[tokio::test(start_paused = true)]
async fn an_early_write_outranks_the_older_value_of_a_member_whose_clock_was_ahead() {
    let [member, site] = Node::pair(0);
    for (name, content) in [("ahead", "new"), ("van.ahead", "new"), ("later", "old")] {
        site.write(name, content, None).await;
    }
    for (name, lead_ms, content) in
        [("ahead", HOUR_MS, "old"), ("van.ahead", HOUR_MS, "old"), ("later", 0, "new")]
    {
        let at = UnixMillis(site.running.node.time().0.saturating_add_signed(lead_ms));
        let written = Written { at, by: member.host.id, number: 1, until: None };
        let value = encode(written, &format!("{content}!"));
        site.running.node.on_sealed(member.host.id, site.realm(), &name.parse().unwrap(), value);
        assert!(site.read(name).starts_with(content));
        sleep(SETTLED).await;
        assert!(site.read(name).starts_with("new"), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_of_a_new_board_outranks_an_older_value_that_only_an_absent_member_has() {
    let [member, site] = Node::pair(0);
    site.host.has_absent_member.store(true, Relaxed);
    site.go_online().await;
    for content in ["first", "new"] {
        site.write("van.door", content, None).await;
    }
    let at = UnixMillis(site.running.node.time().0.saturating_add_signed(HOUR_MS));
    let old = encode(Written { at, by: member.host.id, number: 1, until: None }, "old!");
    site.running.node.on_sealed(member.host.id, site.realm(), &"van.door".parse().unwrap(), old);
    sleep(SETTLED).await;
    assert_eq!([site.read("van.door"), member.read("van.door")], ["new!"; 2]);
}

#[tokio::test(start_paused = true)]
async fn blind_write_of_an_earlier_run_wins_over_a_value_that_only_the_server_has_kept() {
    let [server, site] = Node::pair(-HOUR_MS);
    let name = "van.door".parse().unwrap();
    let lost = Written { at: server.running.node.time(), by: site.host.id, number: 1, until: None };
    server.running.node.seal(server.realm(), &name, encode(lost, "old!"), lost).await.unwrap();
    site.write("van.door", "new", None).await;
    *site.running.node.sides().unwrap().link.own_writes.lock() =
        OwnWrites { inherited: [sealed_id(&name)].into(), ..Default::default() };
    site.go_online().await;
    assert_eq!([server.read("van.door"), site.read("van.door")], ["new!"; 2]);
}

#[tokio::test(start_paused = true)]
async fn the_previous_format_has_signatures_and_a_second_copy_of_exports() {
    let [_server, site] = Node::pair(0);
    let state = &site.running.node;
    let mesh_save = || state.sides().unwrap().mesh.replica.lock().table.last_save();
    let is_signed = |name| site.register(name).raw().unwrap().ends_with(b"!");
    site.write("local.before", "on", None).await;
    assert!(!is_signed("local.before"));

    state.keep_previous_format();
    site.write("local.after", "on", None).await;
    assert!(is_signed("local.before") && is_signed("local.after"));
    let before = mesh_save();
    site.write("van.door", "open", None).await;
    let after = mesh_save();
    assert!(after > before);

    state.use_current_format();
    site.write("van.door", "closed", None).await;
    assert_eq!(mesh_save(), after);
}

#[tokio::test(start_paused = true)]
async fn a_packed_tombstone_still_outranks_older_values() {
    let [server, site] = Node::pair(0);
    site.go_online().await;
    sleep(Duration::from_secs(70)).await;
    site.write("van.job", "running", None).await;
    let older = server.register("van.job");
    site.write("van.job", "done", Some(0)).await;
    let entries =
        || site.running.node.inner.realms.values().map(|it| it.replica.lock().table.len()).sum::<usize>();
    assert_eq!((entries(), server.register("van.job").is_tombstone()), (0, true));

    let id = sealed_id(&"van.job".parse().unwrap());
    let replica = &server.running.node.realm_state(server.realm()).unwrap().replica;
    // As after a restore of the server.
    replica.lock().table.set_register(&id, older);
    replica.lock().on_clock_set();
    sleep(2 * SETTLED).await;
    assert_eq!((entries(), server.register("van.job").is_tombstone()), (0, true));

    site.write("van.job", "again", None).await;
    assert_eq!([site.read("van.job"), server.read("van.job")], ["again!"; 2]);
}
