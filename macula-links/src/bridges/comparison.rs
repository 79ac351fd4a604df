//! Holds back local retained values until it is known whether the broker needs them. A sans-IO state machine.
//!
//! A [lookup](super::lookups) that finds a value settles the question. Silence does not, because a broker may grant a
//! subscription and still withhold its messages. It only means "no value" once the broker has revealed some value of the
//! same mapping. To find that out, the bridge reads back one that it has just sent.

use std::collections::HashMap;

use macula_mqtt::codec::Version;
use tokio::time::Instant;

use super::broker_view::BrokerView;
use super::lookups::{Lookups, Miss, OPEN_MAX};
use super::publication::Publication;

/// A local value that the broker may need.
pub(super) struct Candidate {
    pub(super) value: Publication,
    /// The index of its mapping.
    pub(super) mapping: usize,
    /// Whether it came from the broker, to which it only returns if that has lost everything.
    pub(super) is_imported: bool,
    /// Whether the broker has had it.
    pub(super) is_delivered: bool,
}

/// The conclusion about a [`Candidate`].
pub(super) enum Decision {
    Send(Publication),
    /// The broker has the same value.
    Equal(Publication),
    /// The value has been replaced, or the broker may have a newer one.
    Skip(Publication),
}

/// The comparison of a bridge's values with the broker's. It outlives connections.
pub(super) struct Comparison {
    pub(super) lookups: Lookups,
    /// The purpose of each unfinished lookup, by its topic.
    subjects: HashMap<String, Subject>,
    decisions: Vec<Decision>,
    mappings: Vec<Visibility>,
    has_session: bool,
}

struct Subject {
    mapping: usize,
    /// Digest of the local value when the lookup was requested.
    digest: u64,
    candidate: Option<Candidate>,
    /// Whether the broker has just accepted a value on the topic.
    is_read_back: bool,
}

/// The knowledge of whether the broker reveals the values of one mapping.
#[derive(Clone, Copy, Default)]
struct Visibility {
    /// The latest finding on any connection. The other fields belong to the current one.
    is_visible: Option<bool>,
    is_proven: bool,
    has_read_back: bool,
    lookups: usize,
    /// Whether values were skipped because their silence meant nothing.
    has_doubts: bool,
}

impl Comparison {
    pub(super) fn new(version: Version, mappings: usize) -> Self {
        Self {
            lookups: Lookups::new(version),
            subjects: HashMap::new(),
            decisions: Vec::new(),
            mappings: vec![Visibility::default(); mappings],
            has_session: false,
        }
    }

    /// Starts a connection, which compares all values anew.
    pub(super) fn begin(&mut self, has_session: bool, now: Instant) {
        self.has_session = has_session;
        self.lookups.begin(has_session, now);
        let held = std::mem::take(&mut self.subjects).into_values().filter_map(|subject| subject.candidate);
        self.decisions.extend(held.map(|candidate| Decision::Skip(candidate.value)));
        for mapping in &mut self.mappings {
            *mapping = Visibility { is_visible: mapping.is_visible, ..Visibility::default() };
        }
    }

    /// Starts comparing a value. Unless the bridge `may_look_up` its topic, this decides at once.
    pub(super) fn push(&mut self, candidate: Candidate, may_look_up: bool, broker_view: &BrokerView) {
        let visibility = &mut self.mappings[candidate.mapping];
        if !may_look_up {
            return self.decide(candidate, Miss::Unavailable, broker_view);
        }
        // A few lookups are enough to notice that the broker has begun to reveal its values.
        if visibility.is_visible == Some(false) && visibility.lookups >= OPEN_MAX {
            return self.decide(candidate, Miss::Silent, broker_view);
        }
        visibility.lookups += 1;
        let replaced = self.subject(&candidate.value, candidate.mapping).candidate.replace(candidate);
        self.decisions.extend(replaced.map(|replaced| Decision::Skip(replaced.value)));
    }

    /// Reads back a value that the broker has accepted, if that can tell something new.
    pub(super) fn read_back(&mut self, value: &Publication, mapping: usize) {
        let visibility = &mut self.mappings[mapping];
        let is_useful = visibility.is_visible != Some(true) || visibility.has_doubts;
        // A lookup that is already on its way may have overtaken the value.
        if is_useful && !visibility.has_read_back && !self.subjects.contains_key(&value.topic) {
            visibility.has_read_back = true;
            self.subject(value, mapping).is_read_back = true;
        }
    }

    /// Asks whether the broker has a value on the topic of a clearing message.
    pub(super) fn look_up(&mut self, clearing: &Publication, mapping: usize) {
        self.subject(clearing, mapping);
    }

    /// Records that either side has changed a topic's value, so that the one being compared is outdated.
    pub(super) fn supersede(&mut self, topic: &str, is_cleared: bool) {
        let Some(subject) = self.subjects.get_mut(topic) else { return };
        self.decisions.extend(subject.candidate.take().map(|candidate| Decision::Skip(candidate.value)));
        if is_cleared && std::mem::take(&mut subject.is_read_back) {
            self.mappings[subject.mapping].has_read_back = false;
        }
    }

    /// Records that the broker has revealed a value of this mapping.
    pub(super) fn prove(&mut self, mapping: usize) {
        self.mappings[mapping].is_visible = Some(true);
        self.mappings[mapping].is_proven = true;
    }

    /// Handles a retained value from the broker. Returns whether it only answers a lookup, and must not be imported.
    pub(super) fn found(&mut self, topic: &str, digest: u64, broker_view: &BrokerView) -> bool {
        let Some(subject) = self.lookups.found(topic).then(|| self.subjects.remove(topic)).flatten() else {
            return false;
        };
        self.prove(subject.mapping);
        let Some(Candidate { value, is_imported, is_delivered, .. }) = subject.candidate else {
            return digest == subject.digest || broker_view.has_sent(digest);
        };
        if digest == value.digest() {
            self.decisions.push(Decision::Equal(value));
            return true;
        }
        let is_shared = value.shared_change.is_some();
        let is_newer = !is_imported && (!is_shared || !is_delivered || broker_view.is_own(topic, digest));
        self.decisions.push(if is_newer { Decision::Send(value) } else { Decision::Skip(value) });
        is_shared && is_newer
    }

    /// Returns the decisions since the last call.
    pub(super) fn take_decisions(&mut self, broker_view: &BrokerView) -> Vec<Decision> {
        while let Some((topic, miss)) = self.lookups.next_miss() {
            let Some(subject) = self.subjects.remove(&topic) else { continue };
            let visibility = &mut self.mappings[subject.mapping];
            if subject.is_read_back && miss == Miss::Silent && !visibility.is_proven {
                visibility.is_visible = Some(false);
            }
            if let Some(candidate) = subject.candidate {
                self.decide(candidate, miss, broker_view);
            }
        }
        std::mem::take(&mut self.decisions)
    }

    /// Returns whether to compare the values again, because the silence about some of them has become meaningful.
    pub(super) fn take_repetition(&mut self) -> bool {
        let proven = self.mappings.iter_mut().filter(|mapping| mapping.is_proven);
        proven.fold(false, |is_due, mapping| is_due | std::mem::take(&mut mapping.has_doubts))
    }

    /// Decides about a value that the broker has not revealed.
    fn decide(&mut self, candidate: Candidate, miss: Miss, broker_view: &BrokerView) {
        let Candidate { value, mapping, is_imported, is_delivered } = candidate;
        let visibility = &mut self.mappings[mapping];
        let is_silent = miss == Miss::Silent;
        if is_imported && self.has_session {
            // One of the broker's clients may have cleared it.
            return self.decisions.push(Decision::Skip(value));
        }
        let is_needed = match (value.shared_change.is_some(), self.has_session) {
            _ if !is_imported && !is_delivered => true,
            _ if is_silent && visibility.is_proven => true,
            // A broker that has lost the session has probably lost the values too.
            (false, false) => true,
            (true, false) => {
                is_silent
                    && visibility.is_visible != Some(false)
                    && !broker_view.may_be_replaced(&value.topic)
            }
            // The broker used to reveal values. Send one, whose read-back shows whether it has lost the others.
            (false, true) => is_silent && visibility.is_visible.take_if(|is_visible| *is_visible).is_some(),
            (true, true) => false,
        };
        visibility.has_doubts |= is_silent && !is_needed;
        self.decisions.push(if is_needed { Decision::Send(value) } else { Decision::Skip(value) });
    }

    /// Returns the lookup of a value's topic, and requests one if there is none.
    fn subject(&mut self, value: &Publication, mapping: usize) -> &mut Subject {
        self.subjects.entry(value.topic.clone()).or_insert_with(|| {
            self.lookups.request(value.topic.clone());
            Subject { mapping, digest: value.digest(), candidate: None, is_read_back: false }
        })
    }
}
