//! Getting a group on to the version that a request needs.
//!
//! ```text
//!   a request that version 1 cannot do ──▶ the leader asks all members ── all know version 2 ──▶ version 2 ──▶ the request
//!                                                └── one does not ──▶ refused, or done as far as version 1 can
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::NodeId;
use macula_transport::Transport;
use parking_lot::Mutex;

use crate::consensus::LogStore;
use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::leader::duty::{Duty, ask_duty};
use crate::consensus::group::member::agent::{Agent, Member};
use crate::consensus::group::plant::Plant;
use crate::consensus::group::wire::message::{Question, Reply};
use crate::consensus::objects::{Answer, Command, GroupVersion, Objects, Refusal, Request};
use crate::consensus::raft::{Group, GroupError};

/// How long a member may take to say what it knows.
const ASKED_MAX: Duration = Duration::from_millis(500);

/// Nodes whose version is remembered, at most.
const KNOWN_MAX: usize = 256;

/// What nodes said that they know: counts for those that do not answer.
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
    /// The newest version that this node knows.
    pub(crate) fn newest_version(&self) -> GroupVersion {
        match self.config.has(Plant::FirstVersion) {
            true => GroupVersion::FIRST,
            false => GroupVersion::NEWEST,
        }
    }

    /// Has a request committed, in a form that all members know.
    pub(crate) async fn propose_request(
        &self,
        from: NodeId,
        member: &Member<S>,
        mut request: Request,
    ) -> Result<Answer, GroupError> {
        if member.group.look(|objects| objects.has_to_prepare(&request)) {
            request = Box::pin(self.prepare(member, request)).await?;
            if let Err(refusal) = member.group.look(|objects| objects.check_version(&request)) {
                return Ok(refusal.into());
            }
        }
        let stamp = self.env.clock.unix();
        self.propose(member, &Command::Asked { by: from, stamp, request }).await
    }

    async fn prepare(&self, member: &Member<S>, request: Request) -> Result<Request, GroupError> {
        // Longer only while the members change, which need not be waited for.
        let upgraded = tokio::time::timeout(ASKED_MAX * 2, ask_duty(member, Duty::Upgrade)).await;
        let is_newest = matches!(upgraded, Ok(Some(true)));
        if let Request::Append { log, .. } = &request
            && !is_newest
            && let Some(request) = member.group.look(|objects| objects.lengthened(log))
        {
            tracing::warn!(
                %log,
                "the log nears 4 GiB, which is all that the release of some member keeps of it: update that member, or the oldest \
                 entries are deleted"
            );
            let by = self.me();
            let stamp = self.env.clock.unix();
            self.propose(member, &Command::Asked { by, stamp, request }).await?;
        }
        Ok(member.group.look(|objects| objects.adapt(request)))
    }

    /// What comes of a request that the node which is to be asked does not know: it is not sent there.
    ///
    /// # Errors
    /// [`CoordinationError::Unreachable`]: the node does not say what it knows.
    pub(crate) async fn refused_for(&self, node: NodeId, request: &Request) -> Result<Option<Reply>> {
        let needed = request.version();
        if self.versions.of(&node) >= needed {
            return Ok(None);
        }
        // Not with the others: to the first release this request would be garbage among them.
        let broken = |cause: &dyn std::fmt::Display| CoordinationError::Unreachable(cause.to_string());
        let question = self.question(Question::Where).to_frame().map_err(|cause| broken(&cause))?;
        let asking = tokio::time::timeout(ASKED_MAX, Box::pin(self.ask_alone(node, question))).await;
        let frame = asking.map_err(|cause| broken(&cause))?.map_err(CoordinationError::Unreachable)?;
        let present = Reply::from_frame(&frame).map_err(|cause| broken(&cause))?.version;
        self.versions.note(node, present);
        let refused = Answer::from(Refusal::Version { needed, present });
        Ok((present < needed).then(|| self.reply_with(refused.encode())))
    }

    /// What a node knows, or knew when it was heard last.
    async fn version_of(&self, node: NodeId) -> GroupVersion {
        let question = self.question(Question::Where);
        match tokio::time::timeout(ASKED_MAX, self.ask_node(node, &question)).await {
            Ok(Ok(reply)) => reply.version,
            _ => self.versions.of(&node),
        }
    }

    /// Has the group go on to the newest version if all members know it. Returns whether it is there.
    pub(crate) async fn upgrade(&self, group: &Group<S>) -> bool {
        let version = self.newest_version();
        if group.look(Objects::version) >= version {
            return true;
        }
        let status = group.status();
        let others = status.voters.iter().chain(&status.learners).filter(|member| **member != status.me);
        let known = join_all(others.map(|member| self.version_of(member.node))).await;
        if known.iter().any(|known| *known < version) {
            return false;
        }
        let raised = group.propose(&Command::RaiseVersion { version }).await;
        if raised.is_ok() {
            tracing::info!(group = %group.id(), %version, "the group switched to a newer version, which all members support");
        }
        raised.is_ok()
    }
}
