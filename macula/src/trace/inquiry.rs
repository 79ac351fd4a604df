//! What a trace collects on its way.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use macula_membership::{Member, MemberState, Membership as _};
use macula_proto::{NodeId, Realm};
use macula_rpc::{CallError, Reply};
use macula_transport::Transport as _;
use tokio::task::JoinSet;

use super::exchange::{Question, SURVEYED_MAX, Subject, TracedKind};
use super::judge::{Around, Verdict};
use super::{Trace, TraceStage, TraceStep, TracedAnswer, TracedEntry, TracedNode};
use crate::Node;

/// Most members that are asked, this node not counted.
const ASKED_MAX: usize = 64;

/// Most that are asked at once.
const AT_ONCE_MAX: usize = 16;

/// A trace that is under way.
pub(super) struct Inquiry {
    pub(super) node: Node,
    pub(super) question: Question,
    begun: Instant,
    steps: Vec<TraceStep>,
    asked: usize,
}

impl Inquiry {
    pub(super) fn new(node: Node, question: Question) -> Self {
        Self { node, question, begun: Instant::now(), steps: Vec::new(), asked: 0 }
    }

    /// Notes what began then and is over, and what came of it, or what went wrong.
    pub(super) fn step(
        &mut self,
        stage: TraceStage,
        began: Instant,
        node: Option<NodeId>,
        outcome: Result<String, String>,
    ) {
        self.step_of(stage, began, began.elapsed(), node, outcome);
    }

    /// The same for something that took so long.
    pub(super) fn step_of(
        &mut self,
        stage: TraceStage,
        began: Instant,
        took: Duration,
        node: Option<NodeId>,
        outcome: Result<String, String>,
    ) {
        let at = began.duration_since(self.begun);
        let is_ok = outcome.is_ok();
        let text = outcome.unwrap_or_else(|failure| failure);
        let node = node.filter(|id| *id != self.node.node_id());
        self.steps.push(TraceStep { stage, at, took, node, text, is_ok });
    }

    /// Whether this node itself may do it.
    pub(super) fn is_allowed(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let allowed = self.node.inner.core.traces.may(self.node.node_id(), &self.question);
        let allowed = allowed.map_err(|forbidden| forbidden.to_string());
        let outcome = allowed.clone().map(|()| "this node may do it".to_owned());
        self.step(TraceStage::Check, began, None, outcome);
        allowed
    }

    /// Asks this node and others what they have of the name: `first` these, then those that are connected, then the other members.
    pub(super) async fn ask(&mut self, first: &[NodeId]) -> Vec<TracedNode> {
        let began = Instant::now();
        let me = self.node.node_id();
        let own = self.node.inner.core.traces.entries(me, &self.question);
        let subject = Subject::Name(self.question.clone());
        let nodes = ask_all(&self.node, &subject, own, first).await;
        self.asked = nodes.len();
        let told = nodes.iter().filter(|node| node.answer == TracedAnswer::Told).count();
        let outcome = format!("{told} of {} nodes say what they have", nodes.len());
        self.step(TraceStage::Ask, began, None, if told == nodes.len() { Ok(outcome) } else { Err(outcome) });
        nodes
    }

    /// What is known of the mesh around.
    pub(super) fn around(&self) -> Around {
        let node = &self.node;
        let dead = node.gone_members().into_iter().filter(|member| member.state == MemberState::Dead);
        let mut dead: Vec<_> = dead.map(|member| (member.id(), node.since(member.since))).collect();
        dead.sort_by_key(|(_, ago)| *ago);
        let is_alone = node.has_left() || (node.members().len() < 2 && dead.is_empty());
        let alone = is_alone.then(|| match node.join_failure() {
            _ if node.has_left() => "this node was told to leave its mesh".to_owned(),
            Some(failure) => format!("this node could not join a mesh: {failure}"),
            None => "this node knows no other member".to_owned(),
        });
        Around { dead, alone, asked: self.asked, realms: node.realms() }
    }

    /// How to call a node in a sentence.
    pub(super) fn name_of(&self, id: &NodeId) -> String {
        match self.node.name_of(id) {
            _ if *id == self.node.node_id() => "this node".into(),
            Some(name) => format!("node `{name}`"),
            None => format!("node {}", id.short()),
        }
    }

    pub(super) fn end(
        mut self,
        verdict: Verdict,
        mut nodes: Vec<TracedNode>,
        is_dry_run: bool,
        reply: Option<Result<Reply, CallError>>,
    ) -> Trace {
        // Others have nothing to do with it.
        nodes.retain(|node| !node.entries.is_empty() || node.answer != TracedAnswer::Told);
        self.steps.sort_by_key(|step| step.at);
        Trace {
            name: self.question.name,
            realm: self.question.realm,
            is_dry_run,
            outcome: verdict.outcome,
            summary: verdict.summary,
            reasons: verdict.reasons,
            steps: self.steps,
            nodes,
            members: self.node.members().len(),
            asked: self.asked,
            reply,
            took: self.begun.elapsed(),
        }
    }
}

/// What the directory says of a node that does not say it itself.
pub(super) fn by_directory(question: &Question, name: String) -> TracedEntry {
    TracedEntry {
        realm: question.realm.clone(),
        name,
        is_procedure: question.of == TracedKind::Procedure,
        description: String::new(),
        filter: None,
        group: None,
        waiting: 0,
        lost: 0,
        is_full: false,
        is_barred: false,
        cause: None,
    }
}

/// What nodes have in a realm.
pub(super) async fn survey(node: &Node, realm: &Realm) -> Vec<TracedNode> {
    let own = node.inner.core.traces.all(node.node_id(), realm);
    ask_all(node, &Subject::Realm(realm.clone()), own, &[]).await
}

/// What this node has, and what others say.
async fn ask_all(node: &Node, subject: &Subject, own: Vec<TracedEntry>, first: &[NodeId]) -> Vec<TracedNode> {
    let exchange = &node.inner.core.traces;
    let peers = node.peers();
    let is_cut = own.len() >= SURVEYED_MAX;
    let me = TracedNode { id: node.node_id(), rtt: None, answer: TracedAnswer::Told, entries: own, is_cut };
    let mut nodes = vec![me];
    let mut answers = JoinSet::new();
    let mut targets = targets(node, first).into_iter();
    loop {
        while answers.len() < AT_ONCE_MAX
            && let Some(id) = targets.next()
        {
            let exchange = exchange.clone();
            let subject = subject.clone();
            answers.spawn(async move { exchange.ask(id, &subject).await });
        }
        match answers.join_next().await {
            None => return nodes,
            Some(Ok(told)) => {
                let rtt = peers.iter().find(|peer| peer.id == told.id).map(|peer| peer.rtt);
                nodes.push(TracedNode { rtt, ..told });
            }
            Some(Err(error)) => tracing::error!(%error, "could not ask a node what it has"),
        }
    }
}

fn targets(node: &Node, first: &[NodeId]) -> Vec<NodeId> {
    let core = &node.inner.core;
    let members = core.swim.members();
    let peers = core.transport.peers();
    let connected = peers.iter().map(|peer| peer.id).filter(|id| core.swim.is_member(id));
    let mut seen = BTreeSet::from([node.node_id()]);
    let all = first.iter().copied().chain(connected).chain(members.iter().map(Member::id));
    all.filter(|id| seen.insert(*id)).take(ASKED_MAX).collect()
}
