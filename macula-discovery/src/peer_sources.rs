//! The ways in which a node finds its peers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_transport::tasks::TaskSet;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::join::plan::BootstrapTarget;
use crate::multicast::NearbyState;
use crate::{Resolver, Seed, SeedEntry, SeedList, SeedOrigin};

/// Timeout for joining through a seed, including name resolution.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The sources of bootstrap targets that can change while a node runs. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PeerSources {
    /// The seeds. Notify `changed` after modifying them.
    pub seeds: Arc<Mutex<SeedList>>,
    /// The resolver for seeds.
    pub resolver: Resolver,
    /// The nodes discovered by multicast.
    pub nearby: MulticastPeers,
    /// Wakes the join loop so that it reads the sources again.
    pub changed: Arc<Notify>,
}

impl PeerSources {
    /// Resolves all seeds, and returns their addresses followed by those discovered by multicast.
    pub async fn discovered_addrs(&self) -> Vec<SocketAddr> {
        self.discovered_addrs_with(BTreeSet::new()).await
    }

    pub(crate) async fn discovered_addrs_with(&self, mut seeds: BTreeSet<Seed>) -> Vec<SocketAddr> {
        seeds.extend(self.seeds.lock().entries().into_iter().map(|entry| entry.seed));
        let mut lookups = TaskSet::default();
        for seed in seeds {
            let resolver = self.resolver.clone();
            lookups.spawn(boxed(
                async move { timeout(JOIN_TIMEOUT, resolver.addresses(&seed)).await.ok()?.ok() },
            ));
        }
        let resolved = lookups.join_all().await.into_iter().flatten().flatten();
        resolved.chain(self.nearby.addrs()).collect()
    }

    /// Returns the seeds and the nodes discovered by multicast, each with its origin.
    pub(crate) fn targets(&self) -> Vec<(BootstrapTarget, SeedOrigin)> {
        let seeds = self.seeds.lock().entries();
        let seeds = seeds.into_iter().map(|SeedEntry { seed, origin }| (BootstrapTarget::Seed(seed), origin));
        let nearby = self.nearby.addrs().into_iter().map(BootstrapTarget::Nearby);
        seeds.chain(nearby.map(|target| (target, SeedOrigin::Multicast))).collect()
    }
}

/// The results of multicast discovery. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct MulticastPeers(pub(crate) Arc<NearbyState>);

impl MulticastPeers {
    /// Creates an empty set. Set `is_enabled` only if a [`MulticastDiscovery`](crate::multicast::MulticastDiscovery)
    /// will run, because it makes the initial join wait for replies to the first beacon.
    pub fn new(is_enabled: bool) -> Self {
        Self(Arc::new(NearbyState { is_awaited: AtomicBool::new(is_enabled), ..NearbyState::default() }))
    }

    /// Returns the addresses of the discovered nodes that should be dialed.
    pub fn addrs(&self) -> Vec<SocketAddr> {
        self.0.addrs.lock().iter().copied().collect()
    }

    /// Returns the number of beacons received from other senders with a matching scope.
    pub fn heard(&self) -> u64 {
        self.0.received.load(Relaxed)
    }

    /// Returns the socket error that currently prevents discovery, if any.
    pub fn failure(&self) -> Option<String> {
        self.0.failure.lock().clone()
    }

    /// Returns whether replies to the node's first beacon may still arrive.
    pub fn is_awaited(&self) -> bool {
        self.0.is_awaited.load(Relaxed)
    }
}
