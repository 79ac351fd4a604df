//! Collects the facts about backlogs and losses.

use macula_diagnostics::health::{
    BacklogFacts, BacklogOutlook, DurableFacts, HealthFinding, LossFacts, durable_findings,
};
use macula_stream::{Backlog, Loss, Parked, WhenFull};

use crate::Node;

impl Node {
    pub(super) fn durable_checks(&self) -> Vec<HealthFinding> {
        let durable = &self.inner.core.durable;
        let usage = durable.usage();
        let mut backlogs = durable.backlogs();
        // An operator has given these up.
        backlogs.retain(|backlog| backlog.parked != Some(Parked::Stopped));
        let mut facts = DurableFacts::default();
        facts.backlogs = backlogs.into_iter().map(outlook).collect();
        facts.losses = durable.losses().into_iter().map(loss_facts).collect();
        facts.bytes = usage.bytes;
        facts.bytes_max = usage.bytes_max;
        facts.is_limited_by_disk = usage.is_limited_by_disk;
        facts.disk_error = durable.storage_error();
        durable_findings(&facts)
    }
}

fn outlook(backlog: Backlog) -> BacklogOutlook {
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
    outlook.remedy = backlog.remedy();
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
