//! Sends single requests to given nodes, and finds out which nodes answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use macula_proto::erase::boxed;
use macula_proto::{Frame, NodeId};
use macula_transport::{StreamRx, StreamTx, Transport};
use parking_lot::Mutex;

use super::message::{GroupInfo, Reply, RequestBody, RequestEnvelope};
use super::pipeline::{RequestPipeline, STREAM_ENDED};
use crate::LogStore;
use crate::group::config::Founding;
use crate::group::error::{CoordinationError, Result};
use crate::group::member::agent::Agent;
use crate::objects::{Answer, GroupVersion, Refusal, Request};

/// Number of nodes queried per discovery round.
pub(crate) const DISCOVERY_FANOUT: usize = 4;

/// Timeout for one discovery query.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for one attempt. It allows for a commit on disks with one-second syncs, which takes up to three
/// seconds. Unreachable nodes and leader changes are detected much sooner.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for one attempt at a membership change or leadership transfer.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for querying a member's supported version.
pub(crate) const VERSION_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of nodes whose version is cached.
const KNOWN_MAX: usize = 256;

/// The last version that each node reported. Used for nodes that do not respond.
#[derive(Debug, Default)]
struct KnownVersions(Mutex<BTreeMap<NodeId, GroupVersion>>);

impl KnownVersions {
    fn note(&self, node: NodeId, version: GroupVersion) {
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

/// This node's connections to the members of one group.
pub(crate) struct Messenger<T: Transport, S: LogStore> {
    pub(crate) agent: Arc<Agent<T, S>>,
    pipeline: RequestPipeline,
    versions: KnownVersions,
}

impl<T: Transport, S: LogStore> Messenger<T, S> {
    pub(crate) fn new(agent: Arc<Agent<T, S>>) -> Arc<Self> {
        Arc::new(Self { agent, pipeline: RequestPipeline::default(), versions: KnownVersions::default() })
    }

    /// Sends one request to `node`, without retries.
    pub(crate) async fn call_node(&self, node: NodeId, envelope: &RequestEnvelope) -> Result<Reply> {
        // An outgoing leader that does not know the policy would go on storing this member's entries.
        if matches!(envelope.body, RequestBody::Request(_) | RequestBody::Forwarded(_))
            && !self.agent.guard.may_be_member(node)
            && self.agent.member().is_some()
            && self.agent.guard.is_outgoing(node, &self.agent.voters())
        {
            return Err(CoordinationError::Unreachable(format!(
                "node {} has lost the right to vote",
                node.short()
            )));
        }
        if let RequestBody::Request(request) = &envelope.body
            && request.version() > GroupVersion::FIRST
            && let Some(refused) = Box::pin(self.refused_for(node, request)).await?
        {
            return Ok(refused);
        }
        let broken = |cause: &dyn std::fmt::Display| CoordinationError::Protocol(cause.to_string());
        let frame = envelope.to_frame().map_err(|cause| broken(&cause))?;
        let answer = match envelope.body {
            RequestBody::Request(_) => self.pipeline.call(&self.agent.env.transport, node, frame).await,
            _ => self.call_on_own_stream(node, frame).await,
        };
        let frame = answer.map_err(CoordinationError::Unreachable)?;
        let reply = Reply::from_frame(&frame).map_err(|cause| broken(&cause))?;
        self.versions.note(node, reply.version);
        if let Some(info) = &reply.info {
            self.agent.learn(node, info);
        }
        Ok(reply)
    }

    /// Sends a request on its own stream, avoiding head-of-line blocking.
    pub(crate) async fn call_on_own_stream(&self, node: NodeId, frame: Frame) -> Result<Frame, String> {
        let stream = self.agent.env.transport.stream(node, frame).await;
        let (mut tx, mut rx) = stream.map_err(|cause| cause.to_string())?;
        tx.finish().map_err(|cause| cause.to_string())?;
        rx.recv().await.map_err(|cause| cause.to_string())?.ok_or_else(|| STREAM_ENDED.into())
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
        let body = self.agent.envelope(RequestBody::Discover).to_frame().map_err(|cause| broken(&cause))?;
        let asking =
            tokio::time::timeout(VERSION_QUERY_TIMEOUT, Box::pin(self.call_on_own_stream(node, body))).await;
        let frame = asking.map_err(|cause| broken(&cause))?.map_err(CoordinationError::Unreachable)?;
        let present = Reply::from_frame(&frame).map_err(|cause| broken(&cause))?.version;
        self.versions.note(node, present);
        let refused = Answer::from(Refusal::Version { needed, present });
        Ok((present < needed).then(|| self.agent.reply_with(refused.encode())))
    }

    /// Queries a node's version, falling back to the cached one.
    pub(crate) async fn version_of(&self, node: NodeId) -> GroupVersion {
        let body = self.agent.envelope(RequestBody::Discover);
        match tokio::time::timeout(VERSION_QUERY_TIMEOUT, self.call_node(node, &body)).await {
            Ok(Ok(reply)) => reply.version,
            _ => self.versions.of(&node),
        }
    }

    /// Returns the listed co-founders while there is no group, and otherwise a random sample of peers.
    pub(crate) fn discovery_targets(&self, count: usize) -> BTreeSet<NodeId> {
        let me = self.agent.me();
        match &self.agent.config.founding {
            Founding::With(nodes) if self.agent.group_id().is_none() => {
                nodes.iter().filter(|node| **node != me).copied().collect()
            }
            _ => {
                let others = self.agent.env.peers.others(&self.agent.realm);
                // All expected founders must reply before the group can be founded.
                let expected =
                    if self.agent.group_id().is_none() { self.agent.config.founders_expected } else { 0 };
                self.agent.sample(&others, count.max(expected)).into_iter().collect()
            }
        }
    }

    /// Asks the given nodes which group they know.
    pub(crate) async fn discover(&self, targets: BTreeSet<NodeId>) -> Vec<(NodeId, Reply)> {
        // Include this node's group id, so that a peer in a different group queries this node in return.
        let envelope =
            RequestEnvelope { group: self.agent.group_id(), ..self.agent.envelope(RequestBody::Discover) };
        let asking = targets.into_iter().map(|node| {
            let envelope = &envelope;
            async move {
                let reply = tokio::time::timeout(DISCOVERY_TIMEOUT, self.call_node(node, envelope)).await;
                Some((node, reply.ok()?.ok()?))
            }
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Refreshes the group information from the leader, or from the voters if no leader is known.
    pub(crate) async fn refresh_info(&self) {
        let Some(GroupInfo { leader, voters, .. }) = self.agent.info() else { return };
        let targets = leader.map_or(voters, |leader| vec![leader]).into_iter().map(|voter| voter.node);
        let others = targets.filter(|node| *node != self.agent.me()).collect();
        self.discover(others).await;
    }

    /// Sends `body` to a node and ignores the reply. This prompts the node to check its membership: an idle node offers itself,
    /// and a removed one leaves.
    pub(crate) fn prompt(self: &Arc<Self>, node: NodeId, body: RequestBody) {
        let this = self.clone();
        tokio::spawn(boxed(async move { this.call_node(node, &this.agent.envelope(body)).await }));
    }
}
