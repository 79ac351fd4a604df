//! Keeps the members of the node's scope up to date, and follows the directory records of the live ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use macula_membership::{EventError, Membership as _};
use macula_proto::erase::boxed;
use macula_proto::pacing::pause_after_scan;
use macula_proto::{Contact, Liveness as _, NodeId};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::ScopeMember;
use crate::node::core::Core;
use crate::node::wiring::discovery::Discovery;

/// How long a joining node waits for the records of the other members.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a new node waits for the certificate of another node in its scope. It may have expired.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);

impl ScopeMember {
    /// Updates the members after a join, and waits briefly for the records of the live ones.
    pub(crate) async fn caught_up(&self, core: &Core) {
        let peers: Vec<NodeId> = self.claimants(&core.membership.members()).map(|(it, _)| it.id()).collect();
        let all = async {
            for peer in peers.iter().filter(|peer| **peer != self.me) {
                self.directory.caught_up(peer).await;
                self.scope.meet(*peer);
            }
        };
        let _ = timeout(CATCH_UP_TIMEOUT, all).await;
        self.review(core);
    }

    /// Waits for the certificates of the nodes whose subscriptions claim this scope, and updates the members.
    pub(crate) async fn review_claimants(&self, core: &Core) {
        let mut certificates = self.trust_store.subscribe();
        let deadline = Instant::now() + CERTIFICATE_TIMEOUT;
        while core.durable.scope_claimants().iter().any(|id| self.has_fitting_certificate(id).is_none())
            && matches!(timeout_at(deadline, certificates.changed()).await, Ok(Ok(())))
        {}
        self.review(core);
    }

    pub(crate) async fn run(self: Arc<Self>, discovery: Arc<Discovery>, stop: CancellationToken) {
        let work = async {
            tokio::join!(
                self.follow_members(discovery.core()),
                self.finish_migration(&discovery),
                self.file.save_changes()
            )
        };
        stop.run_until_cancelled(work).await;
        self.file.save().await;
    }

    /// Keeps the members up to date, and follows the live ones. Never returns.
    async fn follow_members(&self, core: &Core) {
        let mut events = core.membership.subscribe();
        let mut certificates = self.trust_store.subscribe();
        let mut met = self.scope.watch_met();
        let mut followed = BTreeMap::new();
        loop {
            while let Ok(Some(_)) | Err(EventError::Lagged(_)) = events.try_recv() {}
            let live = self.review(core);
            let claimants = self.claimants(&core.membership.members()).count();
            // A node that shares its scope must follow each change of the others' certificates.
            let is_alone = claimants <= 1 && self.scope.members().len() <= 1;
            let pause =
                if is_alone { pause_after_scan(core.membership.members_len()) } else { Duration::ZERO };
            let resume_at = Instant::now() + pause;
            followed.retain(|id, _| live.contains_key(id));
            for (id, contact) in live {
                followed.entry(id).or_insert_with(|| self.follow(core, contact));
            }
            self.file.save().await;
            let mut is_stale = false;
            while !is_stale || Instant::now() < resume_at {
                tokio::select! {
                    event = events.recv() => match event {
                        Err(EventError::Closed) => return std::future::pending().await,
                        Ok(event) if !self.is_claimed_by(event.member()) => {}
                        _ => break,
                    },
                    _ = certificates.changed() => {}
                    _ = met.changed() => break,
                    () = sleep_until(resume_at), if is_stale => {}
                }
                is_stale = true;
            }
        }
    }

    fn follow(&self, core: &Core, peer: Contact) -> AbortOnDropHandle<()> {
        let directory = self.directory.clone();
        let transport = core.transport.clone();
        let greeting = self.tag.clone().into();
        let scope = self.scope.clone();
        let id = peer.id;
        AbortOnDropHandle::new(tokio::spawn(boxed(async move {
            let meeting = async {
                directory.caught_up(&id).await;
                scope.meet(id);
            };
            tokio::join!(directory.follow(&transport, peer, greeting), meeting);
        })))
    }

    /// Updates the members, and returns the other live ones.
    fn review(&self, core: &Core) -> BTreeMap<NodeId, Contact> {
        let all = core.membership.members();
        let mut durable = self.file.members();
        let mut live = BTreeMap::new();
        for (member, tag) in self.claimants(&all).filter(|(member, _)| member.id() != self.me) {
            let id = member.id();
            if self.has_fitting_certificate(&id).unwrap_or_else(|| self.scope.has_member(&id)) {
                self.scope.set_member(id, true);
                if tag.is_durable {
                    self.file.add_known_member(&id);
                }
                durable.extend((tag.is_durable && self.scope.has_met(&id)).then_some(id));
                live.insert(id, Contact::clone(&member.contact));
            }
        }
        let is_present =
            |id: &NodeId| all.iter().any(|member| member.id() == *id && member.state.is_present());
        // The subscriptions reveal a member that has been absent ever since this node joined.
        let mut absent = core.durable.scope_claimants();
        absent.retain(|id| !is_present(id) && self.has_fitting_certificate(id) == Some(true));
        absent.iter().for_each(|id| self.scope.set_member(*id, true));
        for id in self.scope.members().into_iter().filter(|id| *id != self.me && !live.contains_key(id)) {
            let is_gone_for_good =
                !durable.contains(&id) && !absent.contains(&id) && core.peer_view.is_gone(&id);
            if is_present(&id) || is_gone_for_good || self.has_fitting_certificate(&id) == Some(false) {
                self.scope.set_member(id, false);
                durable.remove(&id);
            }
        }
        self.file.set_members(&durable);
        live
    }
}
