//! Links: two meshes as one, as far as their owners want it.
//!
//! ```text
//!   this mesh                                                                                      the other mesh
//!   feed ──► outbox ──┐                                                                        ┌──► inbox ──► publish
//!                     ├─ end ── wire ◄── frames over a WebSocket ──► wire ── end ──────────────┤
//!   publish ◄── inbox ┘   dial: keeps it up                accept: what may this user do?      └──► outbox ◄── feed
//! ```
//!
//! Who dials is a client of the other mesh. Both ends do the same: `outbox` has what is published here, `inbox` publishes what comes, `calls`
//! are answered where they are not made. `path` knows where a message has been, so that nothing goes round in circles.

mod accept;
mod calls;
mod dial;
mod end;
mod file;
mod frame;
#[cfg(feature = "testing")]
mod fuzzing;
mod inbox;
mod metrics;
mod outbox;
mod path;
mod permit;
mod status;
mod tls;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::MeshLink;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;

pub(crate) use accept::accept;
pub(crate) use path::HEADER;

use self::accept::Accepted;
use self::file::Link;
use self::status::Status;
use crate::hub::Hub;
use crate::users::Stamp;

/// All links of a gateway.
#[derive(Default)]
pub(crate) struct Links {
    accepted: Accepted,
    dialled: Mutex<Dialled>,
}

#[derive(Default)]
struct Dialled {
    links: BTreeMap<String, Kept>,
    /// Of the files when they were last read.
    stamps: Vec<Stamp>,
    /// What is wrong with the file.
    trouble: Option<String>,
}

/// A link that is kept up until this is dropped.
struct Kept {
    link: Link,
    status: Arc<Status>,
    _task: JoinSet<()>,
}

impl Links {
    /// How they fare: those that this node dials, and those that were dialled from elsewhere.
    pub(crate) fn all(&self) -> Vec<MeshLink> {
        let dialled = self.dialled.lock();
        let dialled = dialled.links.values().map(|kept| kept.status.info());
        dialled.chain(self.accepted.all().iter().map(|status| status.info())).collect()
    }

    /// Ends the links of a user that was removed.
    pub(crate) fn end(&self, user: &str) {
        self.accepted.end(user);
    }

    /// Adds their metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        metrics::register(&self.all(), registry);
    }

    /// What does not work, and what helps.
    pub(crate) fn troubles(&self) -> Vec<(String, String)> {
        let dialled = self.dialled.lock();
        let file =
            dialled.trouble.clone().map(|trouble| (trouble, "correct the file; it is read again".into()));
        let down = dialled.links.values().filter_map(|kept| {
            let MeshLink { name, with, trouble, .. } = kept.status.info();
            let trouble = trouble?;
            Some((
                format!("the link `{name}` to {with} is down: {trouble}"),
                "`macula_ctl links` shows all".into(),
            ))
        });
        file.into_iter().chain(down).collect()
    }
}

/// Takes over what has changed in the file of the links. If it cannot be used, they go on as they were. Call it on the gateway's runtime.
pub(crate) fn follow(hub: &Arc<Hub>) -> Result<(), String> {
    let configured = hub.node.config().gateway.links_file.clone();
    let own = || Some(hub.node.data_dir()?.join("links.toml")).filter(|path| path.exists());
    let file = configured.or_else(own);
    let mut dialled = hub.links.dialled.lock();
    let needed = dialled.links.values().flat_map(|kept| &kept.link.files);
    let stamps: Vec<Stamp> = file.iter().chain(needed).map(|path| Stamp::of(path)).collect();
    if stamps == dialled.stamps && dialled.trouble.is_none() {
        return Ok(());
    }
    let links = match file.map_or(Ok(Vec::new()), |path| file::read(&path, &hub.node.realm())) {
        Ok(links) => links,
        Err(trouble) if dialled.trouble.as_ref() == Some(&trouble) => return Ok(()),
        Err(trouble) => {
            tracing::warn!("{trouble}");
            dialled.trouble = Some(trouble.clone());
            return Err(trouble);
        }
    };
    (dialled.trouble, dialled.stamps) = (None, stamps);
    let is_as_before = |kept: &Kept| links.iter().any(|link| link.is(&kept.link));
    dialled.links.retain(|_, kept| is_as_before(kept));
    for link in links {
        dialled.links.entry(link.name.clone()).or_insert_with(|| {
            let status = Arc::new(Status::new(&link.name, link.url()));
            let mut task = JoinSet::new();
            task.spawn(dial::keep(hub.clone(), link.clone(), status.clone()));
            Kept { link, status, _task: task }
        });
    }
    Ok(())
}
