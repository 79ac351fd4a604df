//! `scope.json`, which has the members of the scope and the layout of its retained values.
//!
//! Losing the file costs little: the members are found again, and copying the values once more replaces no later one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use macula_files::{load_or_quarantine, replace_own};
use macula_proto::{Name, NodeId};
use macula_pubsub::{Pattern, Scope};
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::data_dir::DataDir;

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Maximum number of uncompared topics, which keeps the file within its size.
#[cfg(feature = "coordination")]
const UNCOMPARED_MAX: usize = 2_000;

/// Time for which changes of those topics are collected. Most starts reach the server sooner, and so write nothing.
const SAVE_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

pub(crate) struct ScopeFile {
    path: Option<PathBuf>,
    current: Mutex<Content>,
    written: tokio::sync::Mutex<Content>,
    changed: tokio::sync::Notify,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Content {
    /// The ids of the other members that this node has met, and that have a data directory.
    members: BTreeSet<String>,
    /// The ids of present and former members, whose retained values remain those of the scope.
    known_members: BTreeSet<String>,
    /// The prefix of the scope that they are in.
    prefix: String,
    /// The prefix before the last change, under which other nodes may still have messages for this one.
    former_prefix: String,
    /// The prefixes that the node has used since its `layout` was last complete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interim_prefixes: Vec<String>,
    /// `None` while the values from before the scope remain to be copied.
    layout: Option<Layout>,
    /// The topics that this node has retained without knowing the server's clock and values.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    uncompared: BTreeSet<String>,
}

/// The settings that determine where retained values are stored.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) prefix: String,
    pub(super) export: BTreeSet<String>,
    pub(super) shared: BTreeSet<String>,
    /// The prefixes of the site's earlier names, whose values have been moved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    reserved: Vec<String>,
}

impl Content {
    fn load(path: &Path) -> Option<Self> {
        load_or_quarantine(path, "the members of the scope", FILE_BYTES_MAX, |it| serde_json::from_slice(it))
    }
}

impl Layout {
    pub(super) fn of(scope: &Scope) -> Self {
        let texts = |patterns: &[Pattern]| patterns.iter().map(Pattern::to_string).collect();
        let rules = scope.rules();
        Self {
            prefix: scope.prefix().to_string(),
            export: texts(&rules.export),
            shared: texts(&rules.shared),
            reserved: scope.reserved_prefixes().iter().map(Name::to_string).collect(),
        }
    }
}

impl ScopeFile {
    /// Loads the file. Must precede the opening of shared state, whose file shows that the node has run before.
    pub(super) fn open(data: Option<&DataDir>, scope: &Scope) -> Self {
        let path = data.map(DataDir::scope_file);
        let written = path.as_deref().and_then(Content::load).unwrap_or_default();
        let mut current = Content { prefix: scope.prefix().to_string(), ..written.clone() };
        if current.prefix != written.prefix {
            // A renamed site keeps its nodes.
            if !scope.reserved_prefixes().iter().any(|it| it.as_str() == written.prefix) {
                current.members.clear();
                current.known_members.clear();
            }
            if written.layout.as_ref().map_or("", |it| &it.prefix) != written.prefix {
                current.interim_prefixes.push(written.prefix.clone());
            }
            current.former_prefix.clone_from(&written.prefix);
        }
        if !data.is_some_and(|data| data.state_file().exists()) {
            // A board that this one replaces may have left values under the site's earlier names.
            current.layout = Some(Layout { reserved: Vec::new(), ..Layout::of(scope) });
        }
        Self { path, current: Mutex::new(current), written: written.into(), changed: Default::default() }
    }

    /// Returns whether the node has stored values under a scope's prefix, and has not moved all of them to the mesh.
    pub(super) fn has_own_topics(data: &DataDir) -> bool {
        let layout = Content::load(&data.scope_file()).and_then(|content| content.layout);
        layout.is_some_and(|layout| !layout.shared.contains("#"))
    }

    /// Deletes the file of a node that runs without a scope, so that a later scope takes its new values over.
    pub(super) fn remove(data: &DataDir) {
        // Most nodes have none.
        let _ = std::fs::remove_file(data.scope_file());
    }

    pub(super) fn former_prefix(&self) -> Option<Name> {
        self.current.lock().former_prefix.parse().ok()
    }

    pub(super) fn members(&self) -> BTreeSet<NodeId> {
        self.current.lock().members.iter().filter_map(|id| id.parse().ok()).collect()
    }

    pub(super) fn set_members(&self, members: &BTreeSet<NodeId>) {
        members.iter().for_each(|id| self.add_known_member(id));
        self.current.lock().members = members.iter().map(NodeId::to_string).collect();
    }

    #[cfg(feature = "coordination")]
    pub(crate) fn is_known_member(&self, id: &NodeId) -> bool {
        self.current.lock().known_members.contains(&id.to_string())
    }

    pub(crate) fn add_known_member(&self, id: &NodeId) {
        self.current.lock().known_members.insert(id.to_string());
    }

    #[cfg(feature = "coordination")]
    pub(crate) fn uncompared(&self) -> Vec<Name> {
        self.current.lock().uncompared.iter().filter_map(|topic| topic.parse().ok()).collect()
    }

    #[cfg(feature = "coordination")]
    pub(crate) fn set_uncompared(&self, topic: &Name, is_uncompared: bool) {
        let topics = &mut self.current.lock().uncompared;
        let has_changed = match is_uncompared {
            true => topics.len() < UNCOMPARED_MAX && topics.insert(topic.to_string()),
            false => topics.remove(topic.as_str()),
        };
        if has_changed {
            self.changed.notify_one();
        }
    }

    /// Keeps the values of a restored node from overruling those that it has published since its backup.
    pub(crate) fn clear_uncompared_topics(&self) {
        self.current.lock().uncompared.clear();
    }

    /// Saves the uncompared topics when they change. Never returns.
    pub(super) async fn save_changes(&self) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            self.save().await;
        }
    }

    pub(super) fn layout(&self) -> Option<Layout> {
        self.current.lock().layout.clone()
    }

    pub(super) fn set_layout(&self, layout: Layout) {
        let mut current = self.current.lock();
        current.layout = Some(layout);
        current.interim_prefixes.clear();
    }

    pub(super) fn interim_prefixes(&self) -> Vec<String> {
        self.current.lock().interim_prefixes.clone()
    }

    /// Writes the file if its content has changed. After a failure, the next call tries again.
    pub(super) async fn save(&self) {
        let mut written = self.written.lock().await;
        let current = self.current.lock().clone();
        let Some(path) = self.path.clone().filter(|_| current != *written) else { return };
        let bytes = serde_json::to_vec(&current).expect("there are no maps");
        match spawn_blocking(move || replace_own(&path, &bytes)).await {
            Ok(Ok(())) => *written = current,
            Ok(Err(error)) => tracing::warn!(%error, "could not save the members of the scope"),
            // The runtime is shutting down.
            Err(_) => {}
        }
    }
}
