//! Tracks the periods in which other gateways may have missed this one's connections, wills and messages.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::time::Duration;

use macula::{Name, NodeId};

use super::report_log::{Excerpt, ReportLog, Unreported};

/// Upper bound on the time between a gateway becoming unreachable and this one noticing.
const DETECTION_DELAY: Duration = Duration::from_secs(15);

/// Time within which a restarted gateway finds the gateways that it can reach.
const DISCOVERY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of keys in a [`Journal`].
const KEYS_MAX: usize = 4_096;

/// Time after which an absent gateway is forgotten.
const ABSENCE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

#[derive(Debug, Default)]
pub struct Lapses {
    gateways: BTreeMap<NodeId, Gateway>,
    /// Start of the period that each node last requested a report for. A request can arrive before its
    /// gateway is discovered.
    requests: BTreeMap<NodeId, Duration>,
    /// Topics of all QoS 1 and 2 messages.
    published: Journal<Name>,
    /// Topics of the QoS 1 and 2 messages whose subscribers could not be resolved.
    unresolved: Journal<Name>,
    /// Hashed names of the sessions whose wills were published.
    wills: Journal<u64>,
    /// The events that have to survive a restart, unlike the journals.
    report_log: ReportLog,
}

#[derive(Debug, Default)]
struct Gateway {
    instance: u64,
    /// Time of the first contact with the gateway, which its restarts do not reset.
    met_at: Duration,
    absent_since: Option<Duration>,
    lapse: Lapse,
    /// Times up to which wills and unresolved messages have been reported to the remote gateway.
    wills_reported: Duration,
    unresolved_reported: Duration,
    /// When the latest report of connections was compiled.
    connections_reported: Option<Duration>,
    is_reporting: bool,
    /// Time by which the messages that the gateway has yet to confirm are known to have arrived or not.
    doubted_until: Option<Duration>,
}

/// Start of the period that must be reported to a gateway, for each kind of event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Lapse {
    connections: Option<Duration>,
    wills: Option<Duration>,
    messages: Option<Duration>,
    /// Start of the period that the other gateway must report back on.
    request: Option<Duration>,
}

/// The latest time at which each key occurred.
#[derive(Debug)]
struct Journal<K> {
    times: HashMap<K, Duration>,
    /// When the journal last overflowed and was cleared.
    overflowed: Option<Duration>,
}

/// A report that is due. Pass it to [`Lapses::reported`] afterwards.
#[derive(Debug)]
pub struct Due {
    pub gateway: NodeId,
    /// Connections of at most this age have to be reported.
    pub connections: Option<Duration>,
    /// Length of the period that the other gateway must report back on.
    pub request: Option<Duration>,
    pub wills: Excerpt<u64>,
    pub topics: Excerpt<String>,
    lapse: Lapse,
    at: Duration,
}

/// The parts of a report that a gateway has processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Processed {
    Nothing,
    AllButWills,
    All,
}

impl Lapses {
    /// Creates a tracker that also reports the events that the previous run left unreported.
    pub(crate) fn restore(unreported: BTreeMap<NodeId, Unreported>) -> Self {
        Self { report_log: ReportLog::restore(unreported), ..Self::default() }
    }

    pub(crate) const fn report_log(&self) -> &ReportLog {
        &self.report_log
    }

    pub fn published(&mut self, topic: &Name, now: Duration) {
        self.report_log.add_topic(topic.as_str(), false);
        if !self.report_log.unreported().is_empty() {
            self.published.record(topic, now);
        }
    }

    pub fn will_published(&mut self, session: u64, now: Duration) {
        self.wills.record(&session, now);
        self.report_log.add_will(session, false);
    }

    /// Records a will that may have been overtaken by the messages of its client's next connection.
    pub fn will_was_late(&mut self, session: u64, now: Duration) {
        self.will_published(session, now);
        self.report_log.add_will(session, true);
        let lapse = Lapse { wills: Some(now.saturating_sub(Duration::from_nanos(1))), ..Lapse::default() };
        self.gateways.values_mut().for_each(|gateway| gateway.lapse.extend(lapse));
    }

    /// Records that `node`, or any node if it is `None`, may have missed a message.
    pub fn missed(&mut self, topic: &Name, node: Option<NodeId>, now: Duration) {
        let Some(node) = node else {
            self.report_log.add_topic(topic.as_str(), true);
            return self.unresolved.record(topic, now);
        };
        let messages = Some(now.saturating_sub(DETECTION_DELAY));
        self.extend(&node, Lapse { messages, ..Lapse::default() });
        self.begin_lapse(&node, now);
    }

    /// Records that a message was acknowledged without an answer from `node`. It is reported if this gateway restarts before
    /// the outcome is known.
    pub(crate) fn doubted(&mut self, node: &NodeId, now: Duration) {
        let Some(gateway) = self.gateways.get_mut(node) else { return };
        gateway.doubted_until = Some(now + DETECTION_DELAY);
        self.begin_lapse(node, now);
    }

    /// Records that a client was served although `gateway` did not answer.
    pub fn unanswered(&mut self, gateway: &NodeId, now: Duration) {
        let since = Some(now.saturating_sub(DETECTION_DELAY));
        self.extend(gateway, Lapse { connections: since, request: since, ..Lapse::default() });
        self.begin_lapse(gateway, now);
    }

    /// Records a connection that has waited for other gateways from `begun` on. Reports from that period lack it.
    pub(crate) fn connected_late(&mut self, begun: Duration) {
        for gateway in self.gateways.values_mut().filter(|it| it.connections_reported >= Some(begun)) {
            gateway.lapse.extend(Lapse { connections: Some(begun), ..Lapse::default() });
        }
    }

    /// Records that `gateway` may share a session with this one, and that neither could know it after `since`.
    pub(crate) fn rival_found(&mut self, gateway: &NodeId, since: Duration) {
        let since = Some(since.saturating_sub(DETECTION_DELAY));
        self.extend(gateway, Lapse { connections: since, wills: since, request: since, messages: None });
    }

    /// Records that `gateway` asks for a report on the last `period`.
    pub fn requested(&mut self, gateway: &NodeId, period: Duration, now: Duration) {
        if self.requests.len() >= KEYS_MAX {
            self.requests.clear();
        }
        self.requests.insert(*gateway, now.saturating_sub(period));
        if let Some(gateway) = self.gateways.get_mut(gateway) {
            gateway.lapse.extend(Lapse::requested(now.saturating_sub(period), gateway.met_at));
        }
    }

    fn extend(&mut self, gateway: &NodeId, lapse: Lapse) {
        if let Some(gateway) = self.gateways.get_mut(gateway) {
            gateway.lapse.extend(lapse);
        }
    }

    /// Starts recording events in the report log for a gateway that may be unreachable, including those that occurred
    /// before this was noticed.
    fn begin_lapse(&mut self, id: &NodeId, now: Duration) {
        let Some(gateway) = self.gateways.get(id) else { return };
        if self.report_log.begin_lapse(id) {
            let since = now.saturating_sub(DETECTION_DELAY);
            let wills = self.wills.since(Some(since.max(gateway.wills_reported)), now, |session| *session);
            let topics = self.published.since(Some(since), now, Name::to_string);
            self.report_log.add(id, &wills, &topics);
        }
    }

    /// Replaces the live gateways, each given with its instance. Returns whether one has appeared or returned.
    pub fn update(&mut self, live: &BTreeMap<NodeId, u64>, now: Duration) -> bool {
        let mut restarted: BTreeMap<NodeId, Gateway> = BTreeMap::new();
        self.gateways.retain(|id, gateway| match live.get(id) {
            Some(instance) if *instance == gateway.instance => true,
            Some(_) => {
                restarted.insert(*id, std::mem::take(gateway));
                false
            }
            None => now.saturating_sub(*gateway.absent_since.get_or_insert(now)) < ABSENCE_MAX,
        });
        let is_present = |id| self.gateways.get(id).is_some_and(|gateway| gateway.absent_since.is_none());
        let has_newcomer = !live.keys().all(is_present);
        for (id, instance) in live {
            // A new gateway may have been running for a while on the other side of a partition.
            let met_at = restarted.get(id).map_or(now, |earlier| earlier.met_at);
            let requested = self.requests.get(id).map(|since| Lapse::requested(*since, met_at));
            // A gateway that only the previous run has seen was absent since the start.
            let was_absent = now > DISCOVERY_DELAY
                && !restarted.contains_key(id)
                && self.report_log.unreported().contains_key(id);
            let messages = was_absent.then_some(Duration::ZERO);
            let gateway = self.gateways.entry(*id).or_insert_with(|| Gateway {
                instance: *instance,
                met_at,
                lapse: Lapse { request: Some(Duration::ZERO), messages, ..requested.unwrap_or_default() },
                ..Gateway::default()
            });
            // A restarted gateway must not repeat the wills that were published in its absence.
            let wills = restarted
                .get(id)
                .and_then(|it| it.absent_since)
                .map(|since| since.saturating_sub(DETECTION_DELAY));
            gateway.lapse.extend(Lapse { wills, ..Lapse::default() });
            if let Some(absent_since) = gateway.absent_since.take() {
                let since = Some(absent_since.saturating_sub(DETECTION_DELAY));
                gateway.lapse.extend(Lapse {
                    connections: since,
                    wills: since,
                    messages: since,
                    request: since,
                });
            }
        }
        self.report_log.include(live.keys());
        // A gateway that only the previous run has seen counts as absent since the start.
        self.report_log.retain(|id| self.gateways.contains_key(id) || now < ABSENCE_MAX);
        let absent: Vec<NodeId> = self.gateways.keys().copied().filter(|id| !live.contains_key(id)).collect();
        for id in &absent {
            self.begin_lapse(id, now);
        }
        has_newcomer
    }

    /// Returns whether a previously seen gateway is absent.
    pub fn has_absent(&self) -> bool {
        self.gateways.values().any(|gateway| gateway.absent_since.is_some())
    }

    /// Returns the reports to send now. A gateway gets one at a time.
    pub fn due(&mut self, now: Duration) -> Vec<Due> {
        let mut due = Vec::new();
        for (id, gateway) in &mut self.gateways {
            if gateway.absent_since.is_some() || gateway.is_reporting {
                continue;
            }
            let lapse = std::mem::take(&mut gateway.lapse);
            let has_doubt_ended = gateway.doubted_until.take_if(|until| *until <= now).is_some();
            let (mut wills, mut topics) = self.report_log.restored(id, now);
            topics.merge(self.unresolved.since(Some(gateway.unresolved_reported), now, Name::to_string));
            if lapse == Lapse::default() && topics.is_empty() && wills.is_empty() {
                if has_doubt_ended {
                    self.report_log.end_lapse(id);
                }
                continue;
            }
            topics.merge(self.published.since(lapse.messages, now, Name::to_string));
            let wills_since = lapse.wills.map(|since| since.max(gateway.wills_reported));
            wills.merge(self.wills.since(wills_since, now, |session| *session));
            gateway.is_reporting = true;
            gateway.connections_reported = lapse.connections.map(|_| now).or(gateway.connections_reported);
            due.push(Due {
                gateway: *id,
                connections: lapse.connections.map(|since| now.saturating_sub(since)),
                request: lapse.request.map(|since| now.saturating_sub(since)),
                wills,
                topics,
                lapse,
                at: now,
            });
        }
        due
    }

    /// Makes a report due again that was not sent, so that its ages are up to date.
    pub(crate) fn postponed(&mut self, report: &Due) {
        if let Some(gateway) = self.gateways.get_mut(&report.gateway) {
            gateway.is_reporting = false;
            gateway.lapse.extend(report.lapse);
        }
    }

    /// Completes a report. The parts that were not processed become due again.
    pub fn reported(&mut self, report: &Due, processed: Processed) {
        let Some(gateway) = self.gateways.get_mut(&report.gateway) else { return };
        gateway.is_reporting = false;
        if processed == Processed::Nothing {
            self.report_log.add(&report.gateway, &report.wills, &report.topics);
            return gateway.lapse.extend(report.lapse);
        }
        self.report_log.restored_were_reported(&report.gateway, processed == Processed::All);
        gateway.unresolved_reported = report.at;
        if processed == Processed::AllButWills {
            self.report_log.add(&report.gateway, &report.wills, &Excerpt::default());
            return gateway.lapse.extend(Lapse { wills: report.lapse.wills, ..Lapse::default() });
        }
        if report.lapse.wills.is_some() {
            gateway.wills_reported = report.at;
        }
        if gateway.absent_since.is_none()
            && gateway.doubted_until.is_none()
            && gateway.lapse == Lapse::default()
        {
            self.report_log.end_lapse(&report.gateway);
        }
    }
}

impl Lapse {
    /// Returns the lapse of a gateway that asks for the events after `since`, and was first seen at `met_at`.
    fn requested(since: Duration, met_at: Duration) -> Self {
        // A new machine that has served clients on its own knows no earlier will, and its clock may be behind them.
        let wills = if met_at > since + DETECTION_DELAY { Duration::ZERO } else { since };
        Self { connections: Some(since), wills: Some(wills), ..Self::default() }
    }

    fn extend(&mut self, other: Self) {
        let earliest = |one: Option<Duration>, other| one.into_iter().chain(other).min();
        self.connections = earliest(self.connections, other.connections);
        self.wills = earliest(self.wills, other.wills);
        self.messages = earliest(self.messages, other.messages);
        self.request = earliest(self.request, other.request);
    }
}

impl<K: Clone + Eq + Hash> Journal<K> {
    fn record(&mut self, key: &K, now: Duration) {
        if let Some(time) = self.times.get_mut(key) {
            *time = now;
            return;
        }
        if self.times.len() >= KEYS_MAX {
            self.times.clear();
            self.overflowed = Some(now);
        }
        self.times.insert(key.clone(), now);
    }

    fn since<T>(&self, since: Option<Duration>, now: Duration, convert: impl Fn(&K) -> T) -> Excerpt<T> {
        let Some(since) = since else { return Excerpt::default() };
        let age = |time: Duration| (time > since).then(|| now.saturating_sub(time).as_millis() as u64);
        let keys = self.times.iter().filter_map(|(key, time)| age(*time).map(|age| (convert(key), age)));
        Excerpt { keys: keys.collect(), any: self.overflowed.and_then(age) }
    }
}

impl<K> Default for Journal<K> {
    fn default() -> Self {
        Self { times: HashMap::new(), overflowed: None }
    }
}

#[cfg(test)]
#[path = "lapses_test.rs"]
mod tests;
