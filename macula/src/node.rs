//! [`Node`], and the code that starts, wires and stops its layers.

mod admin_socket;
pub(crate) mod answer;
pub(crate) mod builder;
pub(crate) mod clock;
pub(crate) mod core;
#[cfg(feature = "coordination")]
mod handover;
mod late_enrolment;
pub(crate) mod lifetime;
pub(crate) mod naming;
mod options;
mod plugins;
pub(crate) mod readiness;
mod reconfigure;
pub(crate) mod renaming;
mod restart;
mod restored;
pub(crate) mod router;
mod shutdown;
pub(crate) mod start_check;
mod start_time;
mod startup;
#[cfg(test)]
#[cfg(feature = "otel")]
mod telemetry_test;
mod trial;
pub(crate) mod undelivered;
pub(crate) mod wiring;

use std::collections::BTreeMap;
use std::future::ready;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use macula_dht::kademlia::{LookupTrace, TableSnapshot};
use macula_dht::{Directory as _, Found};
use macula_diagnostics::events::Layer;
use macula_diagnostics::health::{self, HealthFinding};
use macula_diagnostics::probe::runtime::RuntimeProbes;
use macula_membership::names::{self, EventReceiver};
use macula_membership::{EventError, Member, MemberState, Membership};
use macula_proto::erase::{Opaque, WeakOpaque, boxed};
use macula_proto::{Contact, Events, Key, NodeId, Realm, Signer, Timestamp};
use macula_transport::{PeerInfo, Transport};
use macula_trust::CredentialFiles;
use macula_trust::gossip::TrustStore;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{Joined, SeedEntry, SeedError, SeedOrigin, TargetStatus};
use crate::config::{Config, ConfigError, Entry, Raw, SavedValues};
use crate::data_dir::DataDir;
use crate::error::JoinError;
use crate::gateway::GatewayHooks;
use crate::node::admin_socket::AdminSocket;
use crate::node::core::Core;
use crate::node::start_time::StartTime;
use crate::node::wiring::authorization::Authorization;
use crate::node::wiring::certificates::Certificates;
use crate::node::wiring::discovery::Discovery;
use crate::node::wiring::groups::Groups;
use crate::node::wiring::sites::SiteKeeper;
use crate::plugin::PluginHost;
use crate::supervisor::{Supervisor, TaskStatus};
use crate::{Answer, Error, StartError};
use options::StartOptions;

/// A running node of a mesh.
///
/// Clones are cheap and refer to the same node. If the last clone is dropped without
/// [`shutdown`](Self::shutdown), the node stops without leaving the mesh, so the other members consider it failed.
/// The handles of elections, locks, logs and shared state count as clones. All other handles end with the node.
///
/// The node runs on its own thread, and any executor can await its methods. Procedure handlers run on the tokio runtime
/// that started it, or on a spare thread once that runtime has ended.
///
/// | task | methods |
/// |---|---|
/// | start and stop | [`builder`](Self::builder), [`shutdown`](Self::shutdown), [`closed`](Self::closed) |
/// | identify the node | [`node_id`](Self::node_id), [`name`](Self::name), [`listen_addrs`](Self::listen_addrs) |
/// | join and list members | [`join`](Self::join), [`arrived`](Self::arrived), [`members`](Self::members), [`member_events`](Self::member_events) |
/// | publish | [`publish`](Self::publish), [`publish_with`](Self::publish_with), [`publish_acknowledged`](Self::publish_acknowledged) |
/// | subscribe | [`subscribe`](Self::subscribe), [`durable_subscription`](Self::durable_subscription) |
/// | retain a topic's last value | [`publish_retained`](Self::publish_retained), [`retained`](Self::retained), [`clear_retained`](Self::clear_retained) |
/// | call procedures | [`register`](Self::register), [`call`](Self::call), [`call_with`](Self::call_with), [`call_stream`](Self::call_stream) |
/// | share values | [`state`](Self::state) |
/// | coordinate | [`election`](Self::election), [`lock`](Self::lock), [`log`](Self::log) |
/// | monitor and administer | [`operator`](Self::operator) |
///
/// # Guarantees
/// - Peers are authenticated by their keys, and the default transport encrypts all traffic.
/// - [`subscribe`](Self::subscribe) returns once the subscription is announced. From then on, messages from
///   publishers that watch the topic arrive at most once, in order per publisher and topic.
/// - A handler never runs twice for one call, unless the call is marked idempotent.
/// - A failed task is restarted on its own, and subscriptions and registrations survive the restart.
#[derive(Clone)]
pub struct Node {
    /// `None` if this handle does not keep the node running. Declared first, because its `Drop` needs
    /// `inner`.
    pub(crate) _lifetime: Option<Arc<LifetimeGuard>>,
    pub(crate) inner: Opaque<Inner>,
}

/// The methods for monitoring and administering a node, returned by [`Node::operator`].
///
/// | task | methods |
/// |---|---|
/// | monitor | [`health_report`](Self::health_report), [`metrics`](Self::metrics), [`events`](Self::events) |
/// | oversee a fleet | [`sites`](Self::sites), [`retire_site`](Self::retire_site) |
/// | troubleshoot | [`check`](Self::check), [`trace_publish`](Self::trace_publish), [`peers`](Self::peers) |
/// | configure | [`config`](Self::config), [`edit_config`](Self::edit_config), [`set_tags`](Self::set_tags) |
/// | control access | [`mesh`](Self::mesh), [`set_policy`](Self::set_policy) |
/// | manage Raft groups | `groups`, `manage_group`, `recover_group` |
#[derive(Clone, Copy, Debug)]
pub struct Operator<'a> {
    pub(crate) node: &'a Node,
}

pub(crate) struct Inner {
    pub(crate) id: NodeId,
    pub(crate) core: Core,
    #[cfg_attr(not(feature = "coordination"), allow(dead_code, reason = "only coordination uses it"))]
    pub(crate) groups: Groups,
    pub(crate) supervisor: Supervisor,
    pub(crate) restoration: Option<Arc<wiring::restoration::Restoration>>,
    pub(crate) runtime_probes: RuntimeProbes,
    pub(crate) config: ArcSwap<Config>,
    /// The first configured realm.
    pub(crate) realm: Realm,
    pub(crate) saved_values: ArcSwap<SavedValues>,
    pub(crate) restart: OnceLock<restart::RestartHook>,
    pub(crate) is_restarting: AtomicBool,
    /// Serialises changes of `config` and `saved_values`.
    pub(crate) config_lock: Mutex<()>,
    pub(crate) discovery: Arc<Discovery>,
    /// `None` with a custom transport.
    pub(crate) advertiser: Option<Arc<macula_discovery::Advertiser>>,
    pub(crate) authorization: Arc<Authorization>,
    pub(crate) registry: Registry,
    /// The application's metrics, by name prefix.
    pub(crate) app_metrics: Mutex<BTreeMap<String, Registry>>,
    pub(crate) trust_store: TrustStore,
    pub(crate) credentials: CredentialFiles,
    pub(crate) certificates: Certificates,
    pub(crate) sites: Arc<SiteKeeper>,
    pub(crate) history_checks: Mutex<Vec<HealthFinding>>,
    pub(crate) clock: Arc<dyn macula_proto::Clock>,
    pub(crate) admin: AdminSocket,
    pub(crate) gateway: OnceLock<Arc<dyn GatewayHooks>>,
    pub(crate) plugins: OnceLock<Arc<dyn PluginHost>>,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) data: Option<DataDir>,
    pub(crate) started: StartTime,
    pub(crate) usage: Arc<macula_diagnostics::usage::UsageMeter>,
    pub(crate) runtime: Handle,
    /// Cancelled once the node has stopped, and has released its port and data directory.
    pub(crate) closed: CancellationToken,
    /// Cancelled when the last handle is dropped, which stops the node.
    pub(crate) dropped: CancellationToken,
    pub(crate) shutdown: tokio::sync::Mutex<()>,
    pub(crate) departure: undelivered::Departure,
}

/// A guard shared by all clones of a [`Node`], which stops the node when the last clone is dropped.
pub(crate) struct LifetimeGuard(WeakOpaque<Inner>);

impl LifetimeGuard {
    pub(crate) fn of(inner: &Opaque<Inner>) -> Arc<Self> {
        Arc::new(Self(Opaque::downgrade(inner)))
    }
}

impl Drop for LifetimeGuard {
    fn drop(&mut self) {
        if let Some(inner) = self.0.upgrade() {
            inner.admin.close();
            inner.dropped.cancel();
        }
    }
}

/// Starting and stopping.
impl Node {
    /// Starts a node with this configuration. Opens and locks its data directory, and reads or creates its
    /// identity there.
    ///
    /// # Errors
    /// [`StartError`] if the data directory, the identity or the port cannot be used. Nothing is left
    /// running.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        startup::start(config, StartOptions::persistent()).await
    }

    /// Returns the methods for monitoring and administering this node.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.operator().set_config("rpc.default_timeout", "2s")?;
    /// println!("{:?} after {:?}", node.operator().health(), node.operator().uptime());
    /// # Ok(())
    /// # }
    /// ```
    pub const fn operator(&self) -> Operator<'_> {
        Operator { node: self }
    }

    pub(crate) fn from_inner(inner: Inner) -> Self {
        let inner = Opaque::new(inner);
        let node = Self { _lifetime: Some(LifetimeGuard::of(&inner)), inner };
        node.serve_sites();
        node.offer_services();
        node.resume_trial();
        node.enrol_in_background();
        renaming::spawn(&node);
        node.start_fleet_tasks();
        node
    }

    /// Shuts the node down gracefully.
    ///
    /// The node stops accepting work, hands its shared state and retained values to the remaining nodes,
    /// announces its departure, gives running handlers up to 5 s to finish, and closes its connections. Each
    /// stage has a deadline. `Operator::handover_failure` and [`Operator::undelivered`] report data that could not be
    /// handed over.
    ///
    /// On return, the data directory and ports are released, so a new node can use them even while clones of
    /// this one exist. A second call waits for the same shutdown.
    pub async fn shutdown(&self) {
        // The task is cancelled if the node's thread has already ended.
        let _ = self.shutting_down().await;
        self.inner.closed.cancelled().await;
    }

    fn shutting_down(&self) -> JoinHandle<()> {
        let node = self.clone();
        self.inner.runtime.spawn(boxed(async move { shutdown::shutdown(&node).await }))
    }

    /// Returns a token that is cancelled once the node has stopped, after a shutdown or the drop of its last clone. By
    /// then, all its handles have ended, and a new node can use its port and data directory.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) {
    /// let closed = node.closed();
    /// tokio::select! {
    ///     () = closed.cancelled() => println!("the node was stopped"),
    ///     _ = tokio::signal::ctrl_c() => node.shutdown().await,
    /// }
    /// # }
    /// ```
    pub fn closed(&self) -> CancellationToken {
        self.inner.closed.clone()
    }
}

impl Operator<'_> {
    /// Returns whether [`shutdown`](Node::shutdown) has started. Early in a shutdown, the node hands its
    /// elections and locks to other nodes.
    pub fn is_shutting_down(self) -> bool {
        let inner = &self.node.inner;
        inner.closed.is_cancelled() || inner.dropped.is_cancelled() || inner.shutdown.try_lock().is_err()
    }
}

/// Identity and status.
impl Node {
    /// Returns the node's id, which is the hash of its public key.
    pub fn node_id(&self) -> NodeId {
        self.inner.id
    }

    /// Returns the node's name, as configured in `node.name`.
    pub fn name(&self) -> String {
        self.operator().config().node.name.clone()
    }

    /// Returns the addresses that the node listens on, including the assigned port.
    pub fn listen_addrs(&self) -> Vec<SocketAddr> {
        vec![self.inner.core.transport.local_addr()]
    }

    /// Returns the first configured realm. Methods that take no realm use this one.
    pub fn realm(&self) -> Realm {
        self.inner.realm.clone()
    }
}

impl<'a> Operator<'a> {
    /// Returns the node's id and the addresses that it advertises.
    pub fn contact(self) -> Contact {
        self.node.inner.core.transport.local()
    }

    /// Returns all realms that the node is in.
    pub fn realms(self) -> Vec<Realm> {
        self.config().node.realms.clone()
    }

    /// Returns the time since the node started, including any time that the machine was suspended.
    pub fn uptime(self) -> Duration {
        self.node.inner.started.elapsed()
    }

    /// Returns the time since a timestamp recorded by this node, such as [`Member::since`].
    pub fn since(self, moment: Timestamp) -> Duration {
        self.node.inner.clock.now().since(moment)
    }

    /// Returns the status of the node's supervised tasks.
    pub fn tasks(self) -> Vec<TaskStatus> {
        self.node.inner.supervisor.status()
    }

    /// Makes one of the node's [tasks](Self::tasks) fail as if it had crashed, to test that the node
    /// survives. Returns whether there was such a task.
    pub fn kill_task(self, name: &str) -> bool {
        self.node.inner.supervisor.kill(name)
    }

    /// Returns the data directory, or `None` if the node persists nothing.
    pub fn data_dir(self) -> Option<&'a Path> {
        self.node.inner.data.as_ref().map(DataDir::path)
    }
}

/// Membership.
///
/// A node with [seeds](crate::NodeBuilder::seed) joins automatically, and retries until it succeeds. There are three
/// ways to wait for a mesh:
///
/// | method | completion | use |
/// |---|---|---|
/// | [`arrived`](Self::arrived) | the node has joined, or has no seeds | most applications, including the first node of a mesh |
/// | [`joined`](Self::joined) | another member is known | applications that cannot work alone, and tests |
/// | [`join`](Self::join) | the given address has admitted or refused the node | addresses that are known only at run time |
impl Node {
    /// Joins a mesh through the node at `host:port`, in one attempt of at most 20 s. Use it for an address
    /// that is known only at run time. The builder's [seeds](crate::NodeBuilder::seed) need no such call, and are
    /// retried.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// let joined = node.join("10.0.0.1:4000").await?;
    /// println!("{} members", joined.members);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Join`] if the address is invalid, the peer does not respond in time, or it refuses this node.
    pub fn join(&self, addr: &str) -> Answer<Joined> {
        let discovery = self.inner.discovery.clone();
        let addr = addr.to_owned();
        self.on_node(async move { Ok(discovery.join(&addr).await?) })
    }

    /// Waits until at least one other member is known.
    ///
    /// The first node of a mesh waits indefinitely for the second one, so add a timeout or use
    /// [`arrived`](Self::arrived).
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// tokio::time::timeout(std::time::Duration::from_secs(30), node.joined()).await??;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`] if the node is shut down.
    pub async fn joined(&self) -> Result<(), Error> {
        let mut events = self.member_events();
        while self.members().len() < 2 {
            if matches!(events.recv().await, Err(EventError::Closed)) {
                return Err(Error::Closed);
            }
        }
        Ok(())
    }

    /// Waits until the node has joined a mesh, or returns immediately if it has no peers to join through or has
    /// stopped.
    ///
    /// Until then, the node does not know of remote subscribers or providers. Calls wait for this
    /// automatically, but [`publish`](Self::publish) does not. While no seed responds, this keeps waiting and
    /// [`join_failure`](Operator::join_failure) reports the cause.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().seed("10.0.0.1:4000").start().await?;
    /// node.arrived().await;
    /// println!("{} members", node.members().len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn arrived(&self) {
        self.inner.discovery.arrived().await;
    }

    /// Leaves the mesh, but keeps the node running. Seeds are not retried until the next
    /// [`join`](Self::join).
    ///
    /// The node first hands over its shared state, retained values and messages, as in [`shutdown`](Self::shutdown). It
    /// gives up its elections and locks and is replaced as a voter, but its copies of logs stay on disk.
    /// Until it rejoins, elections, locks and logs fail with
    /// [`CoordinationError::Left`](crate::coordination::CoordinationError::Left). The exception is a group in
    /// which this node is the only voter and has no successor, which keeps working locally.
    ///
    /// # Errors
    /// [`Error::Closed`] if the node is shut down.
    pub fn leave(&self) -> Answer<()> {
        let node = self.clone();
        self.on_node(async move {
            let _resume = ResumeReplication(node.clone());
            node.hand_over_sessions().await;
            tokio::join!(node.hand_over_state(), node.drain_outbox());
            node.inner.discovery.leave().await;
            Ok(())
        })
    }

    /// Returns the members that are alive or suspect, this node included. After [`leave`](Self::leave), the
    /// list holds only this node, in the state [`Left`](MemberState::Left).
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").tag("role", "edge").start().await?;
    /// let members = node.members();
    /// let edge = members.iter().find(|member| member.tags.get("role").is_some_and(|role| role == "edge"));
    /// assert_eq!(edge.map(|member| member.id()), Some(node.node_id()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn members(&self) -> Arc<[Member]> {
        self.inner.core.names.without_reserved_tags(self.inner.core.membership.members())
    }

    /// Subscribes to changes of the member list, from now until the node stops.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) {
    /// use macula::membership::{Event, EventError};
    ///
    /// let mut events = node.member_events();
    /// loop {
    ///     match events.recv().await {
    ///         Ok(Event::Joined(member)) => println!("{} joined", member.id()),
    ///         Ok(Event::Confirmed(member)) => println!("{} is dead", member.id()),
    ///         Ok(_) => {}
    ///         Err(EventError::Closed) => break,
    ///         Err(_) => println!("missed events; there are {} members", node.members().len()),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn member_events(&self) -> EventReceiver {
        EventReceiver::of(self.inner.core.membership.subscribe().until(self.closed()))
    }
}

impl Operator<'_> {
    /// Returns the error of the last automatic join attempt, unless one has succeeded since. Errors returned
    /// by [`join`](Node::join) are not included.
    pub fn join_failure(self) -> Option<JoinError> {
        self.node.inner.discovery.failure()
    }

    /// Returns whether the node has called [`leave`](Node::leave) and has not rejoined since.
    pub fn has_left(self) -> bool {
        self.node.inner.core.membership.local().state == MemberState::Left
    }

    /// Returns the members that are dead or have left, until this node forgets them. Each has its last known
    /// addresses. A member that left has no tags.
    pub fn gone_members(self) -> Vec<Member> {
        let mut gone = self.node.inner.core.membership.gone_members();
        for member in gone.iter_mut().filter(|member| member.contact.addrs.is_empty()) {
            let id = member.id();
            member.contact = Arc::new(Contact { id, addrs: self.node.inner.core.book.addrs(&id) });
        }
        gone.into_iter().map(names::without_reserved_tags).collect()
    }

    /// Returns the open connections.
    pub fn peers(self) -> Vec<PeerInfo> {
        self.node.inner.core.transport.peers()
    }

    /// Returns a snapshot of the directory's routing table, which is empty for a custom directory.
    ///
    /// # Errors
    /// [`Error::Directory`] if the directory's task is down.
    pub fn routing_table(self) -> Answer<TableSnapshot> {
        let node = self.node.clone();
        Answer::new(async move {
            let Some(kademlia) = node.inner.core.directory.as_kademlia() else {
                return Ok(TableSnapshot {
                    own: node.node_id().into(),
                    at: node.inner.clock.now(),
                    buckets: Vec::new(),
                });
            };
            Ok(kademlia.routing_table().await?)
        })
    }

    /// Looks up a key in the directory, and returns a trace of the queries along with the records. The trace
    /// is empty for a custom directory.
    ///
    /// # Errors
    /// [`Error::Directory`] if no node responds.
    pub fn lookup(self, key: Key) -> Answer<(LookupTrace, Found)> {
        let directory = self.node.inner.core.directory.clone();
        self.node.on_node(async move {
            if let Some(kademlia) = directory.as_kademlia() {
                return Ok(kademlia.lookup_trace(key).await?);
            }
            let started = tokio::time::Instant::now();
            let found = directory.find(key).await?;
            Ok((
                LookupTrace { key, took: started.elapsed(), steps: Vec::new(), closest: Vec::new(), hops: 0 },
                found,
            ))
        })
    }

    /// Returns the addresses through which the node can join, with their origin and the result of the last
    /// attempt. They include seeds, nodes on the local network, and saved peers that have been tried.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let first = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let seed = first.listen_addrs()[0].to_string();
    /// let node = macula::Node::builder().listen("127.0.0.1:0").seed(&seed).start().await?;
    /// node.joined().await?;
    /// let target = &node.operator().bootstrap_targets()[0];
    /// assert_eq!((&target.addr, target.origin.to_string()), (&seed, "configuration".into()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn bootstrap_targets(self) -> Vec<TargetStatus> {
        self.node.inner.discovery.targets()
    }

    /// Returns the seeds, each with its origin.
    pub fn seeds(self) -> Vec<SeedEntry> {
        self.node.inner.discovery.seeds.lock().entries()
    }

    /// Adds a seed, as `host:port` or as a domain with SRV records. The node tries it when it is alone.
    ///
    /// # Errors
    /// [`SeedError`] if `addr` is not a valid seed, or the list of seeds is full.
    pub fn add_seed(self, addr: &str) -> Result<(), SeedError> {
        self.node.inner.discovery.seeds.lock().add(addr.parse()?, SeedOrigin::Runtime)?;
        self.node.inner.discovery.changed.notify_one();
        Ok(())
    }

    /// Removes a seed. Returns whether it was in the list.
    pub fn remove_seed(self, addr: &str) -> bool {
        addr.parse().is_ok_and(|seed| self.node.inner.discovery.seeds.lock().remove(&seed))
    }
}

/// Configuration.
impl Operator<'_> {
    /// Returns the current configuration.
    pub fn config(self) -> Arc<Config> {
        self.node.inner.config.load_full()
    }

    /// Returns the value of a configuration key, and the source that set it.
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key; the error has a hint.
    pub fn get_config(self, key: &str) -> Result<Entry, ConfigError> {
        self.node.inner.config.load().entry(key)
    }

    /// Changes a configuration key while the node runs, and applies the new value.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// node.operator().set_config("rpc.default_timeout", "2s")?;
    /// assert_eq!(node.operator().config().rpc.default_timeout.as_secs(), 2);
    /// assert!(node.operator().set_config("node.name", "kitchen").is_err(), "this key needs a restart");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ConfigError::Unknown`] if there is no such key, [`ConfigError::Fixed`] if it needs a restart,
    /// [`ConfigError::Invalid`] if the value breaks a rule. Nothing has changed then.
    pub fn set_config(self, key: &str, value: impl Into<Raw>) -> Result<Entry, ConfigError> {
        let value = value.into();
        self.node.change_config(key, |_| value)
    }

    /// Returns every configuration key with its value and source.
    pub fn config_entries(self) -> Vec<Entry> {
        self.node.inner.config.load().entries()
    }
}

/// Gateway integration.
impl<'a> Operator<'a> {
    /// Returns the attached gateway, if any.
    pub fn gateway(self) -> Option<&'a Arc<dyn GatewayHooks>> {
        self.node.inner.gateway.get()
    }

    /// Attaches a gateway, which then appears in the admin API and shuts down with the node. Returns `false`
    /// if one is already attached.
    pub fn attach_gateway(self, gateway: Arc<dyn GatewayHooks>) -> bool {
        self.node.inner.gateway.set(gateway).is_ok()
    }

    /// Returns an event source whose reports appear in this node's [`events`](Self::events), for use by a
    /// gateway.
    pub fn gateway_events(self) -> Events {
        self.node.inner.core.feed.events(Layer::Gateway)
    }
}

impl Node {
    /// Checks that the disk with the data directory has free space.
    pub(crate) fn check_disk_space(&self) -> HealthFinding {
        let data = self.inner.data.as_ref();
        health::disk(data.map(DataDir::path), data.is_some_and(DataDir::is_disk_full))
    }

    /// Runs `work` on the node's thread, which drives its timers and tasks.
    pub(crate) fn on_node<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Answer<T> {
        Answer::on_runtime(
            self.inner.runtime.clone(),
            self.inner.closed.clone(),
            Box::new(self.clone()),
            Box::pin(work),
        )
    }

    /// Like `on_node`, but fails immediately if `argument` could not be parsed.
    pub(crate) fn on_node_with<A, T, W>(
        &self,
        argument: Result<A, impl Into<Error>>,
        work: impl FnOnce(A) -> W,
    ) -> Answer<T>
    where
        T: Send + 'static,
        W: Future<Output = Result<T, Error>> + Send + 'static,
    {
        match argument {
            Ok(argument) => self.on_node(work(argument)),
            Err(error) => Answer::new(ready(Err(error.into()))),
        }
    }
}

/// Ends the handover of [`Node::leave`] on drop, because the caller may cancel it and keep using the node.
struct ResumeReplication(Node);

impl Drop for ResumeReplication {
    fn drop(&mut self) {
        if !self.0.operator().is_shutting_down() {
            self.0.end_state_handover();
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.node_id().short())
    }
}
