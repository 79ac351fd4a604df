//! Copies a site's retained values to their new names when its scope is switched on or changed.
//!
//! The originals are cleared only under the names that are reserved for the site. Shared state discards the node's own
//! copies of those that the mesh should not get.

use std::collections::BTreeSet;
use std::time::Duration;

use macula_membership::{Member, Membership as _};
use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, Name, NodeId, Reachability, Realm};
use macula_pubsub::Pattern;
use tokio::time::{Instant, sleep, timeout};

use super::ScopeMember;
use super::saved::Layout;
use crate::node::core::Core;
use crate::node::readiness::Deadline;
use crate::node::wiring::discovery::{Discovery, Milestone};

/// How long a start waits to join, and how long for the copies.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Delays between attempts. They do not grow while the node is offline.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_hours(6));

/// Backoff delay above which a membership change no longer triggers an early retry.
const EARLY_RETRY_MAX: Duration = Duration::from_mins(3);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ScopeMember {
    /// Returns whether retained values remain to be copied.
    pub(crate) fn is_migrating(&self) -> bool {
        self.file.layout() != Some(Layout::of(&self.scope)) || !self.file.interim_prefixes().is_empty()
    }

    /// Makes a first attempt, so that the clients find their values when they connect.
    pub(crate) async fn migrate_at_start(&self, discovery: &Discovery) {
        if self.is_migrating() {
            discovery.reaches(Milestone::Joined, Deadline::After(JOIN_TIMEOUT)).await;
            let _ = timeout(START_TIMEOUT, self.migrate(discovery.core())).await;
        }
    }

    /// Repeats the attempt until it succeeds.
    pub(crate) async fn finish_migration(&self, discovery: &Discovery) {
        let members = || BTreeSet::from_iter(discovery.core().membership.members().iter().map(Member::id));
        let mut delay = BACKOFF.min;
        let mut asked = members();
        while self.is_migrating() {
            // The last attempt may have needed a member that has since returned, or is now known to be dead.
            let due = Instant::now() + delay;
            while Instant::now() < due && (delay > EARLY_RETRY_MAX || members() == asked) {
                sleep(POLL_INTERVAL).await;
            }
            asked = members();
            self.migrate(discovery.core()).await;
            if discovery.has_arrived() && !discovery.is_alone() && discovery.cut_off().is_none() {
                delay = BACKOFF.after(delay);
            }
        }
    }

    async fn migrate(&self, core: &Core) {
        let new = Layout::of(&self.scope);
        let old = self.file.layout();
        let mut prefixes: Vec<String> = old.iter().map(|old| old.prefix.clone()).collect();
        prefixes.extend(self.file.interim_prefixes());
        let mut reserved: Vec<String> =
            self.scope.reserved_prefixes().iter().rev().map(Name::to_string).collect();
        reserved.retain(|prefix| *prefix != new.prefix);
        prefixes.retain(|prefix| !reserved.contains(prefix));
        let mut is_complete = true;
        // The scope's own store comes first, because its devices must not wait for the uplink.
        for store in [self.scope.store_realm(), self.scope.realm()] {
            for prefix in &prefixes {
                is_complete &= self.copy_within_scope(core, store, prefix).await;
            }
            for prefix in &reserved {
                is_complete &= self.move_within_scope(core, store, prefix).await;
            }
        }
        let formerly_shared = old.map_or_else(|| ["#".to_owned()].into(), |old| &old.shared - &new.shared);
        for pattern in formerly_shared.iter().filter_map(|text| text.parse().ok()) {
            is_complete &= self.copy_from_mesh(core, &pattern).await;
        }
        if is_complete {
            self.file.set_layout(new);
            self.file.save().await;
        }
    }

    /// Returns the name that a `topic` gets in this scope, unless it is shared or belongs to a scope already.
    pub(crate) fn first_scoped_name(&self, topic: &Name) -> Option<Name> {
        let scope = &self.scope;
        // A board from an image has never been in a mesh with other scopes, and has given the mesh only what may cross.
        let may_cross = || scope.may_leave(scope.realm(), topic) || scope.may_enter(scope.realm(), topic);
        let is_scoped = match self.is_from_image {
            true => scope.local_stored_name(topic.as_str()).is_some() && may_cross(),
            false => self.is_under_root(topic),
        };
        if is_scoped {
            return None;
        }
        scope.mesh_name(topic).ok().filter(|new| new != topic)
    }

    /// Returns whether `topic` begins as the prefixes of all scopes do.
    fn is_under_root(&self, topic: &Name) -> bool {
        topic.as_str().starts_with(self.scope.prefix().as_str().trim_end_matches(|c| c != '.'))
    }

    /// Copies the values that this node has published, and those of public nodes on topics that are now imported.
    async fn copy_from_mesh(&self, core: &Core, pattern: &Pattern) -> bool {
        let scope = &self.scope;
        let is_public = |it: &&Member| it.network().is_some_and(|it| it.reachability == Reachability::Public);
        let servers: BTreeSet<NodeId> =
            core.membership.members().iter().filter(is_public).map(Member::id).collect_tree();
        let rename = |topic: &Name, publisher: &NodeId| {
            let new = self.first_scoped_name(topic)?;
            let is_imported = servers.contains(publisher)
                && !self.is_under_root(topic)
                && scope.may_enter(scope.realm(), &new);
            (*publisher == self.me || is_imported).then_some(new)
        };
        core.pubsub.copy_retained(scope.realm(), pattern, &rename).await
    }

    /// Copies the values under an earlier `prefix` that have a new name. Of the mesh's, it takes the imported ones.
    async fn copy_within_scope(&self, core: &Core, store: &Realm, prefix: &str) -> bool {
        let scope = &self.scope;
        let is_own_store = store == scope.store_realm();
        // A board may have asked for the name of another site, and must not get that site's values.
        if !is_own_store && (self.is_certified || prefix == scope.prefix().as_str()) {
            return true;
        }
        let Ok(pattern) = format!("{prefix}.#").parse() else { return true };
        let rename = |topic: &Name, _: &NodeId| {
            self.new_name(prefix, topic).filter(|new| is_own_store || scope.may_enter(scope.realm(), new))
        };
        core.pubsub.copy_retained(store, &pattern, &rename).await
    }

    /// Moves the values under a reserved `prefix`. Of the mesh's, it takes the imported ones and those of the site's nodes.
    async fn move_within_scope(&self, core: &Core, store: &Realm, prefix: &str) -> bool {
        let scope = &self.scope;
        let Ok(pattern) = format!("{prefix}.#").parse() else { return true };
        let rename = |topic: &Name, publisher: &NodeId| {
            let is_own =
                store == scope.store_realm() || self.has_fitting_certificate(publisher) == Some(true);
            self.new_name(prefix, topic).filter(|new| is_own || scope.may_enter(scope.realm(), new))
        };
        core.pubsub.move_retained(store, &pattern, &rename).await
    }

    fn new_name(&self, prefix: &str, topic: &Name) -> Option<Name> {
        let local: Name = topic.as_str().get(prefix.len() + 1..)?.parse().ok()?;
        self.scope.mesh_name(&local).ok().filter(|new| new != topic)
    }
}
