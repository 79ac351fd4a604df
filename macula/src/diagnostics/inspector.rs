//! Inspection of a mesh without joining it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use macula_config::credentials;
use macula_dht::{Kademlia, KademliaConfig};
use macula_discovery::{Resolver, Seed, first_to_answer};
use macula_membership::Member;
use macula_membership::names::{self, Names};
use macula_proto::erase::boxed;
use macula_proto::{AllowAll, Clock, Ed25519Verifier, Name, NodeId, Realm, Signer, Unwatched};
use macula_rpc::{Procedures, ProviderInfo, Rpc, RpcConfig};
use macula_transport::runtime::anywhere;
use macula_transport::{
    AddressBook, AnyTransport, PeerInfo, QuicConfig, QuicTransport, TokioClock, Transport as _,
};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::Config;
use crate::error::{BindError, JoinError};
use crate::layers::{AnyDirectory, RejectAll};
use crate::{Error, StartError};

/// Capacity of the address book, which only needs to hold the queried nodes.
const BOOK_NODES_MAX: usize = 1_024;

/// Timeout for one request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A client that inspects a mesh through any of its nodes, without joining it.
///
/// It never appears in the member list, the directory or a Raft group. The queried nodes see only a temporary
/// connection.
///
/// ```
/// use macula::diagnostics::MeshInspector;
/// use macula::{Config, Node};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = Node::builder().listen("127.0.0.1:0").start().await?;
/// let inspector = MeshInspector::new(&Config::default())?;
/// let members = inspector.members(&node.listen_addrs()[0].to_string()).await?;
/// assert_eq!(members.len(), 1, "the inspector is not a member");
/// inspector.leave().await;
/// # Ok(())
/// # }
/// ```
pub struct MeshInspector {
    pub(crate) transport: QuicTransport,
    // These have the same types as a node's, so that their code is compiled once.
    directory: Kademlia<AnyTransport>,
    rpc: Rpc<AnyTransport, AnyDirectory>,
    realm: Realm,
    pub(crate) names: Names,
    pub(crate) resolver: Resolver,
    pub(crate) config: Config,
    server: JoinHandle<()>,
    stop: DropGuard,
}

macula_proto::opaque_debug!(MeshInspector);

impl MeshInspector {
    /// Opens a socket on a free port. The mesh must have one of the configuration's realms. A closed mesh
    /// also requires a certificate, set in the section `quic`. It must be the inspector's own, not that of a
    /// running node.
    ///
    /// # Errors
    /// [`StartError`] if the configured credentials cannot be read, or the socket cannot be opened.
    pub fn new(config: &Config) -> Result<Self, StartError> {
        let credentials = credentials::files(config, None);
        let identity = credentials.identity(None)?;
        let trust = credentials.trust(&identity).map_err(BindError::Trust)?;
        let signer: Arc<dyn Signer> = Arc::new(identity.secret().clone());
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let mut quic = QuicConfig::new(identity, SocketAddr::new(config.node.address.ip(), 0));
        quic.realms.clone_from(&config.node.realms);
        quic.alpn.clone_from(&config.quic.alpn);
        quic.trust = trust;
        quic.handshake_timeout = config.quic.handshake_timeout;
        quic.is_reachable = false;
        let transport = QuicTransport::bind(quic, Arc::new(AddressBook::new(BOOK_NODES_MAX)))?;

        let verifier = Arc::new(Ed25519Verifier);
        let (directory, driver) = Kademlia::new(
            AnyTransport::from(transport.clone()),
            KademliaConfig::default(),
            signer,
            verifier,
            clock.clone(),
            Arc::new(AllowAll),
            rand::random(),
        );
        let gate = Arc::new(AllowAll);
        let rpc_config = RpcConfig { seed: rand::random(), ..RpcConfig::default() };
        let rpc = Rpc::new(
            transport.clone().into(),
            AnyDirectory::Kademlia(directory.clone()),
            gate,
            Arc::new(Unwatched),
            clock,
            rpc_config,
        );
        let realm = config.node.realms.first().cloned().unwrap_or_default();
        let stop = CancellationToken::new();
        tokio::spawn(boxed(driver.run(stop.clone())));
        let serving = transport.clone();
        let stopped = stop.clone();
        let server = tokio::spawn(boxed(async move { serving.serve(RejectAll, stopped).await }));
        let names = Names::default();
        let resolver = Resolver::new(&config.bootstrap.dns_servers);
        let config = config.clone();
        let stop = stop.drop_guard();
        Ok(Self { transport, directory, rpc, realm, names, resolver, config, server, stop })
    }

    /// Returns the first configured realm.
    pub fn realm(&self) -> Realm {
        self.realm.clone()
    }

    /// Returns the live members known to the node at `host:port`, including that node, sorted by id.
    ///
    /// [`Member::since`] is always zero.
    ///
    /// # Errors
    /// [`Error::Join`] if the node is unreachable or refuses the connection.
    pub async fn members(&self, addr: &str) -> Result<Vec<Member>, Error> {
        let request = async {
            let peer = self.connect(addr).await?;
            let members = macula_membership::fetch_members(&self.transport, peer.id, &Ed25519Verifier).await;
            members.map_err(|cause| JoinError::Sync { addr: addr.into(), cause: cause.to_string() })
        };
        let members = anywhere(with_timeout(addr, request)).await?;
        members.iter().for_each(|member| self.names.learn(member));
        Ok(members.into_iter().map(names::without_reserved_tags).collect())
    }

    /// Returns the [name](crate::Operator::names) of a member that [`members`](Self::members) has listed.
    pub fn name_of(&self, id: &NodeId) -> Option<Arc<str>> {
        self.names.of(id)
    }

    /// Looks up the providers of a procedure through the node at `host:port`, sorted by node id.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid, [`Error::Join`] if the node is unreachable or refuses the
    /// connection, or [`Error::Directory`] if the lookup fails.
    pub async fn providers(
        &self,
        addr: &str,
        realm: Realm,
        procedure: &str,
    ) -> Result<Vec<ProviderInfo>, Error> {
        let procedure: Name = procedure.parse()?;
        let peer = anywhere(with_timeout(addr, self.connect(addr))).await?;
        self.directory.peer_up(&peer);
        // The directory handles commands in order, so this returns once it has added the peer.
        self.directory.routing_table().await?;
        Ok(anywhere(self.rpc.providers(realm, procedure)).await?)
    }

    /// Closes all connections gracefully.
    ///
    /// If the inspector is dropped instead, the queried nodes keep their connections for up to a minute.
    pub async fn leave(self) {
        drop(self.stop);
        // A task that panicked has nothing left to close.
        let _ = self.server.await;
    }

    async fn connect(&self, addr: &str) -> Result<PeerInfo, JoinError> {
        let unresolved = |cause: String| JoinError::Address { addr: addr.into(), cause };
        let seed: Seed = addr.parse().map_err(|error| unresolved(format!("{error}")))?;
        let addrs = self.resolver.addresses(&seed).await.map_err(|error| unresolved(error.to_string()))?;
        let answered = first_to_answer(&self.transport, addrs).await;
        answered.map(|(_, peer)| peer).map_err(|cause| JoinError::Connect { addr: addr.into(), cause })
    }
}

async fn with_timeout<T>(
    addr: &str,
    work: impl Future<Output = Result<T, JoinError>>,
) -> Result<T, JoinError> {
    let timed_out = || JoinError::Timeout { addr: addr.into(), waited: REQUEST_TIMEOUT };
    tokio::time::timeout(REQUEST_TIMEOUT, work).await.unwrap_or_else(|_| Err(timed_out()))
}

#[cfg(test)]
#[path = "inspector_test.rs"]
mod tests;
