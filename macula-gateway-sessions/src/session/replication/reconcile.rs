//! Reports to another gateway the events that it missed while the two could not reach each other.
//!
//! | Part of the report | Effect on the receiver |
//! |---|---|
//! | connections | Gives up the sessions for which it has a lower epoch |
//! | wills | Disconnects those clients, so that they announce themselves again, and discards their restored wills |
//! | topics | Disconnects the clients that relied on live delivery of these messages, and refreshes retained values |

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula::authorization::Right;
use macula::gateway::SESSIONS_PROCEDURE;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula::rpc::CallError;
use macula::{CallRequest, Error, Name, Node, NodeId};
use macula_proto::erase::boxed;
use tokio::time::{Instant, sleep_until};

use super::Replication;
use super::note::{NamedClaim, Report, Request};
use super::trust::Gateway;
use crate::protocol::{Due, Excerpt, Processed};
use crate::session::{Session, Sessions};

/// Maximum number of connections per request.
const CLAIMS_MAX: usize = 256;

/// Maximum number of topics that are listed individually.
const TOPICS_MAX: usize = 256;

/// Timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The times at which a report for an unrelated gateway is checked against its subscriptions. It is dropped after the last.
const HOLD_CHECKS: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(4), Duration::from_secs(19), Duration::from_secs(60)];

/// Time within which a restarted gateway gets the reports of the gateways that it can reach.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(3);

/// Age below which a backlog counts as ordinary traffic.
const BACKLOG_AGE_MAX: Duration = Duration::from_secs(2);

impl Replication {
    /// Starts sending the reports that are due.
    pub(super) fn reconcile(&self, sessions: &Sessions) {
        let due = self.0.lapses.with(|lapses| lapses.due(self.uptime()));
        for due in due {
            let replication = self.clone();
            let sessions = sessions.clone();
            tokio::spawn(boxed(async move {
                let processed = if replication.is_foreign(&due.gateway) {
                    replication.report_to_foreign(&due).await
                } else if !replication.is_unrelated(&due.gateway) {
                    send_report(&replication.0.node, &sessions, &due).await
                } else if replication.turns_out_to_concern(&due).await {
                    replication.0.lapses.with(|lapses| lapses.postponed(&due));
                    return replication.0.has_newcomer.notify_one();
                } else {
                    Processed::All
                };
                if processed != Processed::All {
                    replication.relate(due.gateway);
                }
                replication.0.lapses.with(|lapses| lapses.reported(&due, processed));
            }));
        }
    }

    /// Reports the missed messages that a gateway beyond a scope's boundary turns out to subscribe to.
    async fn report_to_foreign(&self, due: &Due) -> Processed {
        let node = &self.0.node;
        let may_leave =
            |topic: &Name| node.operator().scope().is_none_or(|it| it.may_leave(it.realm(), topic));
        let parsed =
            due.topics.keys.iter().filter_map(|(topic, age)| Some((topic.parse::<Name>().ok()?, *age)));
        let mut unreported: Vec<_> = parsed.filter(|(topic, _)| may_leave(topic)).collect();
        let mut any = due.topics.any.filter(|_| !self.is_unrelated(&due.gateway));
        let gateway = Gateway::new(node.clone(), due.gateway);
        unreported.retain(|(topic, _)| gateway.is_trusted_with(Right::Subscribe, topic.as_str()));
        let begun = Instant::now();
        // A returning gateway needs time to announce its subscriptions.
        for delay in HOLD_CHECKS {
            if unreported.is_empty() && any.is_none() {
                break;
            }
            if node.closed().run_until_cancelled_owned(sleep_until(begun + delay)).await.is_none() {
                return Processed::Nothing;
            }
            let mut topics = Excerpt { keys: Vec::new(), any: any.take() };
            for (topic, age_ms) in std::mem::take(&mut unreported) {
                match node.operator().proxy().is_subscriber(due.gateway, topic.clone()).await {
                    Ok(Some(true)) => {
                        topics
                            .keys
                            .push((topic.to_string(), age_ms.saturating_add(delay.as_millis() as u64)));
                    }
                    Ok(Some(false)) => unreported.push((topic, age_ms)),
                    _ => return Processed::Nothing,
                }
            }
            topics.shorten(TOPICS_MAX);
            if !topics.is_empty()
                && call(node, due.gateway, Report { topics, ..Report::default() }).await.is_none()
            {
                return Processed::Nothing;
            }
        }
        Processed::All
    }

    /// Holds back the report for an unrelated gateway until that has had time to announce its sessions and
    /// subscriptions. Returns `false` if the report can be dropped.
    async fn turns_out_to_concern(&self, due: &Due) -> bool {
        let mut reviews = self.0.gateways.subscribe();
        let mut listed_at = Instant::now();
        let mut checks_done = 0;
        while let Some(delay) = HOLD_CHECKS.get(checks_done) {
            if !self.is_unrelated(&due.gateway) || !reviews.borrow_and_update().contains(&due.gateway) {
                return true;
            }
            if !self.0.registries.is_listed() {
                listed_at = Instant::now();
                checks_done = 0;
            } else if listed_at.elapsed() >= *delay {
                checks_done += 1;
                if self.may_be_interested(due, checks_done == HOLD_CHECKS.len()).await {
                    self.relate(due.gateway);
                    return true;
                }
                continue;
            }
            if self.0.node.closed().run_until_cancelled_owned(reviews.changed()).await.is_none() {
                return true;
            }
        }
        false
    }

    /// Returns whether the gateway subscribes to one of a report's topics, or the report does not list them all. A
    /// failed lookup counts as a subscription if `is_final` is set.
    async fn may_be_interested(&self, due: &Due, is_final: bool) -> bool {
        if due.wills.any.is_some() || due.topics.any.is_some() {
            return true;
        }
        for topic in due.topics.keys.iter().filter_map(|(topic, _)| topic.parse::<Name>().ok()) {
            let is_subscriber = self.0.node.operator().proxy().is_subscriber(due.gateway, topic).await;
            if is_subscriber.ok().flatten().unwrap_or(is_final) {
                return true;
            }
        }
        false
    }

    /// Applies another gateway's report. Returns `false` if its wills have to be reported again later.
    pub(super) fn on_report(&self, sessions: &Sessions, sender: &Gateway, report: Report) -> bool {
        let Report { claims, wills, topics, request_ms } = report;
        if let Some(period) = request_ms {
            let period = Duration::from_millis(period);
            self.0.lapses.with(|lapses| lapses.requested(&sender.id, period, self.uptime()));
            self.0.has_newcomer.notify_one();
        }
        for NamedClaim { of, claim } in claims {
            if sender.may_change(sessions, &of.name()) {
                self.observe_epoch(claim.epoch);
                sessions.on_claim(sender.id, &of.name(), claim);
            }
        }
        on_missed_messages(sessions, sender, &topics);
        if wills.is_empty() {
            return true;
        }
        let has_caught_up = has_caught_up(sessions, true, BACKLOG_AGE_MAX);
        apply_wills(sessions, sender, &wills, has_caught_up.then(|| self.uptime()));
        has_caught_up
    }
}

/// Applies the part of a report that may cross a scope's boundary.
pub(super) fn on_foreign_report(sessions: &Sessions, sender: &Gateway, Report { mut topics, .. }: Report) {
    if let Some(scope) = sessions.node().operator().scope() {
        topics.keys.retain(|(topic, _)| topic.parse().is_ok_and(|it| scope.may_enter(scope.realm(), &it)));
    }
    on_missed_messages(sessions, sender, &topics);
}

async fn send_report(node: &Node, sessions: &Sessions, due: &Due) -> Processed {
    let gateway = Gateway::new(node.clone(), due.gateway);
    let claims = due.connections.map(|age_max| sessions.claims(age_max)).unwrap_or_default();
    for claims in claims.chunks(CLAIMS_MAX) {
        if call(node, due.gateway, Report { claims: claims.to_vec(), ..Report::default() }).await.is_none() {
            return Processed::Nothing;
        }
    }
    let mut topics = due.topics.clone();
    topics.keys.retain(|(topic, _)| gateway.is_trusted_with(Right::Subscribe, topic));
    topics.shorten(TOPICS_MAX);
    let latest_will = due.wills.keys.iter().map(|(_, age)| *age).chain(due.wills.any).min();
    let holds_wills_back =
        latest_will.is_some_and(|age| !has_caught_up(sessions, false, Duration::from_millis(age)));
    let wills = if holds_wills_back { Excerpt::default() } else { due.wills.clone() };
    // Only request a report if there are sessions, so that an idle gateway need not connect to all the others.
    let request_ms =
        due.request.filter(|_| !sessions.host().is_empty()).map(|period| period.as_millis() as u64);
    let mut took_wills = true;
    if !topics.is_empty() || !wills.is_empty() || request_ms.is_some() {
        match call(node, due.gateway, Report { claims: Vec::new(), wills, topics, request_ms }).await {
            Some(answer) => took_wills = answer,
            None => return Processed::Nothing,
        }
    }
    if took_wills && !holds_wills_back { Processed::All } else { Processed::AllButWills }
}

/// Sends a report, and returns the result of [`Replication::on_report`].
async fn call(node: &Node, to: NodeId, report: Report) -> Option<bool> {
    let request = CallRequest::new(SESSIONS_PROCEDURE.parse().ok()?).realm(node.realm()).to(to);
    let request = request.payload(Request::Report(report).to_bytes()).timeout(TIMEOUT);
    match node.call_with(request).await {
        Ok(reply) => serde_json::from_slice(&reply.payload).ok(),
        // An older release does not know this request.
        Err(Error::Call(CallError::Handler(_))) => Some(true),
        Err(_) => None,
    }
}

/// Returns whether all messages older than `age` have been delivered. Checks this gateway's own backlog if
/// `is_local` is set, and otherwise its backlogs for reachable gateways.
///
/// A will message still in a backlog would arrive after the client's next announcement.
fn has_caught_up(sessions: &Sessions, is_local: bool, age: Duration) -> bool {
    let routed = if is_local { sessions.inbox().deferred() } else { 0 };
    let backlogs = sessions.node().operator().backlogs().into_iter();
    let mut backlogs = backlogs.filter(|backlog| backlog.is_local == is_local && backlog.messages > routed);
    !backlogs
        .any(|backlog| backlog.name == GATEWAY_SUBSCRIPTION && backlog.is_active && backlog.age >= Some(age))
}

/// Disconnects the clients that have missed a QoS 1 or 2 message on one of `topics`, and refreshes retained values.
fn on_missed_messages(sessions: &Sessions, sender: &Gateway, topics: &Excerpt<String>) {
    sessions.router().has_missed.fetch_or(!topics.is_empty(), Relaxed);
    let namespace = &sessions.router().namespace;
    let is_durable = sessions.inbox().is_in_use();
    let disconnect = |session: &Session, age_ms: u64| {
        let mut state = session.state.lock();
        if state.presence.elapsed() > Duration::from_millis(age_ms) && !(is_durable && state.is_persistent())
        {
            state.missed_message();
        }
    };
    for (topic, age_ms) in &topics.keys {
        let Ok(name) = topic.parse::<Name>() else { continue };
        let local = namespace.local_name(&name);
        if *namespace.key(&local) == name && sender.is_trusted_with(Right::Publish, topic) {
            let audience = sessions.router().audience(&local);
            let reliable = audience.iter().filter(|recipient| recipient.is_reliable());
            for session in reliable.filter_map(Session::of) {
                disconnect(session, *age_ms);
            }
        }
    }
    let Some(age_ms) = topics.any else { return };
    for session in sessions.all() {
        let is_reliable = session.state.lock().subscriptions.has_durable();
        if is_reliable && sender.may_change(sessions, &session.name) {
            disconnect(&session, age_ms);
        }
    }
}

/// Returns whether a client with a retained will has probably announced itself before this gateway could see that will. A
/// clock that is behind, as on a board that starts without its uplink, then leaves the will as the retained value.
fn has_announced_unseen(session: &Session) -> bool {
    let state = session.state.lock();
    state.will.as_ref().is_some_and(|will| will.message.retain) && state.presence.elapsed() > REPORT_DELAY_MAX
}

/// Discards the restored wills that the sender has already published, and disconnects the clients whose wills it has
/// published within `period`.
fn apply_wills(sessions: &Sessions, sender: &Gateway, wills: &Excerpt<u64>, period: Option<Duration>) {
    let is_recent = |age_ms: u64| Some(Duration::from_millis(age_ms)) <= period;
    let mut ages: BTreeMap<u64, u64> = BTreeMap::new();
    for &(name, age_ms) in &wills.keys {
        ages.entry(name).and_modify(|latest| *latest = age_ms.min(*latest)).or_insert(age_ms);
    }
    for session in sessions.all() {
        let age_ms = ages.get(&session.name.digest()).copied();
        let is_affected = age_ms.is_some_and(is_recent)
            || (age_ms.is_some() && period.is_some() && has_announced_unseen(&session))
            || (wills.any.is_some_and(is_recent) && session.state.lock().will.is_some());
        if (age_ms.is_none() && !is_affected) || !sender.may_change(sessions, &session.name) {
            continue;
        }
        if let Some(age_ms) = age_ms {
            sessions.on_will_published(&session, age_ms);
        }
        if is_affected {
            sessions.router().has_wrong_will.store(true, Relaxed);
            session.state.lock().force_reconnect();
        }
    }
}
