//! Copies a site's retained values to their new names when its scope is switched on or changed. None is deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_membership::{Member, Membership as _};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, Name, NodeId, Reachability};
use macula_pubsub::Pattern;
use tokio::time::{sleep, timeout};

use super::ScopeMember;
use super::saved::Layout;
use crate::node::core::Core;
use crate::node::wiring::discovery::Discovery;

/// How long a start waits to join, and how long for the copies.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Delays between attempts. They do not grow while the node is offline.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_hours(6));

impl ScopeMember {
    /// Returns whether retained values remain to be copied.
    pub(crate) fn is_migrating(&self) -> bool {
        self.file.layout() != Some(Layout::of(&self.scope))
    }

    /// Makes a first attempt, so that the clients find their values when they connect.
    pub(crate) async fn migrate_at_start(&self, discovery: &Discovery) {
        if self.is_migrating() {
            discovery.arrived_or_timeout(JOIN_TIMEOUT).await;
            let _ = timeout(START_TIMEOUT, self.migrate(discovery.core())).await;
        }
    }

    /// Repeats the attempt until it succeeds.
    pub(crate) async fn finish_migration(&self, discovery: &Discovery) {
        let mut delay = BACKOFF.min;
        while self.is_migrating() {
            sleep(delay).await;
            self.migrate(discovery.core()).await;
            if discovery.has_arrived() && !discovery.is_alone() {
                delay = BACKOFF.after(delay);
            }
        }
    }

    async fn migrate(&self, core: &Core) {
        let new = Layout::of(&self.scope);
        let mut is_complete = true;
        let formerly_shared = match self.file.layout() {
            Some(old) if old == new => return,
            Some(old) => {
                is_complete &= self.copy_within_scope(core, &old).await;
                &old.shared - &new.shared
            }
            None => ["#".to_owned()].into(),
        };
        for pattern in formerly_shared.iter().filter_map(|text| text.parse().ok()) {
            is_complete &= self.copy_from_mesh(core, &pattern).await;
        }
        if is_complete {
            self.file.set_layout(new);
            self.file.save().await;
        }
    }

    /// Copies the values that this node has published, and those of public nodes on topics that are now imported.
    async fn copy_from_mesh(&self, core: &Core, pattern: &Pattern) -> bool {
        let scope = &self.scope;
        let is_public = |it: &&Member| it.network().is_some_and(|it| it.reachability == Reachability::Public);
        let servers: BTreeSet<NodeId> =
            core.membership.members().iter().filter(is_public).map(Member::id).collect_tree();
        let root = scope.prefix().as_str().trim_end_matches(|c| c != '.');
        let rename = |topic: &Name, publisher: &NodeId| {
            let new = scope.mesh_name(topic).ok().filter(|new| new != topic)?;
            let is_imported = servers.contains(publisher) && scope.may_enter(scope.realm(), &new);
            ((*publisher == self.me || is_imported) && !topic.as_str().starts_with(root)).then_some(new)
        };
        core.pubsub.copy_retained(scope.realm(), pattern, &rename).await
    }

    /// Copies the scope's values that have a new name.
    async fn copy_within_scope(&self, core: &Core, old: &Layout) -> bool {
        let scope = &self.scope;
        let Ok(pattern) = format!("{}.#", old.prefix).parse() else { return true };
        let rename = |topic: &Name, _: &NodeId| {
            let local: Name = topic.as_str().get(old.prefix.len() + 1..)?.parse().ok()?;
            scope.mesh_name(&local).ok().filter(|new| new != topic)
        };
        let rename_imported = |topic: &Name, publisher: &NodeId| {
            rename(topic, publisher).filter(|new| scope.may_enter(scope.realm(), new))
        };
        let has_imported = old.prefix == scope.prefix().as_str()
            || core.pubsub.copy_retained(scope.realm(), &pattern, &rename_imported).await;
        core.pubsub.copy_retained(scope.store_realm(), &pattern, &rename).await && has_imported
    }
}
