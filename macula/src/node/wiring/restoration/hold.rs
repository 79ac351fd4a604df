//! Keeps a restored server's messages for the sites of a fleet until they have returned.
//!
//! Their [segments](crate::node::wiring::segments) hide them from each other, so only a site itself knows the subscriptions
//! that it has made since the backup.

use std::time::Duration;

use macula_proto::erase::boxed;
use macula_transport::Transport as _;
use tokio::time::{sleep, timeout};

use super::Restoration;
use crate::node::core::Core;

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Time for a comparison with a site that has connected only to another server.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the hold unless a member has admitted the node before. The policy must be in force.
pub(crate) fn begin(core: &Core, restoration: Option<&Restoration>) {
    let Some(restoration) = restoration else {
        return core.durable.held_for().iter().for_each(|site| core.durable.release(site));
    };
    let record = restoration.record();
    if !(restoration.is_isolated || record.is_copy || record.was_admitted || record.has_resumed) {
        core.durable.hold_for(core.peer_view.trust_store.segmented_nodes());
    }
}

/// Ends the hold for retired sites, or for all on an operator's word. Returns once none is left.
pub(crate) async fn review(core: &Core, restoration: &Restoration) {
    loop {
        let sites = core.durable.held_for();
        if sites.is_empty() {
            return;
        }
        let is_confirmed = restoration.record().is_confirmed;
        for site in sites {
            if is_confirmed || core.peer_view.trust_store.is_retired(&site) {
                core.durable.release(&site);
            } else if core.membership.is_member(&site) && !core.transport.is_connected(&site) {
                let _ = timeout(COMPARISON_TIMEOUT, boxed(core.durable.learn_from(site))).await;
            }
        }
        sleep(REVIEW_INTERVAL).await;
    }
}
