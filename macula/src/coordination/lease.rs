//! Locks and leaderships that a node holds for another process.

use std::time::Duration;

use macula_platform::node;

use super::{FencingToken, LeaseTarget};
#[cfg(doc)]
use crate::Error;
use crate::{Answer, Node, Operator};

/// A lock or leadership that expires unless its holder renews it, returned by [`Operator::lease`].
///
/// The holder is another process, such as a gateway's client. It reads its clock before it asks for a renewal, and adds
/// the returned duration. No other holder can start before then, even if this node dies or drops the lease.
#[derive(Clone)]
#[must_use = "the lease expires unless it is renewed"]
pub struct DelegatedLease {
    node: Node,
    inner: node::DelegatedLease,
}

macula_proto::opaque_debug!(DelegatedLease);

/// Leases for other processes.
impl Operator<'_> {
    /// Waits up to `wait` for a lock or leadership in the node's first realm. It must be renewed before its first use,
    /// and then within each `ttl`, which is at most a minute.
    ///
    /// # Errors
    /// [`Error::Coordination`] if it stays taken, or if the group refuses the request or stops responding.
    pub fn lease(self, target: LeaseTarget, ttl: Duration, wait: Duration) -> Answer<DelegatedLease> {
        let node = self.node.clone();
        node.warn_if_volatile();
        self.node.coordinate(|layer| async move {
            node.inner.groups.ready().await;
            let inner = layer.lease(&node.realm(), target, ttl, wait).await?;
            Ok(DelegatedLease { node, inner })
        })
    }
}

impl DelegatedLease {
    /// Returns the fencing token of the grant.
    pub fn token(&self) -> FencingToken {
        self.inner.token()
    }

    /// Renews the lease. Returns the time for which it is valid, counted from any moment before this call.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the lease has ended, or the group does not respond.
    pub fn renew(&self) -> Answer<Duration> {
        let inner = self.inner.clone();
        self.node.on_node(async move { Ok(inner.renew().await?) })
    }

    /// Ends the lease, so that the next holder can start at once.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the group does not respond. The lease then expires.
    pub fn release(self) -> Answer<()> {
        let inner = self.inner;
        self.node.on_node(async move { Ok(inner.release().await?) })
    }
}
