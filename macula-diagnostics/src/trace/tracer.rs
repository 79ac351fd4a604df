//! The steps shared by message traces, call traces and surveys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_dht::Directory;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, Realm};
use macula_rpc::{CallError, Reply};
use macula_transport::Transport;
use macula_transport::tasks::TaskSet;

use super::evaluate::Conclusion;
use super::query::{Query, TraceTarget};
use super::reasons::MeshSnapshot;
use super::service::SURVEY_ENTRIES_MAX;
use super::{Trace, TraceService, TraceStage, TraceStep, TracedAnswer, TracedEntry, TracedNode};

/// Maximum number of other nodes that one trace or survey queries.
const QUERIED_MAX: usize = 64;

/// Maximum number of concurrent queries.
const CONCURRENCY_MAX: usize = 16;

/// Read access to the local node's membership state.
///
/// The view is live, so results may change between calls during a single trace.
pub trait MeshView: Sync {
    /// Returns the live members, including the local node.
    fn members(&self) -> Vec<NodeId>;

    /// Returns the members that were declared dead, each with the time since then.
    fn dead_members(&self) -> Vec<(NodeId, Duration)>;

    /// Returns whether the local node was told to leave the mesh.
    fn has_left(&self) -> bool;

    /// Returns the error of the most recent attempt to join, if it failed.
    fn join_failure(&self) -> Option<String>;

    /// Returns a description of the outage and advice, if the local node is cut off from its mesh.
    fn cut_off(&self) -> Option<(String, &'static str)> {
        None
    }

    /// Returns a node's human-readable name, if it is known.
    fn name_of(&self, id: &NodeId) -> Option<Arc<str>>;

    /// Returns the realms of the local node.
    fn realms(&self) -> Vec<Realm>;
}

impl<T: Transport, D: Directory> TraceService<T, D> {
    /// Lists the subscriptions and procedures in `realm` on this node and on up to 64 other members.
    pub async fn survey(&self, mesh: &dyn MeshView, realm: Realm) -> Vec<TracedNode> {
        let local = self.entries_in(self.local_id(), &realm);
        self.query_all(mesh, &Query::Realm(realm), local, &[]).await
    }

    /// Queries the selected nodes. Returns the local node first, with `local` as its entries, followed by the
    /// other nodes in the order in which their queries completed.
    async fn query_all(
        &self,
        mesh: &dyn MeshView,
        query: &Query,
        local: Vec<TracedEntry>,
        preferred: &[NodeId],
    ) -> Vec<TracedNode> {
        let peers = self.transport.peers();
        let is_cut = local.len() >= SURVEY_ENTRIES_MAX;
        let mut nodes = vec![TracedNode {
            id: self.local_id(),
            rtt: None,
            answer: TracedAnswer::Told,
            entries: local,
            is_cut,
        }];
        let mut queries = TaskSet::default();
        let mut remaining = self.select_nodes(mesh, preferred).into_iter();
        loop {
            while queries.len() < CONCURRENCY_MAX
                && let Some(id) = remaining.next()
            {
                let service = self.clone();
                let query = query.clone();
                queries.spawn(boxed(async move { service.query(id, &query).await }));
            }
            match queries.join_next().await {
                None => return nodes,
                Some(Ok(node)) => {
                    let rtt = peers.iter().find(|peer| peer.id == node.id).map(|peer| peer.rtt);
                    nodes.push(TracedNode { rtt, ..node });
                }
                Some(Err(error)) => tracing::error!(%error, "trace query task failed"),
            }
        }
    }

    /// Selects the nodes to query: `preferred` first, then connected members, then the remaining members.
    fn select_nodes(&self, mesh: &dyn MeshView, preferred: &[NodeId]) -> Vec<NodeId> {
        let members: BTreeSet<NodeId> = mesh.members().into_iter().collect_tree();
        let peers = self.transport.peers();
        let connected = peers.iter().map(|peer| peer.id).filter(|id| members.contains(id));
        let candidates = preferred.iter().copied().chain(connected).chain(members.iter().copied());
        let mut seen = BTreeSet::from([self.local_id()]);
        candidates.filter(|id| seen.insert(*id)).take(QUERIED_MAX).collect()
    }
}

/// State of a trace in progress.
pub(super) struct Tracer<'a, T: Transport, D: Directory> {
    pub(super) service: &'a TraceService<T, D>,
    pub(super) target: TraceTarget,
    mesh: &'a dyn MeshView,
    is_dry_run: bool,
    started: Instant,
    steps: Vec<TraceStep>,
    queried: usize,
}

impl<'a, T: Transport, D: Directory> Tracer<'a, T, D> {
    pub(super) fn new(
        service: &'a TraceService<T, D>,
        mesh: &'a dyn MeshView,
        target: TraceTarget,
        is_dry_run: bool,
    ) -> Self {
        Self { service, target, mesh, is_dry_run, started: Instant::now(), steps: Vec::new(), queried: 0 }
    }

    /// Records a step that has just finished. Both variants of `outcome` hold the step's description.
    pub(super) fn record(
        &mut self,
        stage: TraceStage,
        started: Instant,
        node: Option<NodeId>,
        outcome: Result<String, String>,
    ) {
        self.record_timed(stage, started, started.elapsed(), node, outcome);
    }

    /// Records a step whose duration was measured elsewhere.
    pub(super) fn record_timed(
        &mut self,
        stage: TraceStage,
        started: Instant,
        took: Duration,
        node: Option<NodeId>,
        outcome: Result<String, String>,
    ) {
        let at = started.duration_since(self.started);
        let is_ok = outcome.is_ok();
        let text = outcome.unwrap_or_else(|failure| failure);
        let node = node.filter(|id| *id != self.service.local_id());
        self.steps.push(TraceStep { stage, at, took, node, text, is_ok });
    }

    /// Checks that the local policy allows this node to publish or call.
    pub(super) fn authorize(&mut self) -> Result<(), String> {
        let started = Instant::now();
        let allowed = self.service.authorize(self.service.local_id(), &self.target);
        let allowed = allowed.map_err(|forbidden| forbidden.to_string());
        let outcome = allowed.clone().map(|()| "allowed by this node's policy".to_owned());
        self.record(TraceStage::Check, started, None, outcome);
        allowed
    }

    /// Queries this node and others for entries that match or resemble the target. The nodes in `preferred`
    /// are queried before other members.
    pub(super) async fn query_nodes(&mut self, preferred: &[NodeId]) -> Vec<TracedNode> {
        let started = Instant::now();
        let local = self.service.entries_near(self.service.local_id(), &self.target);
        let query = Query::Name(self.target.clone());
        let nodes = self.service.query_all(self.mesh, &query, local, preferred).await;
        self.queried = nodes.len();
        let answered = nodes.iter().filter(|node| node.answer == TracedAnswer::Told).count();
        let text = format!("{answered} of {} nodes responded", nodes.len());
        self.record(
            TraceStage::Ask,
            started,
            None,
            if answered == nodes.len() { Ok(text) } else { Err(text) },
        );
        nodes
    }

    pub(super) fn snapshot(&self) -> MeshSnapshot {
        let mut dead = self.mesh.dead_members();
        macula_proto::sort::by_key(&mut dead, |(_, ago)| *ago);
        let isolation = if self.mesh.has_left() {
            Some("this node was told to leave its mesh".to_owned())
        } else if self.mesh.members().len() < 2 && dead.is_empty() {
            Some(match self.mesh.join_failure() {
                Some(failure) => format!("this node could not join a mesh: {failure}"),
                None => "this node knows no other member".to_owned(),
            })
        } else {
            None
        };
        MeshSnapshot { dead, isolation, queried: self.queried, realms: self.mesh.realms() }
    }

    /// Formats a node for use in messages.
    pub(super) fn describe(&self, id: &NodeId) -> String {
        match self.mesh.name_of(id) {
            _ if *id == self.service.local_id() => "this node".into(),
            Some(name) => format!("node `{name}`"),
            None => format!("node {}", id.short()),
        }
    }

    pub(super) fn finish(
        mut self,
        mut conclusion: Conclusion,
        mut nodes: Vec<TracedNode>,
        reply: Option<Result<Reply, CallError>>,
    ) -> Trace {
        // A node that responded without any entries is irrelevant to this trace.
        nodes.retain(|node| !node.entries.is_empty() || node.answer != TracedAnswer::Told);
        macula_proto::sort::by_key(&mut self.steps, |step| step.at);
        if let Some((outage, advice)) = self.mesh.cut_off() {
            conclusion.blame_outage(&outage, advice);
        }
        Trace {
            name: self.target.name,
            realm: self.target.realm,
            is_dry_run: self.is_dry_run,
            outcome: conclusion.outcome,
            summary: conclusion.summary,
            reasons: conclusion.findings.into_iter().map(Into::into).collect(),
            steps: self.steps,
            nodes,
            members: self.mesh.members().len(),
            asked: self.queried,
            reply,
            took: self.started.elapsed(),
        }
    }
}
