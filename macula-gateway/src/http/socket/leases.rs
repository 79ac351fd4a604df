//! The locks and leaderships of a WebSocket client.
//!
//! The gateway passes each renewal on to the group, and never renews or releases a lease for its holder. A lease thus
//! outlasts the client's reckoning of it, whatever happens to the client, the connection or the gateway.

use std::time::Duration;

use macula::Error;
use macula::authorization::Right;
use macula::coordination::{DelegatedLease, LeaseTarget, LockMode};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::{Failure, whole_if_any};
use serde::Deserialize;

use super::command::Command;
use crate::http::request::while_allowed;

const TTL_DEFAULT_MS: u64 = 10_000;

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
#[derive(Clone)]
pub(super) struct ClientLease {
    right: Right,
    name: String,
    pub(super) lease: DelegatedLease,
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

    pub(super) async fn acquire(self, hub: &Hub, client: &Client) -> Result<ClientLease, Failure> {
        let Self { right, name, target, ttl, wait } = self;
        client.may(right, &name)?;
        let acquiring = async { Ok(hub.node.operator().lease(target, ttl, wait).await?) };
        let lease = while_allowed(hub, client, right, &name, acquiring).await?;
        Ok(ClientLease { right, name, lease })
    }
}

impl ClientLease {
    pub(super) async fn renew(&self, client: &Client) -> Result<Duration, Failure> {
        client.may(self.right, &self.name)?;
        Ok(self.lease.renew().await?)
    }
}
