//! Upgrades a group to the version that a request needs.
//!
//! ```text
//! request needs version N ──▶ query all members ── all support it ──▶ upgrade, then propose
//!                               └── otherwise ──▶ refuse, or adapt the request to version 1
//! ```
//!
//! A group is upgraded no further than necessary, so that older releases can remain members.

use futures_util::future::join_all;
use macula_proto::NodeId;
use macula_transport::Transport;

use super::request::LeaderRequest;
use crate::LogStore;
use crate::group::error::Result;
use crate::group::member::agent::{Member, send_to_leader_task};
use crate::group::wire::messenger::{Messenger, VERSION_QUERY_TIMEOUT};
use crate::group::wire::server::Responder;
use crate::objects::{Answer, Command, GroupVersion, Objects, QueueOperation, Request};
use crate::raft::{Group, GroupError};

impl<T: Transport, S: LogStore> Responder<T, S> {
    /// Proposes a request in a form that all members support.
    pub(crate) async fn propose_request(
        &self,
        from: NodeId,
        member: &Member<S>,
        mut request: Request,
    ) -> Result<Answer, GroupError> {
        if member.group.with_objects(|objects| objects.needs_preparation(&request)) {
            request = Box::pin(self.prepare(member, request)).await?;
            if let Err(refusal) = member.group.with_objects(|objects| objects.check_version(&request)) {
                // Only a leader can upgrade the group, so the request has to wait for one.
                let leader = member.group.leader();
                if leader != Some(member.group.me()) {
                    return Err(GroupError::NotLeader { leader });
                }
                return Ok(refusal.into());
            }
        }
        if from != self.agent.me()
            && self.agent.env.peers.is_site(&from)
            && member.group.leader() == Some(member.group.me())
            && let Some(refusal) =
                self.agent.shares.exceeded(&member.group, &self.agent.env.store, from, &request)
        {
            return Box::pin(member.group.refuse_entries(from, &request, refusal)).await;
        }
        if let Request::Queue { log, operation } = &mut request
            && let QueueOperation::Pull { consumer, session, request, count } = *operation
            && let absent = member.group.gaps_ahead(log, consumer)?
            && !absent.is_empty()
        {
            *operation = QueueOperation::PullAround { consumer, session, request, count, absent };
        }
        if let Request::OpenSession { ttl, .. } = &mut request {
            // Renewals that cross the internet would arrive too late for a short lease.
            let round_trip = self.agent.env.peers.round_trip(&from).unwrap_or_default();
            let timing = member.group.timing().stretched(round_trip);
            if timing != self.agent.config.timing {
                *ttl = timing.session_ttl_min().max(*ttl);
            }
        }
        let stamp = self.agent.env.clock.unix();
        self.audit.propose(member, &Command::Asked { by: from, stamp, request }).await
    }

    async fn prepare(&self, member: &Member<S>, request: Request) -> Result<Request, GroupError> {
        let needed = request.version().max(GroupVersion::SECOND);
        // An upgrade exceeds this timeout only during a membership change, which is not worth waiting for.
        let upgraded = tokio::time::timeout(
            VERSION_QUERY_TIMEOUT * 2,
            send_to_leader_task(member, |answer| LeaderRequest::Upgrade(needed, answer)),
        )
        .await;
        let is_upgraded = matches!(upgraded, Ok(Some(true)));
        if let Request::Append { log, .. } = &request
            && !is_upgraded
            && let Some(request) = member.group.with_objects(|objects| objects.lengthened(log))
        {
            tracing::warn!(
                %log,
                "the log is close to 4 GiB, the limit while a member runs an older release: update that \
                 member, or the oldest entries will be deleted"
            );
            let by = self.agent.me();
            let stamp = self.agent.env.clock.unix();
            self.audit.propose(member, &Command::Asked { by, stamp, request }).await?;
        }
        Ok(member.group.with_objects(|objects| objects.adapt(request)))
    }
}

impl<T: Transport, S: LogStore> Messenger<T, S> {
    /// Upgrades the group to `wanted`, or to the newest version below it that all members support.
    pub(crate) async fn upgrade(&self, group: &Group<S>, wanted: GroupVersion) {
        let present = group.with_objects(Objects::version);
        let wanted = wanted.min(self.agent.newest_version());
        if present >= wanted {
            return;
        }
        let status = group.status();
        let others = status.voters.iter().chain(&status.learners).filter(|member| **member != status.me);
        let known = join_all(others.map(|member| self.version_of(member.node))).await;
        let version = known.into_iter().fold(wanted, GroupVersion::min);
        if version > present && group.propose(&Command::RaiseVersion { version }).await.is_ok() {
            tracing::info!(
                group = %group.id(), %version,
                "upgraded the group to a newer version that all members support"
            );
        }
    }
}
