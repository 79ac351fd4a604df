//! [`NodeBuilder`], which configures and starts a node.

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use macula_config::policy::Policy;
use macula_proto::{AllowAll, Gate};
use macula_trust::Ticket;

use super::options::StartOptions;
use super::startup;
use crate::config::{Raw, RawConfig};
use crate::layers::{
    AnyDirectory, AnyTransport, BoxError, CustomLayers, DirectoryLayer, HangUp, LayerContext,
    MembershipLayer, TransportContext, custom_membership,
};
use crate::{Node, StartError};

/// A builder for a [`Node`], returned by [`Node::builder`].
///
/// By default the node gets a new identity on every start and listens on a free port. With
/// [`data_dir`](Self::data_dir) or [`persistent`](Self::persistent), it saves its identity and can vote in
/// the Raft groups behind elections, locks and logs.
///
/// Values set on the builder override the [environment](Self::environment), which overrides
/// [files](Self::file), regardless of the order of calls. Values that were [saved](crate::config::ConfigEdit::save)
/// in the data directory override all three. [`start`](Self::start) reports invalid values.
///
/// ```no_run
/// # async fn example() -> Result<(), macula::StartError> {
/// let node = macula::Node::builder()
///     .name("kitchen")
///     .listen("0.0.0.0:4000")
///     .seed("10.0.0.1:4000")
///     .data_dir("/var/lib/kitchen")
///     .set("rpc.default_timeout", "2s")
///     .environment()
///     .start()
///     .await?;
/// node.arrived().await;
/// # Ok(())
/// # }
/// ```
#[must_use = "the node does not run until `start` is called"]
pub struct NodeBuilder {
    raw: RawConfig,
    seeds: Vec<String>,
    realms: Vec<String>,
    advertise: Vec<String>,
    tags: Vec<String>,
    persistent: bool,
    on_caller_runtime: bool,
    emulates_first_release: bool,
    gate: Arc<dyn Gate>,
    policy: Option<Policy>,
    on_start: Vec<OnStart>,
    layers: CustomLayers,
    machine: Option<crate::config::Machine>,
    #[cfg(feature = "testing")]
    injected: crate::testing::Injected,
}

type OnStart = Box<dyn FnOnce(&Node) -> Result<(), Box<dyn Error + Send + Sync>> + Send + Sync>;

impl Node {
    /// Returns a builder with the defaults: a temporary identity and a free port.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::new()
    }
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            raw: RawConfig::new(),
            seeds: Vec::new(),
            realms: Vec::new(),
            advertise: Vec::new(),
            tags: Vec::new(),
            persistent: false,
            on_caller_runtime: false,
            emulates_first_release: false,
            gate: Arc::new(AllowAll),
            policy: None,
            on_start: Vec::new(),
            layers: CustomLayers::default(),
            machine: None,
            #[cfg(feature = "testing")]
            injected: Default::default(),
        }
    }

    /// Sets `node.name`: 1 to 32 letters, digits, `_`, `-` and dots. Default `node`.
    pub fn name(self, name: &str) -> Self {
        self.set("node.name", name)
    }

    /// Sets `node.address`: the IP address and UDP port to listen on, as in `0.0.0.0:4000`. Port 0 picks a
    /// free one.
    pub fn listen(self, addr: &str) -> Self {
        self.set("node.address", addr)
    }

    /// Adds an address to advertise instead of the listen address, for example behind a NAT. A node can
    /// advertise up to 8 addresses. For host names, [`set`](Self::set) `node.advertise` instead.
    pub fn advertise(mut self, addr: SocketAddr) -> Self {
        self.advertise.push(addr.to_string());
        self
    }

    /// Adds a realm for the node to join. Methods without a realm parameter use the first one. If none is
    /// added, the node joins the realm `default`.
    pub fn realm(mut self, realm: &str) -> Self {
        self.realms.push(realm.into());
        self
    }

    /// Adds a tag that every member sees, such as a zone or a role. A node has at most 32 tags, with
    /// 512 bytes in all; see `node.tags`.
    pub fn tag(mut self, name: &str, value: &str) -> Self {
        self.tags.push(format!("{name}={value}"));
        self
    }

    /// Adds several [tags](Self::tag).
    pub fn tags<N: AsRef<str>, V: AsRef<str>>(self, tags: impl IntoIterator<Item = (N, V)>) -> Self {
        tags.into_iter().fold(self, |builder, (name, value)| builder.tag(name.as_ref(), value.as_ref()))
    }

    /// Adds a node to join through, as `host:port`. Call it once for each seed. [`start`](Self::start) does
    /// not wait for the join; [`Node::arrived`] does.
    pub fn seed(mut self, addr: &str) -> Self {
        self.seeds.push(addr.into());
        self
    }

    /// Like [`seed`](Self::seed), for a socket address.
    pub fn seed_addr(self, addr: SocketAddr) -> Self {
        self.seeds([addr])
    }

    /// Adds several [seeds](Self::seed), which may be strings or socket addresses such as another node's
    /// [`listen_addrs`](Node::listen_addrs).
    pub fn seeds(mut self, addrs: impl IntoIterator<Item: ToString>) -> Self {
        self.seeds.extend(addrs.into_iter().map(|addr| addr.to_string()));
        self
    }

    /// Enters a closed mesh with a ticket from [`Mesh::invite`](crate::mesh::Mesh::invite) or
    /// `macula_ctl invite`, and joins through the node that issued it. The node needs a [data
    /// directory](Self::data_dir) for its certificate, which it reuses when it is restarted with the same
    /// ticket. [`start`](Self::start) fails if the ticket is invalid, or after 30 s if its issuer is
    /// unreachable.
    pub fn ticket(self, ticket: &str) -> Self {
        self.set("bootstrap.ticket", ticket)
    }

    /// Stores the node's identity, peers, and replica of elections, locks and logs in this directory.
    ///
    /// Only nodes with a data directory can become voters. Give one to at least three nodes, so that
    /// coordination survives the loss of any one.
    pub fn data_dir(self, path: impl AsRef<Path>) -> Self {
        self.set("node.data_dir", path.as_ref().display().to_string()).persistent()
    }

    /// Like [`data_dir`](Self::data_dir), but uses the directory configured in `node.data_dir`. That defaults
    /// to `$XDG_STATE_HOME/macula/NAME`, or else `~/.local/state/macula/NAME`.
    pub fn persistent(mut self) -> Self {
        self.persistent = true;
        self
    }

    /// Runs the node on the tokio runtime that starts it, instead of on its own thread.
    ///
    /// On a lightly loaded current-thread runtime, this halves the latency of calls and makes messages
    /// cheaper, because nothing crosses threads. However, anything that blocks the runtime also blocks the
    /// node, and other members may then consider it dead.
    ///
    /// The node stops if the runtime ends. Its data directory then stays locked until its last handle is dropped.
    pub fn on_this_runtime(mut self) -> Self {
        self.on_caller_runtime = true;
        self
    }

    /// Reads a configuration file (TOML).
    pub fn file(mut self, path: impl AsRef<Path>) -> Self {
        self.raw = self.raw.file(path);
        self
    }

    /// Reads the `MACULA_*` variables of the process's environment.
    pub fn environment(mut self) -> Self {
        self.raw = self.raw.env();
        self
    }

    /// Sets a configuration key. [`config::KEYS`](crate::config::KEYS) lists them all.
    pub fn set(mut self, key: &str, value: impl Into<Raw>) -> Self {
        self.raw = self.raw.set(key, value);
        self
    }

    /// Enforces this policy on this node and its peers, instead of the file that `security.policy_file`
    /// names.
    ///
    /// ```
    /// use macula::authorization::Policy;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let policy = Policy::parse("built in", "[everybody]\nsubscribe = [\"home.#\"]\n")?;
    /// let node = macula::Node::builder().listen("127.0.0.1:0").policy(policy).start().await?;
    /// assert!(node.subscribe("home.*").await.is_ok());
    /// assert!(node.subscribe("#").await.is_err());
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = Some(policy);
        self
    }

    /// Adds custom access control. The gate is consulted for every local or remote action that the
    /// [policy](Self::policy) allows. Without a policy or a gate, everything is allowed.
    pub fn gate(mut self, gate: Arc<dyn Gate>) -> Self {
        self.gate = gate;
        self
    }

    /// Replaces QUIC with a custom transport. `create` runs on the node's runtime during
    /// [`start`](Self::start). See [`layers`](crate::layers) for the limitations.
    pub fn transport<T: HangUp>(
        mut self,
        create: impl FnOnce(TransportContext<'_>) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.layers.transport = Some(Box::new(|context| create(context).map(AnyTransport::custom)));
        self
    }

    /// Replaces SWIM with a custom membership. `create` runs on the node's runtime during
    /// [`start`](Self::start). See [`layers`](crate::layers) for the limitations.
    pub fn membership<M: MembershipLayer>(
        mut self,
        create: impl FnOnce(LayerContext) -> Result<M, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.layers.membership = Some(Box::new(|context| create(context).map(custom_membership)));
        self
    }

    /// Replaces Kademlia with a custom directory. `create` runs on the node's runtime during
    /// [`start`](Self::start). See [`layers`](crate::layers) for an example and the limitations.
    pub fn directory<D: DirectoryLayer>(
        mut self,
        create: impl FnOnce(LayerContext) -> Result<D, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.layers.directory = Some(Box::new(|context| create(context).map(AnyDirectory::custom)));
        self
    }

    /// Runs `act` once the node is up, before [`start`](Self::start) returns. Other crates use it to attach
    /// something to a node, such as its admin socket. If `act` fails, the node is shut down and `start`
    /// fails.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), macula::StartError> {
    /// let greet = |node: &macula::Node| Ok(println!("{} is up", node.name()));
    /// let node = macula::Node::builder().listen("127.0.0.1:0").on_start(greet).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn on_start(
        mut self,
        act: impl FnOnce(&Node) -> Result<(), Box<dyn Error + Send + Sync>> + Send + Sync + 'static,
    ) -> Self {
        self.on_start.push(Box::new(act));
        self
    }

    /// Simulates the machine by which a site's board is told from its clones.
    #[cfg(feature = "testing")]
    pub fn machine(mut self, machine: crate::config::Machine) -> Self {
        self.machine = Some(machine);
        self
    }

    /// Injects test doubles and faults.
    #[cfg(feature = "testing")]
    pub fn injected(mut self, injected: crate::testing::Injected) -> Self {
        self.injected = injected;
        self
    }

    /// Runs the node on an in-memory network, and on the current runtime.
    ///
    /// Without a data directory, such a node works while tokio's clock is paused. It listens on the
    /// configured address if that has a port, and otherwise on one that the network assigns.
    ///
    /// # Panics
    /// [`start`](Self::start) panics if a running node on `network` already has the configured address.
    #[cfg(feature = "testing")]
    pub fn in_memory(self, network: &crate::testing::MemoryNetwork) -> Self {
        let network = network.clone();
        self.on_this_runtime().transport(move |context| {
            let node = &context.config.node;
            let is_configured =
                context.config.entry("node.address")?.origin != crate::config::Origin::Default;
            Ok(network.endpoint(macula_transport::memory::MemoryConfig {
                listen: Some(node.address).filter(|addr| is_configured && addr.port() != 0),
                advertised: node.advertise.clone(),
                realms: node.realms.clone(),
                book: context.book.clone(),
                ..context.identity.secret().clone().into()
            }))
        })
    }

    /// Stores retained values only in the directory, like version 0.1.0 and builds without the `coordination`
    /// feature.
    #[cfg(feature = "testing")]
    pub fn without_shared_values(mut self) -> Self {
        self.emulates_first_release = true;
        self
    }

    /// Starts the node. Procedure handlers will run on the tokio runtime that awaits this.
    ///
    /// # Errors
    /// [`StartError::Config`] with every invalid setting. Another [`StartError`] if the data directory, the
    /// identity, the ticket or the port cannot be used.
    pub async fn start(mut self) -> Result<Node, StartError> {
        let lists = [
            ("bootstrap.seeds", self.seeds),
            ("node.realms", self.realms),
            ("node.advertise", self.advertise),
            ("node.tags", self.tags),
        ];
        for (key, list) in lists {
            if !list.is_empty() {
                self.raw = self.raw.set(key, list);
            }
        }
        let config = self.raw.build()?;
        let start_options = StartOptions {
            is_persistent: self.persistent,
            gate: self.gate,
            policy: self.policy,
            on_caller_runtime: self.on_caller_runtime,
            emulates_first_release: self.emulates_first_release,
            layers: self.layers,
            machine: self.machine,
            #[cfg(feature = "testing")]
            injected: self.injected,
        };
        let node = startup::start(config, start_options).await?;
        for act in self.on_start {
            if let Err(error) = act(&node) {
                let is_blamed = node.operator().report_start_failure(&error);
                node.shutdown().await;
                let error = StartError::OnStart(error);
                return Err(if is_blamed { StartError::SavedConfig(error.into()) } else { error });
            }
        }
        Ok(node)
    }
}

impl std::fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("seeds", &self.seeds.iter().map(|seed| Ticket::redact(seed)).collect::<Vec<_>>())
            .field("persistent", &self.persistent)
            .finish_non_exhaustive()
    }
}
