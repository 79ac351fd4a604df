//! The locks and leaderships of a WebSocket client.
//!
//! The gateway passes each renewal on to the group, and never renews or releases a lease for its holder. A lease thus
//! outlasts the client's reckoning of it, whatever happens to the client, the connection or the gateway.

use std::sync::Arc;
use std::time::Duration;

use macula::Error;
use macula::authorization::Right;
use macula::coordination::{DelegatedLease, LeaseTarget, LockMode};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::Charge;
use macula_http::{ErrorCode, Failure, whole_if_any};
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::command::Command;
use crate::http::request::while_allowed;

const TTL_DEFAULT_MS: u64 = 10_000;

/// Time beyond `wait_ms` that is allowed for the round trips to the group, unless it is known to have no majority.
const GROUP_GRACE: Duration = Duration::from_secs(2);

/// A `lock` or `campaign` command.
pub(super) struct LeaseRequest {
    right: Right,
    name: String,
    target: LeaseTarget,
    ttl: Duration,
    wait: Duration,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Timing {
    #[serde(deserialize_with = "whole_if_any")]
    ttl_ms: Option<u64>,
    #[serde(deserialize_with = "whole_if_any")]
    wait_ms: Option<u64>,
}

/// A granted lease, with the right that its holder needs.
pub(super) struct ClientLease {
    right: Right,
    name: String,
    pub(super) lease: DelegatedLease,
    ttl: Duration,
    /// `None` once the lease has been released.
    charge: Mutex<Option<Charge>>,
}

impl LeaseRequest {
    pub(super) fn read(mut command: Command<'_>) -> Result<Self, Failure> {
        let name: String = command.take("name")?;
        let (right, target) = if command.what == "lock" {
            let mode =
                if command.take_or_default("shared")? { LockMode::Shared } else { LockMode::Exclusive };
            (Right::Lock, LeaseTarget::Lock(name.parse().map_err(Error::Name)?, mode))
        } else {
            (Right::Elect, LeaseTarget::Election(name.parse().map_err(Error::Name)?, command.bytes()?))
        };
        let Timing { ttl_ms, wait_ms } = command.rest()?;
        let ttl_ms = ttl_ms.unwrap_or(TTL_DEFAULT_MS);
        if !(1_000..=60_000).contains(&ttl_ms) {
            return Err(Failure::invalid("a lease's time to live must be between 1 and 60 seconds"));
        }
        let wait = wait_ms.map_or(Duration::MAX, Duration::from_millis);
        Ok(Self { right, name, target, ttl: Duration::from_millis(ttl_ms), wait })
    }

    pub(super) async fn acquire(self, hub: &Hub, client: &Client) -> Result<Arc<ClientLease>, Failure> {
        let Self { right, name, target, ttl, wait } = self;
        client.may(right, &name)?;
        let charge = hub.quotas.leases.user(client.user()).try_charge(1)?;
        let unanswered = |_| {
            Failure::new(ErrorCode::Timeout, format!("the group did not grant `{name}` in time"))
                .hint(Some("`macula_ctl raft status` shows whether the gateway reaches its group"))
        };
        let acquiring = async {
            let mut lease = std::pin::pin!(hub.node.operator().lease(target, ttl, wait));
            let mut outcome = timeout(wait, lease.as_mut()).await;
            // After a shorter wait, this node's view of the group may still be outdated.
            if outcome.is_err() && (wait < Duration::from_secs(1) || has_majority(hub)) {
                outcome = timeout(GROUP_GRACE, lease.as_mut()).await;
            }
            Ok(outcome.map_err(unanswered)??)
        };
        let lease = while_allowed(hub, client, right, &name, acquiring).await?;
        Ok(Arc::new(ClientLease { right, name, lease, ttl, charge: Mutex::new(Some(charge)) }))
    }
}

impl ClientLease {
    pub(super) async fn renew(&self, client: &Client) -> Result<Duration, Failure> {
        client.may(self.right, &self.name)?;
        Ok(self.lease.renew().await?)
    }

    pub(super) async fn release(&self) -> Result<(), Failure> {
        self.lease.clone().release().await?;
        *self.charge.lock() = None;
        Ok(())
    }
}

impl Drop for ClientLease {
    fn drop(&mut self) {
        // An abandoned lease occupies its place in the group until it expires.
        if let Some(charge) = self.charge.get_mut().take()
            && let Ok(runtime) = Handle::try_current()
        {
            let ttl = self.ttl;
            runtime.spawn(boxed(async move {
                sleep(ttl).await;
                drop(charge);
            }));
        }
    }
}

fn has_majority(hub: &Hub) -> bool {
    hub.node.operator().groups().iter().all(|group| group.realm != hub.node.realm() || group.has_majority())
}
