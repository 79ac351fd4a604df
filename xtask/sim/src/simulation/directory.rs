//! The simulated driver of the DHT state machine, and the DHT operations available to scenarios.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::kademlia::{
    Done, Effect, Failure, Findings, Node, Now, Op, ReplyTo, Request, RequestId, Response, StoreOutcome,
    Stored,
};
use macula_proto::{Contact, Key, NodeId};
use rand::Rng as _;

use super::Simulation;
use super::event::{DialPurpose, Event, Parcel};
use crate::NodeIndex;
use crate::node::Layer;

/// Maximum number of outstanding requests per node. Further requests fail immediately.
const REQUESTS_MAX: usize = 4_096;

/// Misbehaviour of DHT nodes. The default has none.
#[derive(Clone, Debug, Default)]
pub struct DirectoryFaults {
    /// Colluding malicious nodes. They acknowledge stores without storing, return no records, and refer
    /// lookups to each other and to nonexistent nodes close to the key.
    pub liars: BTreeSet<NodeIndex>,
    /// Whether malicious nodes only refer to each other, so that no unreachable contact exposes them.
    pub discreet: bool,
    /// Nodes that respond slowly.
    pub slow: BTreeSet<NodeIndex>,
    /// Response delay of the slow nodes, in addition to network latency.
    pub slowness: Duration,
}

impl Simulation {
    /// Replaces the DHT faults.
    pub fn set_directory_faults(&mut self, faults: DirectoryFaults) {
        self.options.directory_faults = faults;
    }

    /// Starts announcing `value` under `key` from `node`.
    pub fn announce(&mut self, node: NodeIndex, key: Key, value: Bytes) -> Op {
        self.command(node, |directory, now, op, out| directory.announce(now, op, key, value, out))
    }

    /// Starts a lookup of the records under `key` over `paths` disjoint paths.
    pub fn find_disjoint(&mut self, node: NodeIndex, key: Key, paths: usize) -> Op {
        self.command(node, |directory, now, op, out| directory.find(now, op, key, Some(paths), out))
    }

    /// Starts a lookup of the nodes closest to `key`.
    pub fn find_node(&mut self, node: NodeIndex, key: Key) -> Op {
        self.command(node, |directory, now, op, out| directory.find_node(now, op, key, out))
    }

    /// Removes and returns the result of `op` if it has completed.
    pub fn take_done(&mut self, node: NodeIndex, op: Op) -> Option<Done> {
        self.done.remove(&(node, op))
    }

    fn command(&mut self, node: NodeIndex, act: impl FnOnce(&mut Node, Now, Op, &mut Vec<Effect>)) -> Op {
        let op = Op(self.number());
        self.directory_turn(node, |directory, now, out| act(directory, now, op, out));
        op
    }

    pub(super) fn bootstrap(&mut self, node: NodeIndex, op: Op) {
        self.directory_turn(node, |directory, now, out| directory.bootstrap(now, op, out));
    }

    /// Runs `act` on the node's DHT state machine and executes the resulting effects.
    pub(super) fn directory_turn(
        &mut self,
        node: NodeIndex,
        act: impl FnOnce(&mut Node, Now, &mut Vec<Effect>),
    ) {
        let now = self.clocks(node);
        let Some(directory) = self.nodes[node.as_usize()].directory.as_mut() else { return };
        let now = directory.correct(now);
        let mut out = Vec::new();
        act(directory, now, &mut out);
        for effect in out {
            self.execute(node, effect);
        }
        self.arm(node, Layer::Directory, self.now);
    }

    fn execute(&mut self, node: NodeIndex, effect: Effect) {
        match effect {
            Effect::Send { id, to, request, timeout } => {
                if matches!(&request, Request::Find(find) if find.records) {
                    self.figures.requests_for_records += 1;
                }
                let state = &mut self.nodes[node.as_usize()];
                let sender = state.contact.clone();
                let parcel = self.pack_request(sender, request);
                let state = &mut self.nodes[node.as_usize()];
                let has_room = state.pending_requests.len() < REQUESTS_MAX;
                let (Some(parcel), true) = (parcel, has_room) else {
                    self.directory_turn(node, |directory, now, out| {
                        directory.on_failure(now, id, Failure::Local, out);
                    });
                    return;
                };
                state.pending_requests.insert(id);
                let generation = state.generation;
                self.queue.push(self.now + timeout, Event::RequestTimeout { node, generation, id });
                match self.index.get(&to.id).copied() {
                    Some(to) => self.connect(node, to, DialPurpose::Ask(id, Box::new(parcel))),
                    // The contact was made up by an attacker, so the request times out.
                    None => {
                        self.figures.requests += 1;
                        self.figures.dials += 1;
                    }
                }
            }
            Effect::Reply { to, response } => self.reply(node, to, response),
            Effect::Done { op, outcome } => {
                self.done.insert((node, op), outcome);
            }
            // No scenario uses watches.
            Effect::Watched { .. } => {}
            other => self.violate("effect", format!("unsupported effect {other:?}")),
        }
    }

    /// Sends a request over a link. An undeliverable request fails through its timeout.
    pub(super) fn send_request(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        id: RequestId,
        parcel: Parcel<(Contact, Request)>,
    ) {
        self.figures.requests += 1;
        self.figures.request_bytes += parcel.bytes;
        self.network.count(self.now, from, to, parcel.bytes);
        if !self.network.is_live(from, to) {
            self.on_unknown_link(from, to);
        } else if self.network.is_open(self.now, from, to) {
            let at = self.now + self.network.stream_delay(self.now, from, to);
            let generation = self.nodes[from.as_usize()].generation;
            self.queue.push(at, Event::Request { from, generation, to, id, parcel });
        }
    }

    pub(super) fn on_request(
        &mut self,
        from: NodeIndex,
        generation: u32,
        to: NodeIndex,
        id: RequestId,
        parcel: Parcel<(Contact, Request)>,
    ) {
        if !self.network.is_live(from, to) {
            return;
        }
        self.trace.fold(self.now, to, 7, parcel.digest);
        let reply = ReplyTo(self.number());
        self.nodes[to.as_usize()].pending_replies.insert(reply, (from, generation, id));
        let requester = self.nodes[from.as_usize()].id();
        let (sender, request) = parcel.message;
        if self.options.directory_faults.liars.contains(&to) {
            let lie = self.lie(&request);
            self.reply(to, reply, lie);
            return;
        }
        self.directory_turn(to, |directory, now, out| {
            directory.on_request(now, requester, Some(sender), request, reply, out);
        });
    }

    fn reply(&mut self, node: NodeIndex, to: ReplyTo, response: Response) {
        let Some((requester, generation, id)) = self.nodes[node.as_usize()].pending_replies.remove(&to)
        else {
            self.violate("replies", format!("{node} replied to an unknown request"));
            return;
        };
        let Some(parcel) = self.pack_response(response) else { return };
        self.figures.request_bytes += parcel.bytes;
        self.network.count(self.now, node, requester, parcel.bytes);
        if self.network.is_live(node, requester) && self.network.is_open(self.now, node, requester) {
            let faults = &self.options.directory_faults;
            let delay = if faults.slow.contains(&node) { faults.slowness } else { Duration::ZERO };
            let at = self.now + delay + self.network.stream_delay(self.now, node, requester);
            self.queue.push(at, Event::Response { to: requester, generation, id, parcel });
        }
    }

    pub(super) fn on_response(
        &mut self,
        to: NodeIndex,
        generation: u32,
        id: RequestId,
        parcel: Parcel<Response>,
    ) {
        let state = &mut self.nodes[to.as_usize()];
        if state.generation != generation || !state.pending_requests.remove(&id) {
            return;
        }
        self.trace.fold(self.now, to, 8, parcel.digest);
        self.directory_turn(to, |directory, now, out| directory.on_response(now, id, parcel.message, out));
    }

    pub(super) fn on_request_timeout(&mut self, node: NodeIndex, generation: u32, id: RequestId) {
        let state = &mut self.nodes[node.as_usize()];
        if state.generation != generation || !state.pending_requests.remove(&id) {
            return;
        }
        self.trace.fold(self.now, node, 9, 0);
        self.directory_turn(node, |directory, now, out| directory.on_failure(now, id, Failure::Peer, out));
    }

    fn lie(&mut self, request: &Request) -> Response {
        match request {
            Request::Find(find) => {
                let contacts = self.false_contacts(&find.key);
                Response::Found(Findings { contacts, ..Findings::default() })
            }
            Request::Store(records) => {
                let outcomes = vec![StoreOutcome::default(); records.len()];
                Response::Stored(Stored { outcomes, ..Stored::default() })
            }
            Request::Notify(_) => Response::Notified(Vec::new()),
        }
    }

    /// Builds a malicious contact list of `k` entries. Half are attackers and half are made-up nodes next to
    /// `key`, unless the attack is discreet.
    fn false_contacts(&mut self, key: &Key) -> Vec<Contact> {
        let count = self.options.kademlia.k;
        let real = if self.options.directory_faults.discreet { count } else { count / 2 };
        // Some attackers may not have been added to the simulation yet.
        let liars = self.options.directory_faults.liars.iter();
        let liars = liars.filter_map(|liar| self.nodes.get(liar.as_usize()));
        let mut closest: Vec<_> =
            liars.map(|liar| (key.distance(&liar.id().into()), &liar.contact)).collect();
        closest.sort_unstable_by_key(|(distance, _)| *distance);
        let mut contacts: Vec<_> =
            closest.into_iter().take(real).map(|(_, contact)| contact.clone()).collect();
        for _ in contacts.len()..count {
            let mut id = *key.as_bytes();
            self.rng.fill_bytes(&mut id[8..]);
            contacts.push(Contact::new(NodeId::from_bytes(id), SocketAddr::from(([192, 0, 2, 1], 4_000))));
        }
        contacts
    }

    fn pack_request(&mut self, sender: Contact, request: Request) -> Option<Parcel<(Contact, Request)>> {
        let bytes = request.wire_len(&sender);
        self.pack((sender, request), bytes, |(sender, request)| {
            let frame = request.to_frame(sender).ok()?;
            let (sender, request) = Request::from_frame(&frame).ok()?;
            Some((frame.wire_len(), (sender?, request)))
        })
    }

    fn pack_response(&mut self, response: Response) -> Option<Parcel<Response>> {
        let bytes = response.wire_len();
        self.pack(response, bytes, |response| {
            let frame = response.to_frame().ok()?;
            Some((frame.wire_len(), Response::from_frame(&frame).ok()?))
        })
    }
}
