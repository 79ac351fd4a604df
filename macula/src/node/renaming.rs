//! Follows the renaming of sites, and restarts this node when its own name changes.

use std::time::Duration;

use macula_proto::erase::boxed;
use macula_transport::{Claims, QuicTransport};
use macula_trust::policy::{is_renamed, site_names};
use tokio::time::sleep;

use super::wiring::renames::renamed_sites;
use crate::{Node, WeakNode};

/// Interval at which a board that has not enrolled reads its host name, and at which a refused restart is repeated.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time for which changes of certificates are collected.
const REVIEW_DELAY: Duration = Duration::from_millis(200);

pub(super) fn spawn(node: &Node) {
    node.inner.runtime.spawn(boxed(node.closed().run_until_cancelled_owned(boxed(run(node.downgrade())))));
}

async fn run(weak: WeakNode) {
    let Some(mut changes) = weak.upgrade().map(|node| node.inner.trust_store.subscribe()) else { return };
    let mut is_restarting = false;
    while let Some(node) = weak.upgrade() {
        update_renamed_sites(&node);
        // A restart would count as the failure of settings that are on trial.
        if !is_restarting && needs_restart(&node) && node.operator().config_on_trial().is_empty() {
            is_restarting = node.operator().restart().is_ok();
        }
        let is_polling = assigned_name(&node).is_some() || waiting_host_name(&node).is_some();
        drop(node);
        if is_polling {
            sleep(POLL_INTERVAL).await;
        } else if changes.changed().await.is_ok() {
            sleep(REVIEW_DELAY).await;
        } else {
            return;
        }
    }
}

pub(crate) fn update_renamed_sites(node: &Node) {
    let sites = renamed_sites(&node.inner.config.load(), &node.inner.trust_store);
    node.inner.core.durable.set_renamed_sites(sites);
}

/// Returns the name that an operator has given to this node's site since the node started.
pub(crate) fn assigned_name(node: &Node) -> Option<String> {
    let started = &node.inner.core.scope.as_ref()?.names;
    let newest = node.inner.trust_store.site_names(&node.node_id());
    newest
        .first()
        .filter(|_| newest != *started && started.first().is_some_and(|it| newest.contains(it)))
        .cloned()
}

/// Returns the host name of a board that is to enrol under it.
pub(crate) fn waiting_host_name(node: &Node) -> Option<String> {
    let config = node.inner.config.load();
    let enrols = config.bootstrap.enrol_in_background && config.bootstrap.ticket.is_some();
    node.inner.core.scope.as_ref().filter(|member| enrols && !member.is_certified)?;
    config.scope_host_name()
}

/// Returns the claims in the certificate that the node presents, and would start with.
pub(crate) fn own_claims(node: &Node) -> Claims {
    let identity = node.inner.core.transport.as_quic().map(QuicTransport::identity);
    identity.and_then(|identity| Claims::of(identity.chain().first()?)).unwrap_or_default()
}

fn needs_restart(node: &Node) -> bool {
    let Some(member) = &node.inner.core.scope else { return false };
    if let Some(host_name) = waiting_host_name(node) {
        return host_name != member.scope.name();
    }
    assigned_name(node).is_some() && {
        let roles = own_claims(node).roles;
        is_renamed(&roles) && !site_names(&roles).eq(member.names.iter().map(String::as_str))
    }
}
