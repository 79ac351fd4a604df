//! Questions about the periods of a history.

use std::ops::Range;
use std::time::Duration;

use crate::deployment::history::{
    ClientRecord, Condition, Connection, Disturbance, History, HostIndex, Message, Role, Topic,
};

/// Time in which two connected nodes exchange a subscription or a backlog.
pub(super) const TRANSFER_TIME: Duration = Duration::from_secs(3);

/// Time in which nodes reconnect after an outage.
pub(super) const RECONNECT_TIME: Duration = Duration::from_secs(40);

/// Time within which a node repeats its failed writes.
const DISK_RETRY_TIME: Duration = Duration::from_secs(6);

/// Time in which a replica syncs a value that it has received.
const SYNC_TIME: Duration = Duration::from_secs(15);

impl History {
    pub(super) fn origin(&self, message: &Message) -> HostIndex {
        self.clients[message.publisher].host
    }

    /// Returns the other node of a host's site.
    pub(super) fn partner(&self, host: HostIndex) -> Option<HostIndex> {
        (0..self.places.len())
            .find(|other| *other != host && self.places[*other].site == self.places[host].site)
    }

    /// Returns whether a host's site has another node, and a fault keeps the two from exchanging messages at a time.
    pub(super) fn is_apart_from_partner(&self, host: HostIndex, at: Duration) -> bool {
        self.stay_apart(host, at..at)
    }

    /// Like [`is_apart_from_partner`](Self::is_apart_from_partner), for a whole period.
    pub(super) fn stay_apart(&self, host: HostIndex, period: Range<Duration>) -> bool {
        let is_late = |partner| self.transferred(host, partner, period.start) > period.end + TRANSFER_TIME;
        self.partner(host).is_some_and(is_late)
    }

    /// Returns whether a client may see a message and subscribes to its topic.
    pub(super) fn wants(&self, client: &ClientRecord, message: &Message) -> bool {
        let is_own = self.places[client.host].site == message.site;
        match client.role {
            Role::Hub => is_own && message.topic != Topic::Forged,
            Role::Valve => is_own && message.topic.is_imported(),
            Role::Backend | Role::Capture => message.topic.is_exported(),
            Role::Archive => message.topic.is_exported() || message.topic.is_imported(),
            Role::Sensor | Role::Control => false,
        }
    }

    /// Returns the connection on which a message was first sent.
    pub(super) fn connection_of(&self, message: &Message) -> &Connection {
        let connections = &self.clients[message.publisher].connections;
        connections.iter().rfind(|it| it.period.start <= message.sent[0]).expect("the client was connected")
    }

    /// Returns the time from which a gateway could publish a message.
    pub(super) fn earliest(&self, message: &Message) -> Duration {
        message.acknowledged.filter(|_| message.is_will).unwrap_or(message.sent[0])
    }

    /// Returns the disturbances of `host` that overlap `period`.
    pub(super) fn during(
        &self,
        host: HostIndex,
        period: Range<Duration>,
    ) -> impl Iterator<Item = &Disturbance> {
        self.disturbances.iter().filter(move |it| {
            let retry_time =
                if it.condition == Condition::FullDisk { DISK_RETRY_TIME } else { Duration::ZERO };
            it.host == host
                && it.period.start <= period.end
                && period.start <= it.period.end.saturating_add(retry_time)
        })
    }

    pub(super) fn had(
        &self,
        host: HostIndex,
        period: Range<Duration>,
        is_meant: impl Fn(Condition) -> bool,
    ) -> bool {
        self.during(host, period).any(|it| is_meant(it.condition))
    }

    /// Returns whether a node that may have held a message before `until` had its clock set, or restarted with a wrong one.
    pub(super) fn is_age_unknown(&self, client: &ClientRecord, message: &Message, until: Duration) -> bool {
        let waiting = message.sent[0]..until;
        let mut hosts = vec![self.origin(message), client.host];
        // A gateway that was down may get the message from the queue of its replica.
        let replica =
            self.partner(client.host).filter(|_| self.had(client.host, waiting.clone(), Condition::is_down));
        let was_set = |it: &Disturbance| {
            it.condition == Condition::WrongClock
                && (waiting.contains(&it.period.start) || waiting.contains(&it.period.end))
        };
        hosts.extend(replica.filter(|replica| self.during(*replica, waiting.clone()).any(was_set)));
        let mut disturbances = hosts.iter().flat_map(|host| self.during(*host, waiting.clone()));
        let has_restarted = hosts.iter().any(|host| self.had(*host, waiting.clone(), Condition::is_down));
        disturbances.any(|Disturbance { condition, period, .. }| {
            *condition == Condition::WrongClock
                && (has_restarted || waiting.contains(&period.start) || waiting.contains(&period.end))
        })
    }

    /// Returns the time by which `to` has stored what `from` had at `since`.
    pub(super) fn transferred(&self, from: HostIndex, to: HostIndex, since: Duration) -> Duration {
        let done = since.saturating_add(if from == to { Duration::ZERO } else { TRANSFER_TIME });
        let is_same_site = self.places[from].site == self.places[to].site;
        let blocked_until = |it: &Disturbance| match it.condition {
            _ if (it.host != from && it.host != to) || it.period.start > done => None,
            Condition::FullDisk => Some(it.period.end.saturating_add(DISK_RETRY_TIME)),
            Condition::WrongClock => None,
            Condition::BadUplink if is_same_site => None,
            _ if from == to => it.condition.is_down().then_some(it.period.end),
            _ => Some(it.period.end.saturating_add(RECONNECT_TIME)),
        };
        match self.disturbances.iter().filter_map(blocked_until).max() {
            Some(until) if until > since => self.transferred(from, to, until),
            _ => done,
        }
    }

    /// Returns the time by which a replica has synced a value that `origin` had at `since`. After an earlier crash, it needs
    /// the value again.
    pub(super) fn synced_at(&self, origin: HostIndex, replica: HostIndex, since: Duration) -> Duration {
        let synced = self.transferred(origin, replica, since).saturating_add(SYNC_TIME);
        let mut disturbances = self.during(replica, since..synced);
        match disturbances.find(|it| it.condition == Condition::Crashed && it.period.start > since) {
            Some(crash) => self.synced_at(origin, replica, crash.period.end),
            None => synced,
        }
    }

    /// Returns the time by which `client` has received a message that `from` had at `since`.
    pub(super) fn delivered(&self, from: HostIndex, client: &ClientRecord, since: Duration) -> Duration {
        let arrival = self.transferred(from, client.host, since);
        let receipt = |connection: &Connection| {
            Some(connection.ready?.max(arrival).saturating_add(Duration::from_secs(1)))
                .filter(|at| *at < connection.period.end)
        };
        client.connections.iter().find_map(receipt).unwrap_or(Duration::MAX)
    }
}
