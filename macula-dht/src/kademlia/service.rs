//! The [`Kademlia`] handle, which sends commands to the driver.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{
    Capabilities, Clock, Contact, Events, Frame, FrameKind, Gate, Key, NetworkInfo, NodeId, Signer, Verifier,
    wire,
};
use macula_transport::tasks::TaskSet;
use macula_transport::{PeerInfo, ResetCode, StreamRx, StreamTx, Target, Transport};
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};

use super::config::KademliaConfig;
use super::driver::{Command, KademliaDriver, State, contact_of};
use super::lookup::LookupTrace;
use super::member_queue::{MemberQueue, MemberReport};
use super::message::{PIPELINED_MAX, Request, Response};
use super::metrics::DhtMetrics;
use super::table::{Table, TableSnapshot};
use super::watch_registry::WatchRegistry;
use crate::{Announced, Directory, DirectoryError, Found, Watch};

/// Size of the command queue.
const COMMANDS_MAX: usize = 1_024;

/// Maximum number of unanswered requests, from all peers, that are not the first on their stream. The transport only
/// limits the number of streams, and the command queue must keep room for membership changes.
const FOLLOWING_REQUESTS_MAX: usize = COMMANDS_MAX / 4;

/// Maximum number of seeds dialled concurrently.
const DIALS_MAX: usize = 16;

/// A [`Directory`] backed by a Kademlia DHT. Clones are cheap and refer to the same node.
///
/// The caller must run the [`KademliaDriver`] and forward inbound streams of
/// [`Service::Directory`](macula_proto::Service::Directory) to [`on_stream`](Self::on_stream). The routing
/// table is empty until [`bootstrap`](Self::bootstrap), [`peer_up`](Self::peer_up) or
/// [`add_contact`](Self::add_contact) is called.
pub struct Kademlia<T> {
    transport: T,
    commands: mpsc::Sender<Command>,
    following_requests: Arc<Semaphore>,
    registry: Arc<WatchRegistry>,
    members: Arc<MemberQueue>,
    metrics: DhtMetrics,
    events: Events,
    state: Arc<Mutex<State<T>>>,
}

impl<T: Transport> std::fmt::Debug for Kademlia<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Kademlia(of {})", self.transport.local().id.short())
    }
}

impl<T: Clone> Clone for Kademlia<T> {
    fn clone(&self) -> Self {
        Self {
            transport: self.transport.clone(),
            commands: self.commands.clone(),
            following_requests: self.following_requests.clone(),
            registry: self.registry.clone(),
            members: self.members.clone(),
            metrics: self.metrics.clone(),
            events: self.events.clone(),
            state: self.state.clone(),
        }
    }
}

impl<T: Transport> Kademlia<T> {
    /// Creates a directory on `transport`, and the driver that the caller must [run](KademliaDriver::run).
    ///
    /// `signer` must hold the key of `transport.local().id`. `seed` initialises the random number generator
    /// and should be unpredictable.
    pub fn new(
        transport: T,
        config: KademliaConfig,
        signer: Arc<dyn Signer>,
        verifier: Arc<dyn Verifier>,
        clock: Arc<dyn Clock>,
        gate: Arc<dyn Gate>,
        seed: u64,
    ) -> (Self, KademliaDriver<T>) {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let registry = Arc::new(WatchRegistry::default());
        let metrics = DhtMetrics::default();
        let now = super::driver::now(&*clock);
        let local = transport.local();
        let node = super::Node::new(now, local, config, signer, verifier, gate, metrics.clone(), seed);
        let events = node.events().clone();
        let members = Arc::new(MemberQueue::default());
        let state = State::new(transport.clone(), node, clock, inbox, registry.clone(), members.clone());
        let state = Arc::new(Mutex::new(state));
        let driver = KademliaDriver::new(state.clone());
        let following_requests = Arc::new(Semaphore::new(FOLLOWING_REQUESTS_MAX));
        (Self { transport, commands, following_requests, registry, members, metrics, events, state }, driver)
    }

    /// Creates a driver to replace one whose task has ended. Records, watches and announcements are
    /// preserved.
    pub fn driver(&self) -> KademliaDriver<T> {
        KademliaDriver::new(self.state.clone())
    }

    /// Connects to `seeds`, fills the routing table and returns its new size. Call this again if the table
    /// becomes empty.
    ///
    /// # Errors
    /// [`DirectoryError::Unreachable`] if no seed could be reached, [`DirectoryError::NoPeers`] if there are
    /// neither seeds nor contacts, or [`DirectoryError::Closed`].
    pub async fn bootstrap(&self, seeds: Vec<Target>) -> Result<usize, DirectoryError> {
        let asked = seeds.len();
        let started = tokio::time::Instant::now();
        let mut reached = 0;
        let mut seeds = seeds.into_iter();
        let mut dials = TaskSet::default();
        loop {
            while dials.len() < DIALS_MAX
                && let Some(seed) = seeds.next()
            {
                let transport = self.transport.clone();
                dials.spawn(boxed(async move { transport.connect(seed).await }));
            }
            let Some(dialled) = dials.join_next().await else { break };
            if let Ok(Ok(peer)) = dialled {
                reached += 1;
                self.command(Command::PeerUp(contact_of(&peer), peer.instance)).await?;
            }
        }
        let outcome = self.ask(Command::Bootstrap).await?;
        match outcome {
            Err(DirectoryError::NoPeers) if asked > 0 && reached == 0 => {
                Err(DirectoryError::Unreachable { asked, waited: started.elapsed() })
            }
            other => other,
        }
    }

    /// Probes a contact learned from a third party, such as the membership layer, and adds it to the routing
    /// table if it responds. If the command queue is full, the contact is dropped and the `overloads` metric
    /// is incremented.
    pub fn add_contact(&self, contact: Contact) {
        self.hint(Command::Contact(contact));
    }

    /// Reports a new connection, which proves that the peer is alive. Peers without the directory capability
    /// are ignored.
    pub fn peer_up(&self, peer: &PeerInfo) {
        if peer.capabilities.contains(Capabilities::DIRECTORY) {
            self.hint(Command::PeerUp(contact_of(peer), peer.instance));
        }
    }

    /// Reports that the membership layer suspects a node of having failed. Lookups do not wait for the node
    /// until it is seen again.
    pub fn peer_suspected(&self, id: NodeId) {
        self.hint(Command::PeerSuspected(id));
    }

    /// Returns whether a node failed its last request or is suspected dead, and has not been seen since.
    pub fn is_silent(&self, id: &NodeId) -> bool {
        self.registry.is_silent(id)
    }

    /// Reports that a node died or left. Its records are hidden until [`peer_back`](Self::peer_back) is
    /// called. Do not call this merely because a connection closed.
    pub fn peer_lost(&self, id: NodeId) {
        self.remove_member(id);
        self.hint(Command::PeerLost(id));
    }

    /// Reports a peer's current process instance. Records from earlier instances are discarded unless they
    /// are persistent.
    pub fn set_peer_instance(&self, id: NodeId, instance: u64) {
        self.hint(Command::PeerInstance(id, instance));
    }

    /// Reports that a node that died or left is alive again, with the given process instance id.
    pub fn peer_back(&self, id: NodeId, instance: u64) {
        self.hint(Command::PeerBack(id, instance));
    }

    /// Reports a live member, which may be this node. `network` is `None` if the member does not publish it.
    ///
    /// If any member is private, only the other members store records and enter routing tables.
    pub fn set_member(&self, contact: Arc<Contact>, network: Option<NetworkInfo>) {
        self.members.push(contact.id, MemberReport::Live(contact, network));
    }

    /// Reverts [`set_member`](Self::set_member). [`peer_lost`](Self::peer_lost) includes this call.
    pub fn remove_member(&self, id: NodeId) {
        self.members.push(id, MemberReport::Gone);
    }

    /// Returns the number of servers other than this node, or `None` if all members store records. It is
    /// updated once per second.
    pub fn server_count(&self) -> Option<usize> {
        *self.members.server_count.lock()
    }

    /// Serves the requests on an inbound stream, and responds in their order. Returns once the responses have been
    /// delivered or the stream has failed.
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let (submitted, mut pending) = mpsc::channel(PIPELINED_MAX);
        let read = async {
            let _ = submitted.send((self.submit(from, &first).await, None)).await;
            // The requester repeats the requests that are left unanswered.
            for _ in 1..PIPELINED_MAX {
                let Ok(Some(frame)) = rx.recv().await else { break };
                let permit = self.following_requests.try_acquire().ok();
                if permit.is_none() || frame.kind() != FrameKind::DHT_FIND {
                    break;
                }
                let _ = submitted.send((self.submit(from, &frame).await, permit)).await;
            }
            drop(submitted);
            std::future::pending().await
        };
        let respond = async {
            while let Some((reply, _permit)) = pending.recv().await {
                let response = reply?.await.map_err(|_| ResetCode::OVERLOADED)?;
                let frame = response.to_frame().map_err(|_| ResetCode::OVERLOADED)?;
                tx.send(frame).await.map_err(|_| ResetCode::CANCELLED)?;
            }
            Ok(())
        };
        let responded: Result<(), ResetCode> = tokio::select! {
            biased;
            never = read => never,
            responded = respond => responded,
        };
        match responded {
            Err(code) => tx.reset(code),
            // An error means that the peer is gone.
            Ok(()) if tx.finish().is_ok() => _ = tx.closed().await,
            Ok(()) => {}
        }
    }

    /// Passes a peer's request to the driver. Returns the receiver of its response.
    async fn submit(&self, from: NodeId, frame: &Frame) -> Result<oneshot::Receiver<Response>, ResetCode> {
        let Ok((sender, request)) = Request::from_frame(frame) else {
            self.metrics.garbage.inc();
            return Err(ResetCode::PROTOCOL);
        };
        let (reply, response) = oneshot::channel();
        let command = Command::Request { from, sender, request, reply };
        self.command(command).await.map_err(|_| ResetCode::OVERLOADED)?;
        Ok(response)
    }

    /// Looks up the k nodes closest to `key`, closest first.
    ///
    /// # Errors
    /// As [`Directory::find`].
    pub async fn find_node(&self, key: Key) -> Result<Vec<Contact>, DirectoryError> {
        let trace = self.ask(|reply| Command::Nodes { key, reply }).await??;
        Ok(trace.closest)
    }

    /// Looks up the records under `key` at all of the closest nodes, and returns them with a trace of the
    /// requests.
    ///
    /// # Errors
    /// As [`Directory::find`].
    pub async fn lookup_trace(&self, key: Key) -> Result<(LookupTrace, Found), DirectoryError> {
        self.ask(|reply| Command::Trace { key, reply }).await?
    }

    /// Like [`Directory::find`], but uses `paths` disjoint paths (1 to 8) instead of the
    /// [configured](super::KademliaConfig::paths) number. A malicious node can affect at most one path.
    ///
    /// # Errors
    /// As [`Directory::find`].
    pub async fn find_disjoint(&self, key: Key, paths: usize) -> Result<Found, DirectoryError> {
        self.ask(|reply| Command::Find { key, paths: Some(paths), reply }).await?
    }

    /// Returns a snapshot of the routing table.
    ///
    /// # Errors
    /// [`DirectoryError::Closed`].
    pub async fn routing_table(&self) -> Result<TableSnapshot, DirectoryError> {
        self.ask(Command::Snapshot).await
    }

    /// Serialises the routing table's contacts, so that a restarted node can rejoin without seeds.
    ///
    /// # Errors
    /// [`DirectoryError::Closed`].
    pub async fn export_table(&self) -> Result<Bytes, DirectoryError> {
        self.ask(Command::Save).await
    }

    /// Probes the contacts saved by [`export_table`](Self::export_table) and adds those that respond. Returns
    /// the number of saved contacts, or 0 if the data is corrupt.
    pub fn import_table(&self, saved: Bytes) -> usize {
        let Ok(contacts) = Table::saved(saved) else {
            self.metrics.garbage.inc();
            return 0;
        };
        let count = contacts.len();
        contacts.into_iter().for_each(|contact| self.add_contact(contact));
        count
    }

    /// Returns the signed envelopes of the persistent records on this node, without querying any peer.
    ///
    /// # Errors
    /// [`DirectoryError::Closed`].
    pub async fn persistent_records(&self) -> Result<Vec<wire::Signed>, DirectoryError> {
        self.ask(Command::Persistent).await
    }

    /// Sets whether to retain persistent records that their announcer has not renewed for two days. By
    /// default they are retained while there is space.
    pub fn keep_abandoned(&self, keeps: bool) {
        self.hint(Command::KeepAbandoned(keeps));
    }

    /// Returns the directory metrics.
    pub fn metrics(&self) -> &DhtMetrics {
        &self.metrics
    }

    /// Returns the stream of events for completed lookups and routing table changes.
    pub const fn events(&self) -> &Events {
        &self.events
    }

    async fn ask<A>(&self, command: impl FnOnce(oneshot::Sender<A>) -> Command) -> Result<A, DirectoryError> {
        let (reply, answer) = oneshot::channel();
        self.command(command(reply)).await?;
        answer.await.map_err(|_| DirectoryError::Closed)
    }

    async fn command(&self, command: Command) -> Result<(), DirectoryError> {
        self.commands.send(command).await.map_err(|_| DirectoryError::Closed)
    }

    fn hint(&self, command: Command) {
        if self.commands.try_send(command).is_err() {
            self.metrics.overloads.inc();
        }
    }
}

impl<T: Transport> Directory for Kademlia<T> {
    async fn announce(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.ask(|reply| Command::Announce { key, value, lasting: false, reply }).await?
    }

    async fn announce_lasting(&self, key: Key, value: Bytes) -> Result<Announced, DirectoryError> {
        self.ask(|reply| Command::Announce { key, value, lasting: true, reply }).await?
    }

    async fn withdraw(&self, key: Key) -> Result<(), DirectoryError> {
        self.ask(|reply| Command::Withdraw { key, reply }).await?
    }

    async fn find(&self, key: Key) -> Result<Found, DirectoryError> {
        self.ask(|reply| Command::Find { key, paths: None, reply }).await?
    }

    fn watch(&self, key: Key) -> Watch {
        self.registry.watch(key)
    }
}
