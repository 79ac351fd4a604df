//! Bridges, which forward selected topics to and from any MQTT broker.
//!
//! ```text
//!   outbox ──► convert ──► sender ───┐
//!                                    ├── connection ◄── MQTT ──► broker
//!   inbox ◄─── convert ◄── receiver ─┘
//! ```
//!
//! A bridge has the queues, permissions and status of a dialled link. `session` drives the parts above, and
//! `mapping` selects and renames topics. `suspect` finds out whether the broker closes the connection because
//! of a message.

mod config;
mod connection;
mod convert;
pub(super) mod download;
mod echoes;
#[cfg(feature = "testing")]
mod fuzzing;
mod mapping;
mod receiver;
mod sender;
mod session;
mod state;
mod suspect;

use std::sync::Arc;

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(super) use self::config::Bridge;
use self::connection::Connection;
use self::session::BridgeSession;
use super::dial::{self, Backoff};
use super::endpoint::{LinkContext, LinkScope};
use super::permit::Permit;
use super::status::Status;
use super::subscriptions;
use crate::hub::Hub;
use crate::router::hash;

/// Handle to a bridge. Dropping it disconnects the bridge.
pub(super) struct RunningBridge {
    pub(super) bridge: Arc<Bridge>,
    pub(super) status: Arc<Status>,
    _task: AbortOnDropHandle<()>,
}

impl RunningBridge {
    /// Starts queueing messages and dialling the broker.
    pub(super) fn start(hub: &Arc<Hub>, bridge: Bridge) -> Self {
        let bridge = Arc::new(bridge);
        let status = Arc::new(Status::new(&format!("bridge.{}", bridge.name), bridge.url()));
        // Both lists hold local patterns, since the bridge renames topics outside its queues.
        let scope = LinkScope {
            sent: bridge.mappings.patterns(|mapping| mapping.is_out),
            received: bridge.mappings.patterns(|mapping| mapping.is_in),
            ..LinkScope::default()
        };
        let context = Arc::new(LinkContext {
            hub: hub.clone(),
            realm: bridge.realm.clone(),
            name: subscriptions::bridge_name(&bridge.name),
            is_transient: false,
            permit: Permit::new(&hub.node, &bridge.realm, &scope, None),
            scope,
            status: status.clone(),
        });
        let task = tokio::spawn(maintain(bridge.clone(), context));
        Self { bridge, status, _task: AbortOnDropHandle::new(task) }
    }
}

/// Keeps a bridge connected until the future is dropped.
async fn maintain(bridge: Arc<Bridge>, context: Arc<LinkContext>) {
    // Every broker accepts up to 23 letters and digits.
    let id = hash(&[&context.hub.node.node_id().as_bytes()[..], bridge.name.as_bytes()]);
    let client_id = bridge.client_id.clone().unwrap_or_else(|| format!("macula{id:016x}"));
    let mut session = BridgeSession::new(bridge.clone(), dial::open(&context).await);
    let mut backoff = Backoff::default();
    loop {
        let began = Instant::now();
        let dialling = async {
            context.permit.check()?;
            Connection::open(&bridge, &client_id).await
        };
        let dialled = session.end.outbox.while_down(dialling).await;
        let why = match dialled {
            Ok(connection) => session.exchange(connection).await,
            Err(why) => why,
        };
        dial::note(&context, &why);
        if std::mem::take(&mut session.is_broker_healthy) {
            backoff = Backoff::default();
        }
        session.end.outbox.while_down(sleep(backoff.after(began.elapsed()))).await;
    }
}

#[cfg(test)]
mod tests;
