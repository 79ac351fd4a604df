//! Links, which forward selected topics and procedures between two meshes.
//!
//! ```text
//!   local mesh                                                       remote mesh
//!   source ─► outbox ─┐                                         ┌──► inbox ──► publish
//!                     ├─ endpoint ◄── WebSocket ──► endpoint ───┤
//!   publish ◄── inbox ┘   (dial)                    (accept)    └─── outbox ◄── source
//! ```
//!
//! The dialling side is a client of the other mesh. Once connected, both ends behave alike: `source` queues
//! local messages in a durable subscription, `outbox` sends them until they are confirmed, `inbox` publishes
//! remote ones, and `calls` forwards calls. `path` records the nodes that a message has passed, to prevent
//! loops. `bridges` connects the same queues to an MQTT broker instead.
//!
//! Because a link is a client and not a member of both meshes, neither has to trust the other's authority or
//! reveal its members, and the policy governs the link like any client. Both ends speak the protocol in
//! `frame`, so realms, headers and calls pass unchanged.

#![warn(missing_debug_implementations)]

mod accept;
mod bridges;
mod calls;
mod checkpoint;
mod context;
mod dial;
mod endpoint;
mod file;
mod frame;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod inbox;
mod legacy;
mod lifetime;
mod metrics;
mod outbox;
mod path;
mod permit;
mod progress;
mod route;
mod scope;
mod settings;
mod snapshot;
mod source;
mod status;
mod subscriptions;
mod sys;
mod tcp;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::Node;
use macula::gateway::MeshLink;
use macula::pubsub::durable::Backlog;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;

pub use accept::accept;
pub use bridges::download::{RetainedMessage, RetainedMessages, download_retained, download_retained_with};
pub use file::warnings;

use macula_gateway_core::hub::{Hub, Service};
use macula_gateway_core::users::FileStamp;

use self::accept::Accepted;
use self::bridges::RunningBridge;
use self::file::{Link, LinksFile};
use self::status::Status;

/// All links of a gateway.
#[derive(Default)]
pub struct Links {
    accepted: Accepted,
    dialled: Mutex<Dialled>,
}

macula_proto::opaque_debug!(Links);

#[derive(Default)]
struct Dialled {
    links: BTreeMap<String, DialledLink>,
    bridges: Vec<RunningBridge>,
    /// Links that were removed from the file, and whose remote gateways have not been notified.
    removed: Vec<Link>,
    /// File metadata from the last read, for detecting changes.
    stamps: Vec<FileStamp>,
    /// The error from the last read of the links file.
    trouble: Option<String>,
}

/// Handle to an outbound link. Dropping it disconnects the link.
struct DialledLink {
    link: Link,
    status: Arc<Status>,
    _task: JoinSet<()>,
}

impl Dialled {
    fn statuses(&self) -> impl Iterator<Item = &Arc<Status>> {
        let links = self.links.values().map(|entry| &entry.status);
        links.chain(self.bridges.iter().map(|entry| &entry.status))
    }

    /// Returns the queues of the dialled links and bridges that are not running.
    fn unlisted(&self, node: &Node) -> Vec<Backlog> {
        let links =
            self.links.values().map(|it| (&it.link.realm, subscriptions::dialled_name(&it.link.name)));
        let bridges =
            self.bridges.iter().map(|it| (&it.bridge.realm, subscriptions::bridge_name(&it.bridge.name)));
        let running: Vec<_> = links.chain(bridges).collect();
        let mut backlogs = subscriptions::local(node);
        backlogs.retain(|Backlog { realm, name, .. }| {
            (subscriptions::is_dialled(name) || subscriptions::is_bridge(name))
                && !running.iter().any(|running| running.0 == realm && running.1 == *name)
        });
        backlogs
    }
}

impl Service for Links {
    fn end_user(&self, user: &str) {
        self.accepted.end(user);
    }
}

impl Links {
    /// Returns the status of all dialled links, bridges and accepted links.
    pub fn all(&self, node: &Node) -> Vec<MeshLink> {
        let dialled = self.dialled.lock();
        let dialled = dialled.statuses().map(|status| status.info());
        dialled.chain(self.accepted.all(node)).collect()
    }

    /// Registers the metrics of all links.
    pub fn register(&self, node: &Node, registry: &mut Registry) {
        metrics::register(&self.all(node), registry);
    }

    /// Returns a message and a fix for an invalid links file, for each dialled link or bridge that is down,
    /// for each queue that has no link or will soon expire, for settings that a broker has refused, and for a policy that
    /// prevents failover.
    pub fn troubles(&self, node: &Node) -> Vec<(String, String)> {
        let dialled = self.dialled.lock();
        let file = dialled
            .trouble
            .clone()
            .map(|trouble| (trouble, "correct the file; it is reloaded automatically".into()));
        let down = dialled.statuses().filter_map(|status| {
            let MeshLink { name, with, trouble, is_standby, .. } = status.info();
            let trouble = trouble.filter(|_| !is_standby)?;
            Some((
                format!("the link `{name}` to {with} is down: {trouble}"),
                "run `macula_ctl links` for details".into(),
            ))
        });
        let warnings = dialled.statuses().filter_map(|status| {
            let message = format!("`{}`: {}", status.name(), status.warning()?);
            Some((message, "adjust the bridge's settings, or its user's permissions on the broker".into()))
        });
        let misspelled = dialled.bridges.iter().flat_map(|entry| entry.bridge.warnings());
        let misspelled = misspelled
            .map(|warning| (warning, "correct the links file; it is reloaded automatically".into()));
        let forbidden = dialled.statuses().filter(|status| status.is_failover_forbidden()).map(|status| {
            let message = format!("`{}` runs without failover, because the policy forbids it", status.name());
            (message, "grant its nodes `register` and `call` for `$gateway/bridge/+`".into())
        });
        let parked = dialled.unlisted(node).into_iter().map(|Backlog { name, messages, .. }| {
            let message = format!("the queue `{name}` is parked with {messages} messages, because no links file lists it");
            let fix = format!(
                "set `gateway.links_file` and list the link again, or delete the queue with `macula_ctl durable delete {name}`"
            );
            (message, fix)
        });
        let expiring = self.accepted.expiring(node).into_iter();
        let expiring = expiring.map(|message| (message, "reconnect the mesh that dials this link".into()));
        file.into_iter()
            .chain(expiring)
            .chain(down)
            .chain(warnings)
            .chain(misspelled)
            .chain(forbidden)
            .chain(parked)
            .collect()
    }
}

/// Checks a links file and the files that it refers to, without connecting to anything.
///
/// # Errors
/// Describes the first mistake, with its line number.
pub fn check_links_file(path: &std::path::Path) -> Result<(), String> {
    file::read(path, &macula::Realm::default()).map(drop)
}

/// Applies changes to the links file. If the file is invalid, the current links keep running.
///
/// Must be called on the gateway's runtime.
pub fn refresh(hub: &Arc<Hub>) -> Result<(), String> {
    let configured = hub.node.operator().config().gateway.links_file.clone();
    let own = || Some(hub.node.operator().data_dir()?.join("links.toml")).filter(|path| path.exists());
    let file = configured.or_else(own);
    let cleaning = hub.clone();
    tokio::spawn(boxed(async move { cleaning.service::<Links>().accepted.delete_obsolete(&cleaning).await }));
    let mut dialled = hub.service::<Links>().dialled.lock();
    let needed = dialled.links.values().flat_map(|entry| &entry.link.files);
    let needed = needed.chain(dialled.bridges.iter().flat_map(|entry| &entry.bridge.files));
    let stamps: Vec<FileStamp> = file.iter().chain(needed).map(|path| FileStamp::of(path)).collect();
    if stamps == dialled.stamps && dialled.trouble.is_none() {
        // Queues are deleted only once the file is stable, because it may be empty while an editor saves it.
        if file.is_some() {
            delete_removed(hub, &mut dialled);
        }
        return Ok(());
    }
    let read = file.map_or(Ok(LinksFile::default()), |path| file::read(&path, &hub.node.realm()));
    let LinksFile { links, bridges } = match read {
        Ok(contents) => contents,
        Err(trouble) if dialled.trouble.as_ref() == Some(&trouble) => return Ok(()),
        Err(trouble) => {
            tracing::warn!("{trouble}");
            dialled.trouble = Some(trouble.clone());
            return Err(trouble);
        }
    };
    dialled.trouble = None;
    dialled.stamps = stamps;
    let is_listed = |old: &Link| links.iter().any(|link| link.name == old.name);
    let Dialled { links: running, removed, .. } = &mut *dialled;
    removed.retain(|link| !is_listed(link));
    removed.extend(running.values().map(|entry| &entry.link).filter(|link| !is_listed(link)).cloned());
    let is_unchanged = |entry: &DialledLink| links.iter().any(|link| link.is(&entry.link));
    dialled.links.retain(|_, entry| is_unchanged(entry));
    for link in links {
        dialled.links.entry(link.name.clone()).or_insert_with(|| {
            let status = Arc::new(Status::new(&link.name, link.url()));
            let mut task = JoinSet::new();
            task.spawn(boxed(dial::maintain(hub.clone(), link.clone(), status.clone())));
            DialledLink { link, status, _task: task }
        });
    }
    dialled.bridges.retain(|entry| bridges.iter().any(|bridge| bridge.is(&entry.bridge)));
    for bridge in bridges {
        if !dialled.bridges.iter().any(|entry| entry.bridge.name == bridge.name) {
            dialled.bridges.push(RunningBridge::start(hub, bridge));
        }
    }
    Ok(())
}

/// Deletes the empty queues of links that are no longer in the links file, on both sides. The others stay parked.
fn delete_removed(hub: &Arc<Hub>, dialled: &mut Dialled) {
    for link in std::mem::take(&mut dialled.removed) {
        tokio::spawn(boxed(dial::announce_removal(hub.clone(), link)));
    }
    for backlog in dialled.unlisted(&hub.node).into_iter().filter(|backlog| backlog.messages == 0) {
        let hub = hub.clone();
        tokio::spawn(boxed(async move { subscriptions::delete(&hub, &backlog.realm, &backlog.name).await }));
    }
}
