//! The task that drives the state machine with commands, responses and timers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Capabilities, Clock, Contact, Key, NodeId, wire};
use macula_transport::{PeerInfo, Transport};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::lookup::LookupTrace;
use super::member_queue::{MemberQueue, MemberReport};
use super::message::{Request, Response};
use super::node::{ConnectedPeer, Done, Effect, Failure, Node, Now, Op, ReplyTo, RequestId};
use super::requester::{Answer, Completion, Requester};
use super::table::TableSnapshot;
use super::watch_registry::WatchRegistry;
use crate::{Announced, DirectoryError, Found};

/// Maximum number of user operations in progress. Further commands wait in the queue.
const OPERATIONS_MAX: usize = 4_096;

/// Total cost of the commands or responses that are handled before yielding to the runtime.
const BUDGET: usize = 64;

/// Cost of a command or response that may need signature checks. Any other costs 1.
const VERIFYING_COST: usize = 8;

/// Interval between sweeps for dropped watches.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Number of keys checked in one round of a periodic sweep. The next round resumes where this one stopped.
const SWEEP_KEYS: usize = 128;

/// Maximum number of rounds in a sweep, which ends at the first that finds nothing.
const SWEEP_ROUNDS_MAX: usize = 32;

/// Number of keys checked for dropped watches whenever a watch is created, so that cleanup keeps pace with
/// creation.
const SWEEP_KEYS_PER_WATCH: usize = 4;

type ReplySender<A> = oneshot::Sender<A>;

/// A message from the [`Kademlia`](super::Kademlia) handle to the driver.
#[derive(Debug)]
pub(super) enum Command {
    Announce { key: Key, value: Bytes, lasting: bool, reply: ReplySender<Result<Announced, DirectoryError>> },
    Withdraw { key: Key, reply: ReplySender<Result<(), DirectoryError>> },
    Find { key: Key, paths: Option<usize>, reply: ReplySender<Result<Found, DirectoryError>> },
    Nodes { key: Key, reply: ReplySender<Result<LookupTrace, DirectoryError>> },
    Trace { key: Key, reply: ReplySender<Result<(LookupTrace, Found), DirectoryError>> },
    Bootstrap(ReplySender<Result<usize, DirectoryError>>),
    Snapshot(ReplySender<TableSnapshot>),
    Save(ReplySender<Bytes>),
    Persistent(ReplySender<Vec<wire::Signed>>),
    KeepAbandoned(bool),
    Contact(Contact),
    PeerUp(Contact, u64),
    PeerLost(NodeId),
    PeerSuspected(NodeId),
    PeerBack(NodeId, u64),
    PeerInstance(NodeId, u64),
    Request { from: NodeId, sender: Option<Contact>, request: Request, reply: ReplySender<Response> },
}

/// The reply channel of an operation in progress.
#[derive(Debug)]
enum PendingOp {
    Announce(ReplySender<Result<Announced, DirectoryError>>),
    Withdraw(ReplySender<Result<(), DirectoryError>>),
    Find(ReplySender<Result<Found, DirectoryError>>),
    Nodes(ReplySender<Result<LookupTrace, DirectoryError>>),
    Trace(ReplySender<Result<(LookupTrace, Found), DirectoryError>>),
    Bootstrap(ReplySender<Result<usize, DirectoryError>>),
}

/// The background task of a [`Kademlia`](super::Kademlia). If the task ends,
/// [`Kademlia::driver`](super::Kademlia::driver) creates a replacement with the same state.
#[must_use = "the driver does nothing unless it is run"]
pub struct KademliaDriver<T> {
    state: Arc<Mutex<State<T>>>,
}

impl<T: Transport> KademliaDriver<T> {
    pub(super) const fn new(state: Arc<Mutex<State<T>>>) -> Self {
        Self { state }
    }

    /// Runs until `stop` is cancelled or every handle is dropped. Pending calls then return
    /// [`DirectoryError::Closed`]. A second driver waits until the first has ended.
    pub async fn run(self, stop: CancellationToken) {
        self.state.lock().await.run(stop).await;
    }
}

impl<T> std::fmt::Debug for KademliaDriver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KademliaDriver").finish_non_exhaustive()
    }
}

/// The driver's state, which is preserved when its task is restarted.
pub(super) struct State<T> {
    transport: T,
    node: Node,
    clock: Arc<dyn Clock>,
    commands: mpsc::Receiver<Command>,
    registry: Arc<WatchRegistry>,
    members: Arc<MemberQueue>,
    waiting: BTreeMap<Op, PendingOp>,
    replies: BTreeMap<ReplyTo, ReplySender<Response>>,
    requests: Requester<T>,
    effects: Vec<Effect>,
    last_number: u64,
}

impl<T: Transport> State<T> {
    pub(super) fn new(
        transport: T,
        mut node: Node,
        clock: Arc<dyn Clock>,
        commands: mpsc::Receiver<Command>,
        registry: Arc<WatchRegistry>,
        members: Arc<MemberQueue>,
    ) -> Self {
        let connections = transport.clone();
        node.set_peer_list(Box::new(move || connected_peers(&connections)));
        Self {
            requests: Requester::new(transport.clone()),
            transport,
            node,
            clock,
            commands,
            registry,
            members,
            waiting: BTreeMap::new(),
            replies: BTreeMap::new(),
            effects: Vec::new(),
            last_number: 0,
        }
    }

    async fn run(&mut self, stop: CancellationToken) {
        let registry = self.registry.clone();
        let members = self.members.clone();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let has_room = self.waiting.len() < OPERATIONS_MAX;
            let until_deadline = self.node.deadline().map(|at| at.since(self.clock.now()));
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = tokio::time::sleep(until_deadline.unwrap_or(SWEEP_INTERVAL)) => {
                    let now = self.now();
                    self.node.on_timeout(now, &mut self.effects);
                }
                completion = self.requests.next() => self.completions(completion),
                reports = members.take() => self.apply_reports(reports),
                keys = registry.wanted() => {
                    for key in &keys {
                        let now = self.now();
                        self.node.watch(now, *key, &mut self.effects);
                    }
                    self.end_dropped_watches(SWEEP_KEYS_PER_WATCH * keys.len());
                }
                command = self.commands.recv(), if has_room => {
                    let Some(command) = command else { break };
                    self.commands(command);
                }
                _ = sweep.tick() => self.sweep(),
            }
            self.apply_effects();
            self.requests.flush();
            registry.show_silent(self.node.silent());
            tokio::task::yield_now().await;
        }
        self.close();
    }

    /// Fails all pending calls and stops accepting commands.
    fn close(&mut self) {
        self.registry.close();
        self.commands.close();
        while self.commands.try_recv().is_ok() {}
        self.waiting.clear();
        self.replies.clear();
        self.requests.abort_all();
    }

    fn commands(&mut self, first: Command) {
        let mut spent = 0;
        let mut next = Some(first);
        while let Some(command) = next {
            let is_cheap = matches!(command, Command::Request { request: Request::Find(_), .. });
            spent += if is_cheap { 1 } else { VERIFYING_COST };
            self.command(command);
            self.apply_effects();
            next = if spent < BUDGET { self.commands.try_recv().ok() } else { None };
        }
    }

    fn command(&mut self, command: Command) {
        let now = self.now();
        match command {
            Command::Announce { key, value, lasting, reply } => {
                let op = self.wait(PendingOp::Announce(reply));
                match lasting {
                    false => self.node.announce(now, op, key, value, &mut self.effects),
                    true => self.node.announce_lasting(now, op, key, value, &mut self.effects),
                }
            }
            Command::Withdraw { key, reply } => {
                let op = self.wait(PendingOp::Withdraw(reply));
                self.node.withdraw(now, op, key, &mut self.effects);
            }
            Command::Find { key, paths, reply } => {
                let op = self.wait(PendingOp::Find(reply));
                self.node.find(now, op, key, paths, &mut self.effects);
            }
            Command::Trace { key, reply } => {
                let op = self.wait(PendingOp::Trace(reply));
                self.node.trace(now, op, key, &mut self.effects);
            }
            Command::Nodes { key, reply } => {
                let op = self.wait(PendingOp::Nodes(reply));
                self.node.find_node(now, op, key, &mut self.effects);
            }
            Command::Bootstrap(reply) => {
                let op = self.wait(PendingOp::Bootstrap(reply));
                self.node.bootstrap(now, op, &mut self.effects);
            }
            Command::Snapshot(reply) => send_reply(reply, self.node.snapshot(now)),
            Command::Save(reply) => send_reply(reply, self.node.save_table()),
            Command::Persistent(reply) => send_reply(reply, self.node.persistent_records()),
            Command::KeepAbandoned(keeps) => self.node.keep_abandoned(keeps),
            Command::Contact(contact) => self.node.add_contact(now, contact, &mut self.effects),
            Command::PeerUp(contact, instance) => {
                self.node.note_connection(now, contact.id, instance);
                self.node.peer_up(now, contact, &mut self.effects);
            }
            Command::PeerSuspected(id) => self.node.peer_suspected(&id),
            Command::PeerLost(id) => self.node.peer_lost(now, &id, &mut self.effects),
            Command::PeerBack(id, instance) => {
                self.node.set_peer_instance(now, &id, instance, &mut self.effects);
                self.node.peer_back(now, &id, &mut self.effects);
            }
            Command::PeerInstance(id, instance) => {
                self.node.set_peer_instance(now, &id, instance, &mut self.effects);
            }
            Command::Request { from, sender, request, reply } => {
                let to = ReplyTo(self.number());
                self.replies.insert(to, reply);
                self.node.on_request(now, from, sender, request, to, &mut self.effects);
            }
        }
    }

    fn apply_reports(&mut self, reports: BTreeMap<NodeId, MemberReport>) {
        let now = self.now();
        for (id, report) in reports {
            match report {
                MemberReport::Live(contact, network) => {
                    self.node.set_member(now, contact, network.as_ref(), &mut self.effects);
                }
                MemberReport::Gone => self.node.remove_member(now, &id),
            }
        }
    }

    /// Publishes the number of servers. When the roles end, offers the connected peers to the routing table,
    /// which ignored them while they were clients.
    fn follow_roles(&mut self, now: Now) {
        let count = self.node.server_count();
        let before = std::mem::replace(&mut *self.members.server_count.lock(), count);
        if before.is_some() && count.is_none() {
            for peer in connected_peers(&self.transport) {
                self.node.peer_up(now, peer.contact, &mut self.effects);
            }
        }
    }

    /// Returns the current time, corrected for clock skew.
    fn now(&self) -> Now {
        self.node.correct(now(&*self.clock))
    }

    fn completions(&mut self, first: Completion) {
        let mut spent = 0;
        let mut next = Some(first);
        while let Some(Completion { id, answer }) = next {
            let response = answer.as_ref().map(|answer| &answer.response);
            let is_cheap = matches!(response, Some(Response::Found(found)) if found.records.is_empty());
            spent += if is_cheap { 1 } else { VERIFYING_COST };
            let now = self.now();
            match answer {
                Some(Answer { response, peer, instance }) => {
                    // A restarted peer's first response can overtake the report of its connection.
                    self.node.note_connection(now, peer, instance);
                    self.node.on_response(now, id, response, &mut self.effects);
                }
                None => self.node.on_failure(now, id, Failure::Peer, &mut self.effects),
            }
            self.apply_effects();
            next = if spent < BUDGET { self.requests.try_next() } else { None };
        }
    }

    /// Performs the pending effects in order, including those produced by sends that fail immediately.
    fn apply_effects(&mut self) {
        while !self.effects.is_empty() {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    Effect::Send { id, to, request, timeout } => self.send(id, to, &request, timeout),
                    Effect::Reply { to, response } => {
                        if let Some(reply) = self.replies.remove(&to) {
                            send_reply(reply, response);
                        }
                    }
                    Effect::Watched { key, found } => self.registry.show(&key, &found),
                    Effect::Done { op, outcome } => self.done(op, outcome),
                }
            }
        }
    }

    fn send(&mut self, id: RequestId, to: Contact, request: &Request, timeout: Duration) {
        match request.to_frame(self.node.local()) {
            Ok(frame) if !self.requests.is_full() => self.requests.send(id, to, frame, timeout),
            _ => {
                let now = self.now();
                self.node.on_failure(now, id, Failure::Local, &mut self.effects);
            }
        }
    }

    fn done(&mut self, op: Op, outcome: Done) {
        let Some(waiting) = self.waiting.remove(&op) else { return };
        match (waiting, outcome) {
            (PendingOp::Announce(reply), Done::Announced(result)) => send_reply(reply, result),
            (PendingOp::Withdraw(reply), Done::Withdrawn(result)) => send_reply(reply, result),
            (PendingOp::Find(reply), Done::Found(result)) => send_reply(reply, result),
            (PendingOp::Nodes(reply), Done::Nodes(result)) => send_reply(reply, result),
            (PendingOp::Trace(reply), Done::Traced(result)) => send_reply(reply, result),
            (PendingOp::Bootstrap(reply), Done::Bootstrapped(result)) => send_reply(reply, result),
            (waiting, outcome) => {
                // Each command has exactly one result type. On a mismatch, dropping the sender makes the
                // caller see `Closed`.
                debug_assert!(false, "{waiting:?} cannot end in {outcome:?}");
            }
        }
    }

    /// Returns whether there were any.
    fn end_dropped_watches(&mut self, keys_max: usize) -> bool {
        let dropped = self.registry.sweep(keys_max);
        dropped.iter().for_each(|key| self.node.unwatch(key));
        !dropped.is_empty()
    }

    fn sweep(&mut self) {
        for _ in 0..SWEEP_ROUNDS_MAX {
            if !self.end_dropped_watches(SWEEP_KEYS) {
                break;
            }
        }
        let local = self.transport.local();
        let now = self.now();
        self.node.set_local(now, local);
        self.node.apply_gate_changes(now, &mut self.effects);
        self.follow_roles(now);
    }

    fn wait(&mut self, waiting: PendingOp) -> Op {
        let op = Op(self.number());
        self.waiting.insert(op, waiting);
        op
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

pub(super) fn now(clock: &dyn Clock) -> Now {
    Now { at: clock.now(), unix: clock.unix() }
}

/// Returns the connected peers that take part in the directory.
fn connected_peers(transport: &impl Transport) -> Vec<ConnectedPeer> {
    let peers = transport.peers().into_iter();
    peers
        .filter(|peer| peer.capabilities.contains(Capabilities::DIRECTORY))
        .map(|peer| ConnectedPeer {
            contact: contact_of(&peer),
            rtt: peer.rtt,
            is_silent: transport.silent_for(&peer.id).is_some(),
        })
        .collect()
}

/// Sends a reply, ignoring the error if the caller is no longer waiting.
fn send_reply<A>(reply: ReplySender<A>, answer: A) {
    let _ = reply.send(answer);
}

/// Returns a peer's advertised contact. If it has no addresses and this node dialled it, the dialled address
/// is used.
pub(super) fn contact_of(peer: &PeerInfo) -> Contact {
    let mut contact = peer.contact.clone();
    if contact.addrs.is_empty() && peer.dialled {
        contact.addrs.push(peer.remote);
    }
    contact
}
