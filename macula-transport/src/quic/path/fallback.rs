//! Failover to another path when a connection's path fails.
//!
//! The failed connection is not closed. Its packets follow the new path as a detour, so that its calls
//! finish and its lanes are delivered in order.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::report;
use tokio::time::{sleep, timeout};

use super::probe::Prober;
use super::upkeep::Job;
use super::verdicts::Distance;
use super::{PathKind, Paths};
use crate::quic::dial::DialTarget;
use crate::quic::link::Link;
use crate::quic::transport::Inner;

/// Duration of a round of probes on other paths, and the delay between rounds.
const PROBE_TIME: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Minimum grace period for the current path after the peer has answered on another. This avoids a needless
/// failover after an outage or a pause, when all paths recover at once.
const GRACE_MIN: Duration = Duration::from_millis(300);
const GRACE_RTTS: u32 = 3;

impl Inner {
    pub(super) fn fall_back_if_silent(self: &Arc<Self>, link: &Arc<Link>) {
        if link.path.token.is_some() && link.is_silent() {
            let _ = self.paths.unresponsive.send(link.id);
            let link = link.clone();
            self.spawn_job(Job::Fallback(link.id), move |inner| async move {
                if inner.fall_back(&link).await.is_none() {
                    sleep(RETRY_DELAY).await;
                }
            });
        }
    }

    async fn fall_back(self: &Arc<Self>, link: &Arc<Link>) -> Option<()> {
        let failed = link.remote();
        let mut direct = self.book.addrs(&link.id);
        direct.retain(|addr| {
            *addr != failed && self.paths.can_send_to(*addr) && self.paths.may_lead_to_private(*addr)
        });
        let targets = || {
            let relayed =
                (link.path.kind != PathKind::Relayed).then(|| self.paths.search_route(link.id)).flatten();
            direct.iter().copied().chain(relayed).collect()
        };
        let mut prober = Prober::new(&self.paths.socket, link.id.into(), rand::random());
        let answered = timeout(PROBE_TIME, prober.first_answer(targets)).await.ok();
        // Probes cannot test a tunnel: an old one may have died silently, or UDP may have become blocked.
        let (target, addr) = match (answered, link.path.kind) {
            (Some(addr), _) => (DialTarget::replacing(link), addr),
            (None, PathKind::Tunnelled) => (DialTarget::replacing(link), link.dialled?),
            (None, PathKind::Direct) if self.paths.may_need_tunnel(link) => {
                (DialTarget::Tunnel(link.id, link.connection.stable_id()), failed)
            }
            (None, _) => return None,
        };
        if answered == Some(failed) || link.recovers().await || link.is_closed() {
            return None;
        }
        let new = self.dial(target, vec![addr]).await.ok().filter(|new| !Arc::ptr_eq(new, link))?;
        self.metrics.paths.fallbacks.inc();
        let events = &self.config.events;
        report!(
            events,
            Info,
            "path_failed",
            "path failed; switching to another path",
            peer = link.id,
            path = new.path.kind
        );
        Some(())
    }
}

impl Paths {
    fn may_need_tunnel(&self, link: &Link) -> bool {
        self.distance_to(link) > Distance::OnLink
            && !self.is_private_member(link.id)
            && !self.has_udp_as_far_as(link.remote())
    }
}

impl Link {
    /// Returns whether the peer answers on this connection, now or within a grace period.
    pub(crate) async fn recovers(&self) -> bool {
        let grace = GRACE_MIN.max(self.connection.rtt() * GRACE_RTTS);
        !self.is_closed() && (!self.is_silent() || self.answers(grace).await)
    }
}
