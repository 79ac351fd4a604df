//! Subscribes to the broker's topics, and adapts to a broker that refuses or ignores that. A sans-IO state machine.

use std::time::Duration;

use macula_mqtt::QoS;
use macula_mqtt::codec::client::{BridgedFilter, describe};
use macula_mqtt::codec::{Outbox, Version};
use tokio::time::Instant;

use super::features::RETRY_AFTER;
use super::mapping::covers;
use super::overdue::{ANSWER_TIMEOUT, Wait};
use super::sender::PACKET_ID_MAX;
use super::topic_text::shown;

/// Number of connections that a subscription must end before it is changed.
const CLOSES_MAX: u8 = 2;

/// Time after which a subscription that has failed at every QoS is tried again.
const GIVEN_UP_FOR: Duration = Duration::from_secs(600);

/// Codes with which a broker may refuse a QoS: an unspecified error, and "QoS not supported".
const MAY_REFUSE_QOS: [u8; 2] = [0x80, 0x9B];

/// The subscriptions of a bridge. They outlive connections.
pub(super) struct Filters {
    version: Version,
    all: Vec<Filter>,
    is_requested: bool,
    /// Whether a connection ended while a SUBACK was outstanding. To find the cause, the next one then begins with
    /// the subscriptions, one at a time.
    is_careful: bool,
}

struct Filter {
    text: String,
    wanted: QoS,
    qos: QoS,
    state: State,
    /// Whether another subscription gets all its messages, which a broker may otherwise send twice.
    is_covered: bool,
    closes: u8,
    /// The time at which to try again with the wanted QoS.
    retry_at: Option<Instant>,
    problem: Option<String>,
}

#[derive(Clone, Copy)]
enum State {
    Unsent,
    Sent(Wait),
    Answered,
    GivenUp,
}

impl Filters {
    pub(super) fn new<'a>(version: Version, wanted: impl Iterator<Item = (&'a str, QoS)>) -> Self {
        let mut all: Vec<Filter> = Vec::new();
        for (text, qos) in wanted {
            match all.iter_mut().find(|filter| filter.text == text) {
                Some(filter) => filter.wanted = filter.wanted.max(qos),
                None => all.push(Filter {
                    text: text.to_owned(),
                    wanted: qos,
                    qos,
                    state: State::Unsent,
                    is_covered: false,
                    closes: 0,
                    retry_at: None,
                    problem: None,
                }),
            }
        }
        all.iter_mut().for_each(|filter| filter.qos = filter.wanted);
        let mut filters = Self { version, all, is_requested: false, is_careful: false };
        filters.update_cover();
        filters
    }

    /// Starts a connection.
    pub(super) fn begin(&mut self, now: Instant) {
        self.is_requested = self.is_careful;
        for filter in &mut self.all {
            if filter.retry_at.is_none_or(|at| at <= now) {
                filter.reset();
            } else if !matches!(filter.state, State::GivenUp) {
                filter.state = State::Unsent;
            }
        }
        self.update_cover();
    }

    /// Lets [`write`](Self::write) subscribe, which also makes the broker send its retained values.
    pub(super) const fn request(&mut self) {
        self.is_requested = true;
    }

    /// Subscribes again, so that the broker sends its retained values again.
    pub(super) fn repeat(&mut self) {
        let answered = self.all.iter_mut().filter(|filter| matches!(filter.state, State::Answered));
        answered.for_each(|filter| filter.state = State::Unsent);
    }

    /// Returns whether a requested subscription has not been answered yet.
    pub(super) fn is_pending(&self) -> bool {
        let is_open =
            |filter: &Filter| !filter.is_covered && matches!(filter.state, State::Unsent | State::Sent(_));
        self.is_requested && self.all.iter().any(is_open)
    }

    /// Returns whether messages must wait, so that they cannot be the cause if the connection ends.
    pub(super) fn blocks_messages(&self) -> bool {
        self.is_careful && self.is_pending()
    }

    /// Returns the QoS of each subscription that matches `topic`.
    pub(super) fn matching(&self, topic: &str) -> Vec<QoS> {
        let active =
            self.all.iter().filter(|filter| !filter.is_covered && !matches!(filter.state, State::GivenUp));
        active.filter(|filter| covers(&filter.text, topic)).map(|filter| filter.qos).collect()
    }

    /// Returns whether the bridge subscribes to exactly this filter.
    pub(super) fn has(&self, text: &str) -> bool {
        self.all.iter().any(|filter| filter.text == text && !filter.is_covered)
    }

    /// Writes the subscriptions that are due, and stops waiting for those that the broker ignores. With `has_session`,
    /// it also ends covered subscriptions that an earlier connection may have made.
    pub(super) fn write(&mut self, has_session: bool, out: &mut Outbox, now: Instant) {
        let mut has_changed = false;
        for filter in &mut self.all {
            match filter.state {
                State::Sent(wait) if wait.is_overdue(now) => {
                    filter.fall_back(QoS::AtLeastOnce, "does not answer", now);
                }
                State::GivenUp if filter.retry_at.is_some_and(|at| at <= now) => filter.reset(),
                _ => continue,
            }
            has_changed = true;
        }
        if has_changed {
            self.update_cover();
        }
        let mut is_waiting = self.waits().next().is_some();
        for (filter, packet_id) in self.all.iter_mut().zip(PACKET_ID_MAX + 1..) {
            if !self.is_requested || !matches!(filter.state, State::Unsent) || (self.is_careful && is_waiting)
            {
                continue;
            }
            if !filter.is_covered {
                out.request_subscription(
                    self.version,
                    packet_id,
                    BridgedFilter { filter: &filter.text, qos: filter.qos },
                );
                filter.state = State::Sent(Wait::new(ANSWER_TIMEOUT, out.len(), now));
                is_waiting = true;
            }
        }
        if self.is_requested && !self.is_pending() {
            self.is_careful = false;
            for (filter, packet_id) in self.all.iter_mut().zip(PACKET_ID_MAX + 1..) {
                if filter.is_covered && matches!(filter.state, State::Unsent) {
                    filter.state = State::Answered;
                    if has_session {
                        out.request_unsubscription(self.version, packet_id, &filter.text);
                    }
                }
            }
        }
    }

    /// Handles a SUBACK.
    pub(super) fn answered(&mut self, packet_id: u16, code: u8, now: Instant) {
        let index = packet_id.checked_sub(PACKET_ID_MAX + 1).map(usize::from);
        let Some(filter) = index.and_then(|index| self.all.get_mut(index)) else { return };
        filter.closes = 0;
        if code < 0x80 {
            filter.state = State::Answered;
            filter.problem = (code < filter.wanted.number()).then(|| {
                format!("the broker allows only QoS {code} for the subscription to `{}`", shown(&filter.text))
            });
            if filter.qos == filter.wanted {
                filter.retry_at = None;
            }
        } else {
            let lowest = if MAY_REFUSE_QOS.contains(&code) { QoS::AtMostOnce } else { filter.qos };
            filter.fall_back(lowest, "refused", now);
            filter.problem.iter_mut().for_each(|problem| *problem = format!("{problem}: {}", describe(code)));
        }
        self.update_cover();
    }

    /// Records that the broker has closed the connection. Returns whether a subscription was the only possible cause.
    pub(super) fn closed(&mut self, now: Instant) -> bool {
        let Some(filter) = self.all.iter_mut().find(|filter| matches!(filter.state, State::Sent(_))) else {
            return false;
        };
        if !std::mem::replace(&mut self.is_careful, true) {
            return false;
        }
        filter.closes += 1;
        if filter.closes >= CLOSES_MAX {
            filter.closes = 0;
            filter.fall_back(QoS::AtMostOnce, "closes the connection on", now);
        }
        true
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.all.iter().filter_map(|filter| filter.problem.clone())
    }

    /// Returns when to call [`write`](Self::write) again at the latest.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        let given_up = self.all.iter().filter(|filter| matches!(filter.state, State::GivenUp));
        self.waits().map(|wait| wait.wake_at(now)).chain(given_up.filter_map(|filter| filter.retry_at)).min()
    }

    pub(super) fn needs_ping(&self, now: Instant) -> bool {
        self.waits().any(|wait| wait.needs_ping(now))
    }

    /// Applies a ping or its answer to the outstanding subscriptions.
    pub(super) fn each_wait(&mut self, apply: impl Fn(&mut Wait)) {
        for filter in &mut self.all {
            if let State::Sent(wait) = &mut filter.state {
                apply(wait);
            }
        }
    }

    fn waits(&self) -> impl Iterator<Item = Wait> {
        self.all
            .iter()
            .filter_map(|filter| if let State::Sent(wait) = filter.state { Some(wait) } else { None })
    }

    fn update_cover(&mut self) {
        for index in 0..self.all.len() {
            let Filter { text, wanted, .. } = &self.all[index];
            let is_wider = |other: &Filter| {
                // A subscription at QoS 0 may be meant to keep the broker from queueing its messages.
                other.text != *text
                    && (*wanted > QoS::AtMostOnce || other.wanted == *wanted)
                    && other.wanted >= *wanted
                    && other.problem.is_none()
                    && covers(&other.text, text)
            };
            let is_covered = self.all.iter().any(is_wider);
            let filter = &mut self.all[index];
            if std::mem::replace(&mut filter.is_covered, is_covered) != is_covered && filter.problem.is_none()
            {
                filter.state = State::Unsent;
            }
        }
    }
}

impl Filter {
    fn reset(&mut self) {
        self.qos = self.wanted;
        self.state = State::Unsent;
        self.retry_at = None;
    }

    /// Subscribes again with a lower QoS, or gives up if that would be below `lowest`.
    fn fall_back(&mut self, lowest: QoS, action: &str, now: Instant) {
        self.problem = Some(format!("the broker {action} the subscription to `{}`", shown(&self.text)));
        match self.qos.number().checked_sub(1).and_then(QoS::of_number).filter(|lower| *lower >= lowest) {
            Some(lower) => {
                self.qos = lower;
                self.state = State::Unsent;
                self.retry_at = Some(now + RETRY_AFTER);
            }
            None => {
                self.state = State::GivenUp;
                self.retry_at = Some(now + GIVEN_UP_FOR);
            }
        }
    }
}
