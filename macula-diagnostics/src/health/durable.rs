//! The health check of durable subscriptions and the outbox.

use std::time::Duration;

use macula_proto::NodeId;

use super::{HealthFinding, name};
use crate::Finding;
use crate::text::{count, expiry_forecast, fill_forecast, list, rough_duration};

/// Age above which a backlog for another node is reported.
const OUTBOX_AGE_MAX: Duration = Duration::from_secs(3_600);

/// Status of the messages that a node holds for one durable subscription.
#[derive(Clone, Debug, Default)]
pub struct BacklogFacts {
    /// The subscription's name.
    pub name: String,
    /// The subscribing node, or `None` for this node.
    pub owner: Option<NodeId>,
    /// Number of queued messages.
    pub messages: u64,
    /// Age of the oldest queued message, or zero if there is none.
    pub age: Duration,
    /// Whether new messages are being refused.
    pub is_full: bool,
}

/// A backlog with its limits.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BacklogOutlook {
    /// The backlog's current state.
    pub facts: BacklogFacts,
    /// Size of the queued messages.
    pub bytes: u64,
    /// The size at which the backlog is full.
    pub bytes_max: u64,
    /// Whether it then drops its oldest messages, instead of refusing new ones.
    pub drops_oldest: bool,
    /// The time for which it has been unused.
    pub idle: Duration,
    /// The value of `idle` at which it expires.
    pub expiry: Duration,
    /// The reason why it is parked, if it is.
    pub parked: Option<&'static str>,
    /// The node that seems to have replaced the absent subscribing node, as a phrase such as "this node".
    pub replaced_by: Option<String>,
    /// Whether it holds the messages for a gateway's persistent sessions.
    pub is_for_sessions: bool,
    /// The advice for an operator if it does not drain.
    pub remedy: String,
}

/// Messages that were lost for one destination and one reason.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LossFacts {
    /// The name of the subscription or the client, or empty for the sum of several.
    pub name: String,
    /// Number of lost messages.
    pub messages: u64,
    /// A clause that gives the cause.
    pub explanation: &'static str,
}

/// The state of a node's durable delivery.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DurableFacts {
    /// The backlog of each durable subscription that the node knows.
    pub backlogs: Vec<BacklogOutlook>,
    /// The losses that no operator has cleared.
    pub losses: Vec<LossFacts>,
    /// The space that all backlogs use together.
    pub bytes: u64,
    /// The space that they may use.
    pub bytes_max: u64,
    /// Whether the disk determines `bytes_max`.
    pub is_limited_by_disk: bool,
    /// The error of the last write, if it failed.
    pub disk_error: Option<String>,
}

/// Returns the first of the [`durable_findings`] for backlogs whose limits are unknown.
pub fn durable_delivery(backlogs: &[BacklogFacts], disk_error: Option<&str>) -> Option<HealthFinding> {
    let outlook = |facts: &BacklogFacts| BacklogOutlook {
        facts: facts.clone(),
        remedy: "start its node and its consumer, or delete it".into(),
        ..BacklogOutlook::default()
    };
    let backlogs = backlogs.iter().map(outlook).collect();
    let facts =
        DurableFacts { backlogs, disk_error: disk_error.map(String::from), ..DurableFacts::default() };
    durable_findings(&facts).into_iter().next()
}

/// Reports each kind of problem, or else the number of queued messages. The result is empty if the node knows no
/// durable subscription and has no problem.
pub fn durable_findings(facts: &DurableFacts) -> Vec<HealthFinding> {
    let disk = facts.disk_error.as_ref().map(|error| {
        let message = format!("durable messages cannot be stored on this node's disk: {error}");
        Finding::failure(name::DURABLE, message, "check that the disk is writable and has free space")
    });
    let mut backlogs: Vec<&BacklogOutlook> = facts.backlogs.iter().collect();
    macula_proto::sort::by_key(&mut backlogs, |backlog| std::cmp::Reverse(backlog.bytes));
    // A disk error makes all backlogs count as full.
    let problems = PROBLEMS.iter().filter(|_| disk.is_none()).filter_map(|problem| {
        let found = backlogs.extract_if(.., |backlog| problem(backlog).is_some()).collect::<Vec<_>>();
        let largest = found.first()?;
        let mut message = format!("the backlog of {} {}", describe(&largest.facts), problem(largest)?);
        if found.len() > 1 {
            message.push_str(&format!("; `macula_ctl durable list --all` shows {} more", found.len() - 1));
        }
        Some(Finding::warning(name::DURABLE, message, largest.remedy.clone()))
    });
    let problems: Vec<HealthFinding> = problems.collect();
    let mut findings: Vec<HealthFinding> =
        disk.into_iter().chain(problems).chain(crowded_log(facts)).chain(losses(&facts.losses)).collect();
    if findings.is_empty() && !facts.backlogs.is_empty() {
        let messages: u64 = facts.backlogs.iter().map(|backlog| backlog.facts.messages).sum();
        let messages = count(messages, "message", "messages");
        let subscriptions = count(facts.backlogs.len(), "durable subscription", "durable subscriptions");
        findings.push(Finding::ok(name::DURABLE, format!("{messages} queued for {subscriptions}")));
    }
    findings
}

/// The checks of a single backlog, most urgent first. Each returns the rest of a sentence about it.
const PROBLEMS: [fn(&BacklogOutlook) -> Option<String>; 7] =
    [parked, full, filling, expiring, stranded_subscription, stranded, old];

fn parked(backlog: &BacklogOutlook) -> Option<String> {
    let messages = count(backlog.facts.messages, "message", "messages");
    Some(format!("is parked with {messages}, because {}", backlog.parked?))
}

fn full(backlog: &BacklogOutlook) -> Option<String> {
    let outcome = if backlog.drops_oldest { "dropped" } else { "refused or dropped" };
    backlog.facts.is_full.then(|| format!("is full, so new messages are {outcome}"))
}

fn filling(backlog: &BacklogOutlook) -> Option<String> {
    let outcome =
        if backlog.drops_oldest { "its oldest messages are dropped" } else { "publishers are refused" };
    let forecast = fill_forecast(backlog.bytes, backlog.bytes_max, backlog.facts.age)?;
    Some(format!("{forecast}; at the limit, {outcome}"))
}

fn expiring(backlog: &BacklogOutlook) -> Option<String> {
    expiry_forecast(backlog.facts.messages, backlog.idle, backlog.expiry)
}

/// Reports subscriptions apart from sessions, since their remedies differ.
fn stranded_subscription(backlog: &BacklogOutlook) -> Option<String> {
    stranded(backlog).filter(|_| !backlog.is_for_sessions)
}

fn stranded(backlog: &BacklogOutlook) -> Option<String> {
    let successor = backlog.replaced_by.as_ref()?;
    let extent = match backlog.facts.messages {
        0 => "on its publishers".into(),
        messages => format!("with {}", count(messages, "message", "messages")),
    };
    Some(format!(
        "is stranded {extent}, because that node is absent and {successor} seems to have replaced it"
    ))
}

fn old(backlog: &BacklogOutlook) -> Option<String> {
    let BacklogFacts { owner, age, .. } = backlog.facts;
    (owner.is_some() && age > OUTBOX_AGE_MAX)
        .then(|| format!("has been in the outbox for {}", rough_duration(age)))
}

fn crowded_log(facts: &DurableFacts) -> Option<HealthFinding> {
    let largest = facts.backlogs.iter().filter(|it| it.facts.messages > 0).max_by_key(|it| it.bytes)?;
    let forecast = fill_forecast(facts.bytes, facts.bytes_max, largest.facts.age)?;
    let (limit, relief) = match facts.is_limited_by_disk {
        true => ("the free space on the disk", "free some disk space"),
        false => ("`durable.bytes_max`", "raise the limit"),
    };
    let message = format!("the space for all backlogs, which {limit} determines, {forecast}");
    let advice =
        format!("{relief}. The largest backlog is that of {}: {}", describe(&largest.facts), largest.remedy);
    Some(Finding::warning(name::DURABLE, message, advice))
}

fn losses(losses: &[LossFacts]) -> Option<HealthFinding> {
    let total = losses.iter().map(|loss| loss.messages).reduce(u64::saturating_add)?;
    let describe = |loss: &LossFacts| match loss.name.as_str() {
        "" => format!("{} for others because {}", loss.messages, loss.explanation),
        name => format!("{} for `{name}` because {}", loss.messages, loss.explanation),
    };
    let described: Vec<String> = losses.iter().map(describe).collect();
    let message = format!("{} lost: {}", count(total, "message was", "messages were"), list(&described));
    let advice = "`macula_ctl durable losses` lists them, and with `--clear` also ends this warning";
    Some(Finding::warning(name::DURABLE, message, advice))
}

fn describe(backlog: &BacklogFacts) -> String {
    match backlog.owner {
        Some(owner) => format!("durable subscription `{}` on node {}", backlog.name, owner.short()),
        None => format!("durable subscription `{}` on this node", backlog.name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Severity;

    #[test]
    fn disk_errors_fail_and_full_or_old_backlogs_warn() {
        let severity = |backlog: BacklogFacts| durable_delivery(&[backlog], None).unwrap().severity;
        let owner: Option<NodeId> = Some("a".repeat(52).parse().unwrap());
        let age = OUTBOX_AGE_MAX * 2;
        assert_eq!(durable_delivery(&[], None), None);
        assert_eq!(durable_delivery(&[], Some("no space")).unwrap().severity, Severity::Failure);
        assert_eq!(severity(BacklogFacts { is_full: true, ..BacklogFacts::default() }), Severity::Warning);
        assert_eq!(severity(BacklogFacts { owner, age, ..BacklogFacts::default() }), Severity::Warning);
        assert_eq!(severity(BacklogFacts { owner, ..BacklogFacts::default() }), Severity::Ok);
        assert_eq!(severity(BacklogFacts { age, ..BacklogFacts::default() }), Severity::Ok, "it is local");
    }

    fn messages(backlogs: Vec<BacklogOutlook>, losses: Vec<LossFacts>) -> Vec<String> {
        let findings = durable_findings(&DurableFacts { backlogs, losses, ..DurableFacts::default() });
        findings.into_iter().filter(|it| it.severity != Severity::Ok).map(|it| it.message).collect()
    }

    #[test]
    fn a_limit_is_announced_at_three_quarters_with_the_time_that_is_left() {
        let age = Duration::from_secs(9 * 3_600);
        let facts = BacklogFacts { name: "archive".into(), messages: 5, age, ..BacklogFacts::default() };
        let at = |bytes| BacklogOutlook { facts: facts.clone(), bytes, bytes_max: 100, ..Default::default() };
        assert!(messages(vec![at(74)], Vec::new()).is_empty());
        let [message] = &messages(vec![at(75), at(75)], Vec::new())[..] else {
            panic!("one finding for both")
        };
        assert!(message.contains("75 % of its limit, and will reach it in about 3 hours"), "{message}");

        let idle = |days: u64| BacklogOutlook {
            idle: Duration::from_secs(days * 86_400),
            expiry: Duration::from_secs(30 * 86_400),
            ..at(1)
        };
        assert!(messages(vec![idle(22)], Vec::new()).is_empty());
        assert!(messages(vec![idle(23)], Vec::new())[0].ends_with("expires with 5 messages in 7 days"));
    }

    #[test]
    fn a_loss_is_reported_without_its_backlog() {
        let loss = LossFacts { name: "archive".into(), messages: 3, explanation: "it expired" };
        assert_eq!(
            messages(Vec::new(), vec![loss]),
            ["3 messages were lost: 3 for `archive` because it expired"]
        );
    }
}
