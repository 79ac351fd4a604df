//! Collects the facts about backlogs and losses.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_diagnostics::Finding;
use macula_diagnostics::health::{
    BacklogFacts, BacklogOutlook, DurableFacts, HealthFinding, LossFacts, durable_findings, name,
};
use macula_proto::sort::CollectTree as _;
use macula_stream::{Backlog, GATEWAY_SUBSCRIPTION, LINK_PREFIX, Loss, Parked, WhenFull};

use crate::node::wiring::durable::is_chosen_name;
use crate::{Node, NodeId};

/// Time for which a subscribing node must be absent before another one counts as its replacement.
const REPLACED_AFTER: Duration = Duration::from_secs(3);

impl Node {
    pub(super) fn durable_checks(&self) -> Vec<HealthFinding> {
        let durable = &self.inner.core.durable;
        let usage = durable.usage();
        let mut backlogs = durable.backlogs();
        // An operator has given these up.
        backlogs.retain(|backlog| backlog.parked != Some(Parked::Stopped));
        // A retired node has no rights, and its backlogs are about to be moved or deleted.
        backlogs.retain(|it| {
            it.parked != Some(Parked::Forbidden) || !self.inner.trust_store.is_retired(&it.owner)
        });
        let mut facts = DurableFacts::default();
        let members = if backlogs.iter().any(is_orphaned) { self.live_names() } else { BTreeMap::new() };
        let describe = |backlog: &Backlog| {
            let successor =
                self.replacement(backlog, &backlogs, &members).map(|id| match id == self.node_id() {
                    true => "this node".into(),
                    false => format!("node {}", id.short()),
                });
            outlook(backlog.clone(), successor)
        };
        facts.backlogs = backlogs.iter().map(describe).collect();
        facts.losses = durable.losses().into_iter().map(loss_facts).collect();
        facts.bytes = usage.bytes;
        facts.bytes_max = usage.bytes_max;
        facts.is_limited_by_disk = usage.is_limited_by_disk;
        facts.disk_error = durable.storage_error();
        let mut findings = replacement_warnings(self);
        findings.append(&mut durable_findings(&facts));
        findings
    }

    fn live_names(&self) -> BTreeMap<NodeId, String> {
        let name =
            |id: NodeId| (id, self.inner.core.naming.label(&id).as_deref().unwrap_or_default().to_owned());
        self.members().iter().map(|member| name(member.id())).collect_tree()
    }

    /// Returns the member that seems to have replaced the absent node of a backlog. It has the same chosen name, or
    /// both hold the authority's key and share their name or that of the subscription.
    ///
    /// An empty backlog matters only to the new node, which cannot see those of the publishers.
    fn replacement(
        &self,
        old: &Backlog,
        all: &[Backlog],
        members: &BTreeMap<NodeId, String>,
    ) -> Option<NodeId> {
        // A fleet hands over the sessions of a marked board by itself, and admits no other board under a name in use.
        let is_marked = |id: &NodeId| self.operator().mesh().replaced_boards().iter().any(|it| it.0 == *id);
        let is_handed_over =
            || self.operator().config().bootstrap.enrol_in_background || is_marked(&old.owner);
        if !is_orphaned(old) || (old.name == GATEWAY_SUBSCRIPTION && is_handed_over()) {
            return None;
        }
        let holds_key = |id: &NodeId| self.inner.trust_store.is_key_holder(id);
        let held_key = holds_key(&old.owner);
        // Every server may have the subscriptions of gateways, plugins and links.
        let is_distinctive = old.name != GATEWAY_SUBSCRIPTION
            && !old.name.starts_with('_')
            && !old.name.starts_with(LINK_PREFIX);
        let has_subscription = |id: &NodeId| {
            is_distinctive
                && all.iter().any(|new| new.owner == *id && new.name == old.name && new.realm == old.realm)
        };
        let is_replacement = |(id, name): &(&NodeId, &String)| {
            let is_namesake = old.owner_name.as_ref() == Some(*name);
            is_namesake && is_chosen_name(name) && !is_marked(id)
                || held_key && holds_key(id) && (is_namesake || has_subscription(id))
        };
        let mut candidates = members.iter().filter(|(id, _)| old.messages > 0 || **id == self.node_id());
        candidates.find(is_replacement).map(|(id, _)| *id)
    }
}

/// Returns whether publishers still store messages for a subscription whose node is absent.
fn is_orphaned(backlog: &Backlog) -> bool {
    !backlog.is_local
        && !backlog.is_active
        && backlog.idle >= REPLACED_AFTER
        && !backlog.is_expired()
        && backlog.parked.is_none()
        && backlog.moved_to.is_none()
        && !backlog.patterns.is_empty()
}

fn outlook(backlog: Backlog, replaced_by: Option<String>) -> BacklogOutlook {
    let mut outlook = BacklogOutlook::default();
    outlook.bytes = backlog.bytes;
    outlook.bytes_max = backlog.bytes_max;
    outlook.drops_oldest = backlog.when_full == WhenFull::DropOldest;
    outlook.idle = backlog.idle;
    outlook.expiry = backlog.expiry;
    // Any node can announce a subscription that this one forbids.
    let is_relevant =
        |parked: &Parked| *parked != Parked::Forbidden || backlog.is_local || backlog.messages > 0;
    outlook.parked = backlog.parked.filter(is_relevant).map(Parked::explanation);
    outlook.remedy = replaced_by.as_ref().map_or_else(|| backlog.remedy(), |new| backlog.redirection(new));
    outlook.replaced_by = replaced_by;
    outlook.is_for_sessions = backlog.name == GATEWAY_SUBSCRIPTION;
    outlook.facts = BacklogFacts {
        owner: (!backlog.is_local).then_some(backlog.owner),
        messages: backlog.messages,
        age: backlog.age.unwrap_or_default(),
        is_full: backlog.is_full && !backlog.is_expired(),
        name: backlog.name,
    };
    outlook
}

fn loss_facts(loss: Loss) -> LossFacts {
    let mut facts = LossFacts::default();
    facts.name = loss.name;
    facts.messages = loss.messages;
    facts.explanation = loss.reason.explanation();
    facts
}

fn replacement_warnings(node: &Node) -> Vec<HealthFinding> {
    let advice = "check the site's history for a gap; `macula_ctl durable losses --clear` ends this warning";
    node.inner.sites.warnings().into_iter().map(|it| Finding::warning(name::DURABLE, it, advice)).collect()
}
