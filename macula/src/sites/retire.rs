//! Retirement of a site.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_membership::{EventError, Membership as _};
use macula_proto::erase::boxed;
use macula_proto::spelling::canonical;
use macula_proto::{Name, NodeId, report};
use macula_pubsub::RetainedEntry;
use macula_stream::{Backlog, DurableError, GATEWAY_SUBSCRIPTION};
use macula_trust::MeshError;
use tokio::time::{sleep, timeout};

use super::ClonedBoard;
use super::undelivered::{self, backlogs_for};
use crate::gateway::{HandoverStep, is_site_will_id};
use crate::mesh::Mesh;
use crate::{Answer, Error, Node, Operator};

/// Maximum time for the membership to expel a revoked node.
const EXPULSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time for a new board to announce the patterns of the one that it replaces.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of [`Operator::retire_site`]. It covers this node, since the others follow on their own.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retirement {
    /// The site's durable subscriptions, each with the backlog that this node has discarded.
    pub backlogs: Vec<Backlog>,
    /// Number of sessions of the site's MQTT clients that this node has ended.
    pub sessions: usize,
    /// Number of messages that were queued in those sessions.
    pub session_messages: u64,
    /// Whether the other nodes discard their backlogs too, which with a policy needs `admin = "operator"`.
    pub is_everywhere: bool,
    /// Whether the site holds the authority's key. See [`Mesh::revoke`](crate::mesh::Mesh::revoke).
    pub holds_key: bool,
}

impl Operator<'_> {
    /// Retires a site on all members, including those that are offline.
    ///
    /// This revokes the site's certificate, removes it from the [list](Self::sites), deletes its durable subscriptions
    /// with their backlogs, and ends the sessions of the MQTT clients that last connected to it. Subscriptions that
    /// were [moved](Self::move_durable) are kept. Retiring a site again is harmless.
    ///
    /// # Errors
    /// [`Error::Mesh`] if this node does not hold the authority's key, if `site` is this node or unknown, or if it is
    /// alive and `forced` is not set. [`Error::Durable`] or [`MeshError::Unsaved`] if the disk fails, in which case the
    /// site is revoked.
    pub fn retire_site(self, site: NodeId, forced: bool) -> Answer<Retirement> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let operator = node.operator();
            let manager = node.inner.certificates.running().map_err(MeshError::clone)?;
            if site == node.node_id() {
                return Err(MeshError::RetiresItself.into());
            }
            // Without the key, the manager's error is the more useful one.
            if manager.holds_key() {
                check_retirable(&node, site, forced)?;
            }
            let (sessions, session_messages) = operator.gateway().map_or((0, 0), |it| it.sessions_of(site));
            let scope = operator.mesh().scope_of(&site);
            let holds_key = manager.retire_node(site)?;
            let saved = node.inner.trust_store.flush().await;
            // An order to discard is void while its subject is a member.
            let _ = timeout(EXPULSION_TIMEOUT, until_expelled(&node, site)).await;
            let backlogs = backlogs_for(&node, site);
            let messages: u64 = backlogs.iter().map(|backlog| backlog.messages).sum();
            delete_subscriptions(&node, site).await?;
            operator.gateway().iter().for_each(|gateway| gateway.end_retired_sessions());
            if let Some(scope) = scope.filter(|_| operator.config().fleet.wills)
                && let Err(error) = boxed(clear_wills(&node, site, &scope)).await
            {
                tracing::warn!(%scope, %error, "could not clear the retained wills of a retired site");
            }
            let events = &node.inner.core.events;
            report!(
                events,
                Info,
                "site_retired",
                "retired a site",
                node = site,
                messages = messages,
                sessions = sessions
            );
            saved?;
            let is_everywhere = backlogs.iter().all(|backlog| operator.may_manage_backlogs(&backlog.realm));
            Ok(Retirement { backlogs, sessions, session_messages, is_everywhere, holds_key })
        })
    }

    /// Retires a board, and passes its backlogs to the `successor` in its scope instead of deleting them.
    ///
    /// The successor must have received the scope's retained values, which are otherwise lost. A board that is still
    /// running first gets time to deliver its outbox. If this node has a gateway, the successor also gets the board's persistent
    /// sessions. This node's health reports the messages that may remain on the board.
    ///
    /// # Errors
    /// As for [`retire_site`](Self::retire_site) and [`assign_durable`](Self::assign_durable). [`Error::Call`] if
    /// one of the boards does not answer while its sessions are passed on. Nothing is retired then.
    pub fn replace_site(self, site: NodeId, successor: NodeId) -> Answer<()> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let manager = node.inner.certificates.running().map_err(MeshError::clone)?;
            if site == node.node_id() {
                return Err(MeshError::RetiresItself.into());
            }
            let backlogs = backlogs_for(&node, site);
            let has_sessions = backlogs.iter().any(|backlog| backlog.name == GATEWAY_SUBSCRIPTION);
            // The sessions go last, since the board takes no commands afterwards.
            boxed(undelivered::drain(&node, site, true)).await;
            let handover = match node.operator().gateway().filter(|_| has_sessions && manager.holds_key()) {
                Some(gateway) => gateway.hand_over_board(site, HandoverStep::Finish { successor }).await?,
                None => None,
            };
            for backlog in backlogs {
                node.operator().assign_durable(backlog.realm, site, &backlog.name, successor).await?;
            }
            let _ = timeout(TAKEOVER_TIMEOUT, until_patterns_taken(&node, site, successor)).await;
            let has_stopped = !has_sessions || handover.is_some_and(|handover| handover.is_final);
            let outbox = boxed(undelivered::drain(&node, site, has_stopped)).await;
            let sessions = has_sessions.then(|| undelivered::LeftInSessions::of(&node, site, handover));
            manager.retire_node(site)?;
            if let Some(outbox) = outbox {
                outbox.record(&node);
            }
            if let Some(sessions) = sessions {
                sessions.record(&node);
            }
            report!(
                node.inner.core.events,
                Info,
                "site_retired",
                "replaced a board",
                node = site,
                successor = successor
            );
            Ok(node.inner.trust_store.flush().await?)
        })
    }
}

/// Keeps this node's messages for a new board behind those for the one that it replaces.
pub(super) fn order_replacements(node: &Node) {
    let weak = node.downgrade();
    node.inner.core.durable.set_replacements(move |board| {
        let Some(node) = weak.upgrade() else { return Vec::new() };
        let mesh = node.operator().mesh();
        let mut replacements = Vec::new();
        // A board may be replaced before its own predecessor is retired.
        for (old, name) in mesh.replaced_boards() {
            let others = mesh.boards_named(&name).into_iter().filter(|new| *new != old);
            replacements.extend(others.filter(|new| old == *board || new == board).map(|new| (old, new)));
        }
        replacements
    });
}

/// Waits until the sessions of `successor` get all commands for those of `site`, for which its retirement ends the storing.
async fn until_patterns_taken(node: &Node, site: NodeId, successor: NodeId) {
    let patterns = |board| {
        let sessions = backlogs_for(node, board).into_iter().filter(|it| it.name == GATEWAY_SUBSCRIPTION);
        Vec::from_iter(sessions.flat_map(|it| it.patterns))
    };
    let wanted = patterns(site);
    loop {
        let taken = patterns(successor);
        if wanted.iter().all(|pattern| taken.contains(pattern)) {
            return;
        }
        sleep(TAKEOVER_TIMEOUT / 50).await;
    }
}

fn check_retirable(node: &Node, site: NodeId, forced: bool) -> Result<(), MeshError> {
    let is_live = node.inner.sites.updated().entries().get(&site).map(|entry| entry.presence.is_some());
    match is_live {
        Some(true) if !forced => Err(MeshError::SiteIsAlive(site)),
        None if backlogs_for(node, site).is_empty() => Err(MeshError::NoSite(site)),
        _ => Ok(()),
    }
}

/// Clears the wills that servers have retained for a scope, if `site` was its last node. The site's own values end with its
/// certificate, but these have a server's signature.
async fn clear_wills(node: &Node, site: NodeId, scope: &str) -> Result<(), Error> {
    let operator = node.operator();
    if operator.mesh().boards_named(scope).iter().any(|id| *id != site && !operator.mesh().is_revoked(id)) {
        return Ok(());
    }
    let pattern = format!("{}.{}.#", canonical(&operator.config().scope.prefix), canonical(scope));
    for (topic, entry) in operator.retained_entries(node.realm(), &pattern).await?.by_topic {
        if matches!(entry, RetainedEntry::Value(value) if value.id().is_some_and(|id| is_site_will_id(id))) {
            node.clear_retained(node.realm(), topic.as_str()).await?;
        }
    }
    Ok(())
}

impl Mesh {
    /// Makes the [clone](super::Site::clones) of a site its board, with the messages in its outbox. This node then refuses
    /// the original instead. The original's sessions are not handed over, and the node's health warns of that.
    ///
    /// # Errors
    /// [`Error::Mesh`] if the site is online, or unless this node has lately refused exactly one clone of it.
    pub fn adopt_clone(&self, site: NodeId) -> Answer<ClonedBoard> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let sessions = undelivered::LeftInSessions::of_original(&node, site);
            let adopted = node.inner.sites.adopt_clone(site).await?;
            if let Some(sessions) = sessions {
                sessions.record(&node);
            }
            Ok(adopted)
        })
    }
}

/// Orders all nodes to delete the site's subscriptions, and to discard their backlogs for any that this node lacks.
async fn delete_subscriptions(node: &Node, site: NodeId) -> Result<(), Error> {
    let durable = &node.inner.core.durable;
    // An order covers all subscriptions with one name, so it must spare a name under which one has moved.
    let mut has_moved = BTreeMap::new();
    for backlog in durable.backlogs().into_iter().filter(|backlog| backlog.owner == site) {
        *has_moved.entry((backlog.realm, backlog.name)).or_insert(false) |= backlog.moved_to.is_some();
    }
    has_moved.retain(|(realm, _), has_moved| !*has_moved && durable.is_operator(realm));
    for (realm, name) in has_moved.into_keys() {
        match durable.delete_on(&realm, site, &name.parse::<Name>()?).await {
            Ok(()) | Err(DurableError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    durable.retire(site).await?;
    Ok(())
}

async fn until_expelled(node: &Node, site: NodeId) {
    let membership = &node.inner.core.membership;
    let mut events = membership.subscribe();
    while membership.is_member(&site) && !matches!(events.recv().await, Err(EventError::Closed)) {}
}
