//! Enrols a node that has started without a certificate, and restarts it as a member.

use std::time::Duration;

use macula_proto::Backoff;
use macula_proto::erase::boxed;
use macula_trust::{MeshError, MeshFiles, Ticket};
use tokio::time::sleep;

use super::wiring::enrolment_wait::EnrolmentWait;
use super::wiring::{enrolment, first_seeds};
use crate::{Node, WeakNode};

/// Delays between requests. A board may wait for its approval for weeks, on a metered link.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(2));

impl Node {
    pub(super) fn enrol_in_background(&self) {
        let config = self.operator().config();
        let is_due = enrolment::is_deferred(&config, self.inner.data.as_ref()) && !config.node.isolated;
        if let Some(ticket) = config.bootstrap.ticket.clone().filter(|_| is_due) {
            self.inner
                .discovery
                .wait_for_enrolment(EnrolmentWait::for_server(&ticket, "it has only just asked"));
            self.inner
                .runtime
                .spawn(boxed(self.closed().run_until_cancelled_owned(run(self.downgrade(), ticket))));
        }
    }
}

async fn run(node: WeakNode, ticket: Ticket) {
    let mut delay = BACKOFF.min;
    while let Some(node) = node.upgrade() {
        let Err(wait) = enrol(&node, &ticket).await else { return };
        if node.inner.discovery.wait_for_enrolment(wait.clone()) {
            tracing::warn!(cause = %wait.message, advice = %wait.advice, "cannot join the mesh yet; retrying");
        }
        drop(node);
        sleep(delay).await;
        delay = BACKOFF.after(delay);
    }
}

async fn enrol(node: &Node, ticket: &Ticket) -> Result<(), EnrolmentWait> {
    let files = node.inner.data.as_ref().map(|data| MeshFiles::of(data.path()));
    if let Some(files) = files.filter(|files| !files.is_member()) {
        let name = node.operator().config().enrolment_name();
        let wait = |error: &MeshError| EnrolmentWait::after(error, ticket, &name);
        let manager = node.inner.certificates.running().map_err(wait)?;
        manager.join(ticket).await.map_err(|error| wait(&error))?;
        first_seeds::save(&files, ticket);
    }
    node.operator().restart().map_err(|why| EnrolmentWait::for_restart(&why))
}
