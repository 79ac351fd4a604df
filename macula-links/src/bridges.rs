//! Bridges, which forward selected topics to and from any MQTT broker.
//!
//! ```text
//!   outbox ───┬─► outgoing ──► sender ───┐
//!   unqueued ─┘                          ├── connection ◄── MQTT ──► broker
//!   inbox ◄────── convert ◄─── receiver ─┘
//! ```
//!
//! A bridge has the queues, permissions and status of a dialled link. `session` drives the parts above, `mapping`
//! selects and renames topics, and `values` orders the exchange of retained values. `comparison` selects those that the
//! broker needs, from the results of `lookups` and from the `broker_view` with its `history`. If several nodes have the
//! bridge, `failover` decides which of them connects.
//!
//! Brokers differ, and MQTT 3.1.1 does not let them say how. These parts find out:
//!
//! | module | subject |
//! |---|---|
//! | `dialler` | parts of CONNECT that the broker refuses |
//! | `filters` | subscriptions that it refuses or ignores |
//! | `suspect`, `features` | messages, QoS levels and flags that it refuses or ignores |
//! | `refusals`, `overtaking` | topics that it keeps refusing |
//! | `pace` | its rate limit |
//! | `repeats` | messages that it echoes or sends twice |

mod broker_view;
mod comparison;
mod config;
mod connection;
mod convert;
mod dialler;
pub(crate) mod download;
mod election;
mod failover;
mod features;
mod filters;
#[cfg(feature = "testing")]
mod fuzzing;
mod history;
mod lookups;
mod mapping;
mod newest;
mod outgoing;
mod overdue;
mod overtaking;
mod pace;
mod publication;
mod receiver;
mod refusals;
mod repeats;
mod sender;
mod session;
mod state;
mod suspect;
mod topic_text;
mod unqueued;
mod values;
mod watermark;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_gateway_core::hash::hash;
use macula_gateway_core::hub::Hub;
use macula_proto::erase::boxed;
use macula_proto::report;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use self::dialler::Dialler;
use self::election::Role;
use self::failover::Failover;
use self::session::BridgeSession;
use crate::context::LinkContext;
use crate::endpoint::LinkEndpoint;
use crate::permit::Permit;
use crate::progress::SharedProgress;
use crate::route::Route;
use crate::scope::LinkScope;
use crate::status::Status;
use crate::{dial, subscriptions};

pub(crate) use self::config::Bridge;

/// Handle to a bridge. Dropping it disconnects the bridge.
pub(crate) struct RunningBridge {
    pub(crate) bridge: Arc<Bridge>,
    pub(crate) status: Arc<Status>,
    _task: AbortOnDropHandle<Infallible>,
}

impl RunningBridge {
    /// Starts queueing messages and dialling the broker.
    pub(crate) fn start(hub: &Arc<Hub>, mut bridge: Bridge) -> Self {
        bridge.traffic = hub.node.operator().link_traffic();
        bridge.warnings().for_each(|warning| tracing::warn!("{warning}"));
        let bridge = Arc::new(bridge);
        let status = Arc::new(Status::new(&format!("bridge.{}", bridge.name), bridge.url()));
        // Both lists hold local patterns, since the bridge renames topics outside its queues.
        let scope = LinkScope {
            sent: bridge.mappings.patterns(|mapping| mapping.is_out),
            received: bridge.mappings.patterns(|mapping| mapping.is_in),
            queued: Some(bridge.mappings.patterns(|mapping| mapping.is_out && mapping.is_queued)),
            queue: bridge.queue,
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
            progress: bridge.has_failover.then(Arc::default),
        });
        let task = tokio::spawn(boxed(maintain(bridge.clone(), context)));
        Self { bridge, status, _task: AbortOnDropHandle::new(task) }
    }
}

/// Runs a bridge until the future is dropped.
async fn maintain(bridge: Arc<Bridge>, context: Arc<LinkContext>) -> Infallible {
    let end = dial::open(&context).await;
    let is_unreachable = AtomicBool::new(false);
    let Some(progress) = &context.progress else { stay_connected(&bridge, end, &is_unreachable).await };
    let failover = Failover::open(&bridge, context.clone(), progress.clone());
    let (role, roles) = watch::channel(Role::Undecided);
    tokio::select! {
        never = failover.run(&role, &is_unreachable) => never,
        never = follow_roles(&bridge, end, progress, roles, &is_unreachable) => never,
    }
}

/// Connects while this node is the active one, and stands by otherwise.
async fn follow_roles(
    bridge: &Arc<Bridge>,
    mut end: LinkEndpoint,
    progress: &SharedProgress,
    mut roles: watch::Receiver<Role>,
    is_unreachable: &AtomicBool,
) -> Infallible {
    let context = end.link.clone();
    loop {
        let role = *roles.borrow_and_update();
        if role == Role::Active {
            end.outbox.take_over();
            tokio::select! {
                biased;
                _ = roles.changed() => show_role(&context, *roles.borrow()),
                never = stay_connected(bridge, end, is_unreachable) => return never,
            }
            is_unreachable.store(false, Relaxed);
            // Reopening returns the unconfirmed messages to the queue.
            end = dial::open(&context).await;
            if roles.has_changed().unwrap_or(false) {
                show_role(&context, *roles.borrow());
            }
        } else {
            tokio::select! {
                _ = roles.changed() => show_role(&context, *roles.borrow()),
                never = end.outbox.stand_by(progress) => return never,
            }
        }
    }
}

fn show_role(context: &LinkContext, role: Role) {
    let LinkContext { hub, status, .. } = context;
    if let Role::StandbyFor(active) = role {
        let active = hub.node.operator().with_names(&format!("node {}", active.short()));
        status.stand_by(&active);
        report!(
            hub.events,
            Info,
            "link_standby",
            "another node runs a bridge",
            link = status.name(),
            active = active.as_str()
        );
    } else {
        status.down("not connected yet");
    }
}

/// Keeps a bridge connected, and records in `is_unreachable` whether the last attempt has failed.
async fn stay_connected(bridge: &Arc<Bridge>, end: LinkEndpoint, is_unreachable: &AtomicBool) -> Infallible {
    let context = end.link.clone();
    // Every broker accepts up to 23 letters and digits.
    let id = hash(&[&context.hub.node.node_id().as_bytes()[..], bridge.name.as_bytes()]);
    let client_id = bridge.client_id.clone().unwrap_or_else(|| format!("macula{id:016x}"));
    let mut dialler = Dialler::new(client_id);
    let mut session = BridgeSession::new(bridge.clone(), end);
    let mut route = Route::new(bridge.addresses.clone(), context.hub.node.operator().watch_routes());
    loop {
        let began = Instant::now();
        let dialling = async {
            context.permit.check()?;
            context.hub.node.operator().copy_warning().map_or(Ok(()), Err)?;
            route.dial(dialler.open(bridge)).await
        };
        let dialled = session.end.outbox.while_down(dialling).await;
        is_unreachable.store(dialled.is_err(), Relaxed);
        let why = match dialled {
            Ok(connection) => session.exchange(connection, dialler.warning(), &mut route).await,
            Err(why) => {
                session.disconnected();
                why
            }
        };
        dial::note(&context, &why);
        if std::mem::take(&mut session.is_broker_healthy) {
            route.reset_backoff();
        }
        session.end.outbox.while_down(route.pause(began.elapsed())).await;
    }
}

#[cfg(test)]
mod brokers_test;
#[cfg(test)]
mod tests;
