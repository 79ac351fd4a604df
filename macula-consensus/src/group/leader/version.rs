//! Upgrades a group to the version that a request needs.
//!
//! ```text
//! request needs version N ──▶ query all members ── all support it ──▶ upgrade, then propose
//!                               └── otherwise ──▶ refuse, or adapt the request to version 1
//! ```
//!
//! A group is upgraded no further than necessary, so that older releases can remain members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::NodeId;
use macula_transport::Transport;
use parking_lot::Mutex;

use crate::LogStore;
use crate::group::error::{CoordinationError, Result};
use crate::group::injected_bug::CoordinationBug;
use crate::group::leader::task::{LeaderRequest, send_to_leader_task};
use crate::group::member::agent::{Agent, Member};
use crate::group::wire::message::{Reply, RequestBody};
use crate::objects::{Answer, Command, GroupVersion, Objects, Refusal, Request};
use crate::raft::{Group, GroupError};

/// Timeout for querying a member's supported version.
const VERSION_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of nodes whose version is cached.
const KNOWN_MAX: usize = 256;

/// The last version that each node reported. Used for nodes that do not respond.
#[derive(Debug, Default)]
pub(crate) struct KnownVersions(Mutex<BTreeMap<NodeId, GroupVersion>>);

impl KnownVersions {
    pub(crate) fn note(&self, node: NodeId, version: GroupVersion) {
        let mut known = self.0.lock();
        if known.get(&node) == Some(&version) {
            return;
        }
        if known.len() >= KNOWN_MAX {
            known.pop_first();
        }
        known.insert(node, version);
    }

    fn of(&self, node: &NodeId) -> GroupVersion {
        self.0.lock().get(node).copied().unwrap_or_default()
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns the newest version that this node supports.
    pub(crate) fn newest_version(&self) -> GroupVersion {
        match self.config.has(CoordinationBug::FirstVersion) {
            true => GroupVersion::FIRST,
            false => GroupVersion::NEWEST,
        }
    }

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
                return Ok(refusal.into());
            }
        }
        if let Request::OpenSession { ttl, .. } = &mut request {
            // Renewals that cross the internet would arrive too late for a short lease.
            let round_trip = self.env.peers.round_trip(&from).unwrap_or_default();
            let timing = member.group.timing().stretched(round_trip);
            if timing != self.config.timing {
                *ttl = timing.session_ttl_min().max(*ttl);
            }
        }
        let stamp = self.env.clock.unix();
        self.propose(member, &Command::Asked { by: from, stamp, request }).await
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
            let by = self.me();
            let stamp = self.env.clock.unix();
            self.propose(member, &Command::Asked { by, stamp, request }).await?;
        }
        Ok(member.group.with_objects(|objects| objects.adapt(request)))
    }

    /// Returns a local refusal if `node` does not support `request`, which then must not be sent.
    ///
    /// # Errors
    /// [`CoordinationError::Unreachable`] if the node's version cannot be determined.
    pub(crate) async fn refused_for(&self, node: NodeId, request: &Request) -> Result<Option<Reply>> {
        let needed = request.version();
        if self.versions.of(&node) >= needed {
            return Ok(None);
        }
        // Ask for the node's version on a separate stream. A node that runs the first release would treat
        // `request` as malformed and reset the shared stream.
        let broken = |cause: &dyn std::fmt::Display| CoordinationError::Unreachable(cause.to_string());
        let body = self.envelope(RequestBody::Discover).to_frame().map_err(|cause| broken(&cause))?;
        let asking =
            tokio::time::timeout(VERSION_QUERY_TIMEOUT, Box::pin(self.call_on_own_stream(node, body))).await;
        let frame = asking.map_err(|cause| broken(&cause))?.map_err(CoordinationError::Unreachable)?;
        let present = Reply::from_frame(&frame).map_err(|cause| broken(&cause))?.version;
        self.versions.note(node, present);
        let refused = Answer::from(Refusal::Version { needed, present });
        Ok((present < needed).then(|| self.reply_with(refused.encode())))
    }

    /// Queries a node's version, falling back to the cached one.
    async fn version_of(&self, node: NodeId) -> GroupVersion {
        let body = self.envelope(RequestBody::Discover);
        match tokio::time::timeout(VERSION_QUERY_TIMEOUT, self.call_node(node, &body)).await {
            Ok(Ok(reply)) => reply.version,
            _ => self.versions.of(&node),
        }
    }

    /// Upgrades the group to `wanted`, or to the newest version below it that all members support.
    pub(crate) async fn upgrade(&self, group: &Group<S>, wanted: GroupVersion) {
        let present = group.with_objects(Objects::version);
        let wanted = wanted.min(self.newest_version());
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
