//! Injects every fault at every step of a call, for all strategies and call shapes. Checks that the handler
//! runs at most once and that the caller gets exactly one accurate outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula_dht::{MemoryDirectory, MemoryDirectoryNetwork};
use macula_proto::{AllowAll, Gate, NodeId, Realm, Unwatched};
use macula_testkit::scaled;
use macula_transport::HangUp;
use macula_transport::memory::{Faults, MemoryNetwork, MemoryTransport};
use parking_lot::Mutex;
use proptest::prelude::{ProptestConfig, Strategy as _, prop};
use proptest::{prop_assert, proptest};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::mesh_test::{DenyCalls, start};
use crate::observed_test::{Observed, Points, Stall};
use crate::{
    Call, CallError, CallRequest, HandlerError, Procedures, RegisterOptions, Registration, Reply, Rpc,
    RpcConfig, Strategy,
};

type Node = Rpc<Observed, MemoryDirectory>;

/// A fault to inject. Unless its name says otherwise, it affects the provider involved in the current step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    CallDropped,
    CallCancelled,
    CallerCrash,
    /// The connection is closed, which can happen to an idle connection at any time.
    HangUp,
    Crash,
    CrashOfAll,
    /// A crash followed by an immediate restart.
    Restart,
    Partition,
    RequestsLost,
    AnswersLost,
    Pause,
    UnregisterAll,
    Drain,
    DrainAll,
    /// The step is delayed beyond the caller's deadline.
    Stall,
}

const FAULTS: [Fault; 15] = [
    Fault::CallDropped,
    Fault::CallCancelled,
    Fault::CallerCrash,
    Fault::HangUp,
    Fault::Crash,
    Fault::CrashOfAll,
    Fault::Restart,
    Fault::Partition,
    Fault::RequestsLost,
    Fault::AnswersLost,
    Fault::Pause,
    Fault::UnregisterAll,
    Fault::Drain,
    Fault::DrainAll,
    Fault::Stall,
];

/// Durations of partitions and pauses: one shorter and one longer than the call's timeout.
const LASTS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(30)];

impl Fault {
    fn durations(self) -> &'static [Duration] {
        match self {
            Self::Partition | Self::RequestsLost | Self::AnswersLost | Self::Pause => &LASTS,
            _ => &LASTS[..1],
        }
    }
}

/// How the caller's own node handles the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Local {
    /// The node does not offer the procedure.
    Absent,
    Refuses,
    Serves,
}

#[derive(Clone, Copy, Debug)]
enum Shape {
    /// A small call that has to open the multiplexed stream.
    Unary,
    /// A small call on an already open stream.
    Later,
    /// A call that is too large to be multiplexed.
    Large,
    Streamed,
    Duplex,
}

const SHAPES: [Shape; 5] = [Shape::Unary, Shape::Later, Shape::Large, Shape::Streamed, Shape::Duplex];

#[derive(Clone, Debug)]
struct Scenario {
    strategy: Strategy,
    local: Local,
    shape: Shape,
    idempotent: bool,
    injections: Vec<Injection>,
}

/// A fault and the point at which it is injected.
#[derive(Clone, Copy, Debug)]
struct Injection {
    fault: Fault,
    lasts: Duration,
    point: usize,
}

impl Scenario {
    fn has(&self, fault: Fault) -> bool {
        self.injections.iter().any(|injection| injection.fault == fault)
    }
}

const TIMEOUT: Duration = Duration::from_secs(2);
const LATENCY: Duration = Duration::from_millis(5);
const CALLER: u8 = 9;
const PARTS: usize = 2;

struct World {
    network: MemoryNetwork,
    directory: MemoryDirectoryNetwork,
    points: Arc<Points>,
    stop: CancellationToken,
    /// All nodes by number, including the caller.
    nodes: Mutex<BTreeMap<u8, (NodeId, MemoryTransport, Node)>>,
    offers: Mutex<Vec<Registration>>,
    runs: Arc<AtomicUsize>,
    finished: Arc<AtomicUsize>,
}

impl World {
    fn add(&self, n: u8, gate: Arc<dyn Gate>) -> Node {
        let inner = self.network.node(n);
        let contact = macula_transport::Transport::local(&inner);
        let id = contact.id;
        let directory = self.directory.directory_of(contact);
        let transport = Observed::new(inner.clone(), self.points.clone());
        let config = RpcConfig::default();
        let node = start(transport, directory, gate, Arc::new(Unwatched), config, &self.stop);
        self.nodes.lock().insert(n, (id, inner, node.clone()));
        node
    }

    async fn offer(&self, me: NodeId, node: &Node) {
        let points = self.points.clone();
        let runs = self.runs.clone();
        let finished = self.finished.clone();
        let handler = move |call: Call| {
            runs.fetch_add(1, Ordering::Relaxed);
            work(call, me, points.clone(), finished.clone())
        };
        let name = "work".parse().unwrap();
        let offer = node.register(Realm::default(), name, RegisterOptions::default(), handler).await;
        // Registration fails if the node has started draining.
        self.offers.lock().extend(offer);
    }

    fn number(&self, id: NodeId) -> u8 {
        let nodes = self.nodes.lock();
        nodes.iter().find(|(_, node)| node.0 == id).map(|(n, _)| *n).unwrap()
    }

    fn node(&self, id: NodeId) -> Node {
        let n = self.number(id);
        self.nodes.lock()[&n].2.clone()
    }

    fn id(&self, n: u8) -> NodeId {
        self.nodes.lock()[&n].0
    }

    fn all(&self) -> Vec<Node> {
        self.nodes.lock().values().map(|(_, _, node)| node.clone()).collect()
    }

    /// Heals all partitions and pauses after `lasts`.
    fn heal_after(self: &Arc<Self>, lasts: Duration) {
        let world = self.clone();
        tokio::spawn(async move {
            sleep(lasts).await;
            world.network.heal_all();
            let ids: Vec<NodeId> = world.nodes.lock().values().map(|node| node.0).collect();
            ids.into_iter().for_each(|id| world.network.resume(id));
        });
    }

    fn drain(&self, node: Node) {
        tokio::spawn(async move { node.drain().await });
    }

    fn restart(self: &Arc<Self>, id: NodeId) {
        let n = self.number(id);
        self.network.crash(id);
        if n == CALLER {
            return;
        }
        let world = self.clone();
        let node = self.add(n, Arc::new(AllowAll));
        tokio::spawn(async move { world.offer(id, &node).await });
    }

    fn hit(self: &Arc<Self>, injection: Injection, call: &CallHandles, provider: NodeId) -> Stall {
        let caller = self.id(CALLER);
        match injection.fault {
            Fault::CallDropped => call.task.lock().as_ref().unwrap().abort(),
            Fault::CallCancelled => call.cancel.cancel(),
            Fault::CallerCrash => self.network.crash(caller),
            Fault::HangUp => {
                let transport = self.nodes.lock()[&CALLER].1.clone();
                transport.hang_up(&provider);
            }
            Fault::Crash => self.network.crash(provider),
            Fault::CrashOfAll => [1, 2].into_iter().for_each(|n| self.network.crash(self.id(n))),
            Fault::Restart => self.restart(provider),
            Fault::Partition => self.network.partition(caller, provider),
            Fault::RequestsLost => self.network.partition_one_way(caller, provider),
            Fault::AnswersLost => self.network.partition_one_way(provider, caller),
            Fault::Pause => self.network.pause(provider),
            Fault::UnregisterAll => drop(std::mem::take(&mut *self.offers.lock())),
            Fault::Drain => self.drain(self.node(provider)),
            Fault::DrainAll => self.all().into_iter().for_each(|node| self.drain(node)),
            Fault::Stall => return Some(TIMEOUT * 3),
        }
        self.heal_after(injection.lasts);
        None
    }
}

async fn work(
    mut call: Call,
    me: NodeId,
    points: Arc<Points>,
    finished: Arc<AtomicUsize>,
) -> Result<Reply, HandlerError> {
    points.pass(me).await;
    for n in 0..PARTS {
        call.progress(n.to_string()).await?;
    }
    while call.next_part().await.is_some() {}
    sleep(LATENCY).await;
    points.pass(me).await;
    finished.fetch_add(1, Ordering::Relaxed);
    Ok("done".into())
}

/// Handles for aborting or cancelling a call.
struct CallHandles {
    task: Mutex<Option<AbortHandle>>,
    cancel: CancellationToken,
}

/// The result of one scenario.
#[derive(Debug)]
struct Seen {
    /// `None` if the caller dropped the call.
    outcome: Option<Result<Reply, CallError>>,
    took: Duration,
    runs: usize,
    finished: usize,
    /// Number of faults that were actually injected.
    injections: usize,
}

async fn play(scenario: Scenario) -> Seen {
    let network = MemoryNetwork::new(1);
    network.set_faults(Faults { latency: LATENCY, ..Faults::default() });
    let world = Arc::new(World {
        network,
        directory: MemoryDirectoryNetwork::default(),
        points: Arc::default(),
        stop: CancellationToken::new(),
        nodes: Mutex::default(),
        offers: Mutex::default(),
        runs: Arc::default(),
        finished: Arc::default(),
    });
    for n in [1, 2] {
        let provider = world.add(n, Arc::new(AllowAll));
        world.offer(world.id(n), &provider).await;
    }
    let gate: Arc<dyn Gate> =
        if scenario.local == Local::Refuses { Arc::new(DenyCalls) } else { Arc::new(AllowAll) };
    let caller = world.add(CALLER, gate);
    if scenario.local != Local::Absent {
        world.offer(world.id(CALLER), &caller).await;
    }
    if let Shape::Later = scenario.shape {
        for n in [1, 2] {
            let nothing = CallRequest::new("nothing".parse().unwrap()).to(world.id(n));
            caller.call(nothing).await.expect_err("the procedure is not registered");
        }
    }
    let handles = Arc::new(CallHandles { task: Mutex::default(), cancel: CancellationToken::new() });
    let caller_id = world.id(CALLER);
    for injection in scenario.injections.clone() {
        let hit = world.clone();
        let at = handles.clone();
        let action = move |peer: NodeId| {
            // On the provider's side the peer is the caller, so target the node that is serving the call.
            let provider = if peer == caller_id { hit.serving() } else { peer };
            hit.hit(injection, &at, provider)
        };
        world.points.plan(injection.point, Box::new(action));
    }
    let planned = world.points.left();
    world.points.count();
    let begun = Instant::now();
    let call = tokio::spawn(make(caller.clone(), scenario.clone(), handles.cancel.clone()));
    *handles.task.lock() = Some(call.abort_handle());
    let outcome = outcome(call).await;
    let took = begun.elapsed();
    // Let all in-flight messages arrive.
    sleep(Duration::from_secs(120)).await;
    for node in world.all() {
        assert_eq!(node.metrics().handlers_in_flight.get(), 0, "a handler is still running: {scenario:?}");
    }
    assert_eq!(caller.metrics().calls_in_flight.get(), 0, "{scenario:?}");
    let shares = matches!(scenario.shape, Shape::Unary | Shape::Later);
    assert!(shares || caller.metrics().calls_shared.get() == 0, "{scenario:?}");
    world.stop.cancel();
    let runs = world.runs.load(Ordering::Relaxed);
    let finished = world.finished.load(Ordering::Relaxed);
    Seen { outcome, took, runs, finished, injections: planned - world.points.left() }
}

impl World {
    /// Returns the node that is running a handler, or else the first provider.
    fn serving(&self) -> NodeId {
        let nodes = self.nodes.lock();
        let serving = nodes.values().find(|(_, _, node)| node.metrics().handlers_in_flight.get() > 0);
        serving.map_or(nodes[&1].0, |node| node.0)
    }
}

async fn outcome(call: JoinHandle<Result<Reply, CallError>>) -> Option<Result<Reply, CallError>> {
    match call.await {
        Ok(outcome) => Some(outcome),
        Err(error) if error.is_cancelled() => None,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

async fn make(caller: Node, scenario: Scenario, cancel: CancellationToken) -> Result<Reply, CallError> {
    let request = CallRequest::new("work".parse().unwrap())
        .strategy(scenario.strategy)
        .timeout(TIMEOUT)
        .idempotent(scenario.idempotent)
        .cancelled_by(cancel);
    let (parts, mut results) = match scenario.shape {
        Shape::Unary | Shape::Later => return caller.call(request).await,
        Shape::Large => return caller.call(request.payload(vec![7; 20_000])).await,
        Shape::Streamed => (None, caller.call_stream(request).await?),
        Shape::Duplex => {
            let (parts, results) = caller.call_duplex(request).await?;
            (Some(parts), results)
        }
    };
    if let Some(mut parts) = parts {
        for n in 0..PARTS {
            // The result stream reports any failure.
            let _ = parts.send(n.to_string()).await;
        }
        parts.finish();
    }
    for n in 0..PARTS {
        match results.next().await? {
            Some(part) => assert_eq!(part.payload, n.to_string(), "parts in order, none lost, none twice"),
            None => panic!("the handler is done, and part {n} is missing"),
        }
    }
    results.reply().await
}

/// Checks that the caller's outcome is consistent with what happened.
fn check_outcome(scenario: &Scenario, seen: &Seen) {
    let context = || format!("{scenario:?}: {seen:?}");
    assert!(seen.took <= TIMEOUT + Duration::from_millis(1), "the caller waits too long: {}", context());
    let Some(outcome) = &seen.outcome else {
        return assert!(scenario.has(Fault::CallDropped), "no outcome: {}", context());
    };
    let error = match outcome {
        Ok(reply) => {
            assert_eq!(reply.payload, "done", "{}", context());
            return assert!(seen.finished >= 1, "got a reply although no handler finished: {}", context());
        }
        Err(error) => error,
    };
    assert!(
        seen.runs == 0 || error.may_have_run(),
        "the handler ran despite the error: {error}: {}",
        context()
    );
    let explained = match error {
        CallError::Deadline { .. } => seen.took >= TIMEOUT,
        CallError::Cancelled { .. } => scenario.has(Fault::CallCancelled),
        CallError::UnknownProcedure { .. } => seen.injections > 0 && scenario.has(Fault::UnregisterAll),
        CallError::Forbidden { .. } => scenario.local == Local::Refuses && seen.injections > 0,
        CallError::NoProviderReachable { .. } | CallError::Lost { .. } => seen.injections > 0,
        _ => false,
    };
    assert!(explained, "the faults do not explain the error: {error}: {}", context());
}

fn run(scenario: &Scenario) -> Seen {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(play(scenario.clone()))
}

/// Injects every fault at every point of every call shape. Returns the number of scenarios in which the
/// handler ran more than once.
fn walk(strategy: Strategy, local: Local, idempotent: bool) -> usize {
    let mut played = 0;
    let mut repeated = 0;
    for shape in SHAPES {
        for fault in FAULTS {
            for lasts in fault.durations() {
                for point in 0.. {
                    let injections = vec![Injection { fault, lasts: *lasts, point }];
                    let scenario = Scenario { strategy, local, shape, idempotent, injections };
                    let seen = run(&scenario);
                    check_outcome(&scenario, &seen);
                    if seen.runs > 1 {
                        assert!(idempotent, "it ran {} times: {scenario:?}: {seen:?}", seen.runs);
                        repeated += 1;
                    }
                    if seen.injections == 0 {
                        assert!(matches!(seen.outcome, Some(Ok(_))), "{scenario:?}: {seen:?}");
                        assert!(point >= 2, "too few injection points: {scenario:?}");
                        break;
                    }
                    played += 1;
                }
            }
        }
    }
    assert!(played > 50, "only {played} scenarios");
    println!("{strategy:?}, {local:?}: {played} faults, {repeated} with more than one run");
    repeated
}

#[test]
fn local_first_where_this_node_serves() {
    walk(Strategy::LocalFirst, Local::Serves, false);
}

#[test]
fn local_first_where_this_node_refuses() {
    walk(Strategy::LocalFirst, Local::Refuses, false);
}

#[test]
fn round_robin() {
    walk(Strategy::RoundRobin, Local::Absent, false);
}

#[test]
fn random() {
    walk(Strategy::Random, Local::Absent, false);
}

#[test]
fn nearest() {
    walk(Strategy::Nearest, Local::Absent, false);
}

#[test]
fn least_loaded() {
    walk(Strategy::LeastLoaded, Local::Refuses, false);
}

fn injection() -> impl proptest::strategy::Strategy<Value = Injection> {
    (0..FAULTS.len(), 0..LASTS.len(), 0_usize..24).prop_map(|(fault, lasts, point)| Injection {
        fault: FAULTS[fault],
        lasts: LASTS[lasts],
        point,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(100, 400)))]

    #[test]
    fn several_faults_in_one_call(
        injections in prop::collection::vec(injection(), 2..5),
        strategy in 0_usize..3,
        shape in 0..SHAPES.len(),
    ) {
        let (strategy, local) = [
            (Strategy::RoundRobin, Local::Absent),
            (Strategy::LocalFirst, Local::Refuses),
            (Strategy::LeastLoaded, Local::Serves),
        ][strategy];
        let shape = SHAPES[shape];
        let scenario = Scenario { strategy, local, shape, idempotent: false, injections };
        let seen = run(&scenario);
        check_outcome(&scenario, &seen);
        prop_assert!(seen.runs <= 1, "it ran {} times: {:?}", seen.runs, seen);
    }
}

/// Confirms that the harness detects duplicate runs, using idempotent calls, which are retried after they may
/// have run.
#[test]
fn idempotent_calls_can_run_twice() {
    assert!(walk(Strategy::RoundRobin, Local::Absent, true) > 0);
}
