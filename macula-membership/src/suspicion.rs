//! Suspicions and when they end (Lifeguard §IV-B): early if other members confirm, late if only this node suspects, and
//! later still if nobody can confirm and this node itself is unhealthy.
//!
//! Members may lie about others. Each accusation is signed, so that one liar cannot speak for several members, and an
//! accuser is believed only about the few members that it may watch. Against several liars, three rules protect a
//! member:
//!
//! - Even the shortest suspicion lasts several times as long as a refutation needs to spread.
//! - The accusation is gossiped again after half of that time, so that members with a newer statement of the subject
//!   send it.
//! - For as long after a refutation, accusations do not count. They are postponed until then, and dropped if a newer
//!   statement of the subject arrives before; if none does, it may really have died.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::Accusation;

/// Most confirmations that shorten a suspicion.
const CONFIRMATIONS_MAX: usize = 8;

/// How long a suspicion lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// When all have confirmed.
    pub(crate) min: Duration,
    /// When nobody has confirmed.
    pub(crate) max: Duration,
    /// How many members can confirm. With 0, the health of this node decides.
    pub(crate) confirmations: usize,
}

/// The factors by which suspicions currently last longer; 1 changes nothing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Stretch {
    /// For all suspicions, while many members are suspected at once.
    pub(crate) all: f64,
    /// For suspicions that nobody can confirm, while this node is unhealthy.
    pub(crate) unconfirmed: u32,
}

/// All running suspicions.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    by_id: BTreeMap<NodeId, Suspicion>,
    by_deadline: BTreeSet<(Timestamp, NodeId)>,
    /// One postponed accusation a subject, and when it starts to count.
    postponed: BTreeMap<NodeId, (Timestamp, Arc<Accusation>)>,
    /// The same, in order of time.
    postponed_by_time: BTreeSet<(Timestamp, NodeId)>,
}

#[derive(Debug)]
struct Suspicion {
    started: Timestamp,
    span: Span,
    /// The accusation that started it.
    first: Arc<Accusation>,
    /// All accusers, including the first.
    by: Vec<NodeId>,
    /// Whether the first accusation was gossiped again.
    reminded: bool,
    /// It ends no earlier than this, because it was stretched.
    not_before: Option<Timestamp>,
}

/// Something to do at a deadline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    /// Half of the shortest time is over: gossip the first accusation again.
    Reminder(Arc<Accusation>),
    /// This member did not refute in time.
    End(NodeId),
    /// A postponed accusation starts to count.
    Accusation(Arc<Accusation>),
}

impl Suspicions {
    /// Starts a suspicion, unless the member is suspected already.
    pub(crate) fn start(&mut self, now: Timestamp, first: Arc<Accusation>, span: Span) {
        let id = first.subject();
        let accuser = first.accuser();
        if self.by_id.contains_key(&id) {
            return;
        }
        let span = Span { confirmations: span.confirmations.min(CONFIRMATIONS_MAX), ..span };
        let by = vec![accuser];
        let suspicion = Suspicion { started: now, span, first, by, reminded: false, not_before: None };
        self.by_deadline.insert((suspicion.next(), id));
        self.by_id.insert(id, suspicion);
    }

    /// Whether an accusation by `by` would confirm a suspicion: it is its first, and confirmations are still missing.
    pub(crate) fn is_confirmation(&self, id: &NodeId, by: &NodeId) -> bool {
        let is_news = |suspicion: &Suspicion| {
            suspicion.by.len() <= suspicion.span.confirmations && !suspicion.by.contains(by)
        };
        self.by_id.get(id).is_some_and(is_news)
    }

    /// Adds an accuser. Returns whether that [confirms](Self::is_confirmation) the suspicion.
    pub(crate) fn confirm(&mut self, id: NodeId, by: NodeId) -> bool {
        if !self.is_confirmation(&id, &by) {
            return false;
        }
        let Some(suspicion) = self.by_id.get_mut(&id) else { return false };
        self.by_deadline.remove(&(suspicion.next(), id));
        suspicion.by.push(by);
        self.by_deadline.insert((suspicion.next(), id));
        true
    }

    /// Ends everything about a member that refuted, left or died.
    pub(crate) fn end(&mut self, id: &NodeId) {
        self.drop_postponed(id);
        if let Some(suspicion) = self.by_id.remove(id) {
            self.by_deadline.remove(&(suspicion.next(), *id));
        }
    }

    /// Keeps an accusation of a member that refuted recently, until `until`. It might not be gossiped again. One a
    /// member is enough.
    pub(crate) fn postpone(&mut self, accusation: &Arc<Accusation>, until: Timestamp) {
        let id = accusation.subject();
        if let Entry::Vacant(place) = self.postponed.entry(id) {
            place.insert((until, accusation.clone()));
            self.postponed_by_time.insert((until, id));
        }
    }

    /// Whether an accusation of this member is postponed.
    pub(crate) fn is_postponed(&self, id: &NodeId) -> bool {
        self.postponed.contains_key(id)
    }

    /// Drops the postponed accusation of a member, because a newer statement of it has arrived.
    pub(crate) fn drop_postponed(&mut self, id: &NodeId) -> Option<Arc<Accusation>> {
        let (until, accusation) = self.postponed.remove(id)?;
        self.postponed_by_time.remove(&(until, *id));
        Some(accusation)
    }

    /// When [`due`](Self::due) has something next.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let firsts = [self.by_deadline.first(), self.postponed_by_time.first()];
        firsts.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Takes what is due by `now`, with suspicions stretched by `stretch`.
    pub(crate) fn due(&mut self, now: Timestamp, stretch: Stretch) -> Option<Due> {
        if let Some((at, id)) = self.postponed_by_time.first().copied()
            && at <= now
        {
            return self.drop_postponed(&id).map(Due::Accusation);
        }
        loop {
            let (at, id) = *self.by_deadline.first()?;
            if at > now {
                return None;
            }
            self.by_deadline.pop_first();
            let suspicion = self.by_id.get_mut(&id)?;
            let is_reminder = !suspicion.reminded;
            suspicion.reminded = true;
            suspicion.not_before = Some(suspicion.started + suspicion.span.shortest(stretch));
            if !is_reminder && suspicion.next() <= now {
                self.by_id.remove(&id);
                return Some(Due::End(id));
            }
            self.by_deadline.insert((suspicion.next(), id));
            if is_reminder {
                return Some(Due::Reminder(suspicion.first.clone()));
            }
        }
    }

    /// Members that only `accuser` suspects.
    pub(crate) fn suspected_only_by(&self, accuser: &NodeId) -> impl Iterator<Item = NodeId> {
        let alone = move |(_, suspicion): &(&NodeId, &Suspicion)| suspicion.by == [*accuser];
        self.by_id.iter().filter(alone).map(|(id, _)| *id)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The number of postponed accusations.
    pub(crate) fn postponed_len(&self) -> usize {
        self.postponed.len()
    }
}

impl Span {
    fn shortest(self, stretch: Stretch) -> Duration {
        let min =
            if self.confirmations == 0 { (self.min * stretch.unconfirmed).min(self.max) } else { self.min };
        self.min.mul_f64(stretch.all).max(min)
    }
}

impl Suspicion {
    /// When its next step is due: first the reminder, then the end. The reminder comes first, since no suspicion is
    /// shorter than `span.min`.
    fn next(&self) -> Timestamp {
        if !self.reminded {
            return self.started + self.span.min / 2;
        }
        self.not_before.map_or(self.deadline(), |at| at.max(self.deadline()))
    }

    /// max − (max − min) · ln(c + 1) / ln(k + 1), with c of k confirmations.
    fn deadline(&self) -> Timestamp {
        let Span { min, max, confirmations } = self.span;
        if confirmations == 0 {
            return self.started + min;
        }
        let confirmed = self.by.len() - 1;
        let share = ((confirmed + 1) as f64).ln() / ((confirmations + 1) as f64).ln();
        self.started + max.saturating_sub(max.saturating_sub(min).mul_f64(share.clamp(0.0, 1.0)))
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::SecretKey;

    use super::*;
    use crate::Incarnation;

    fn at(seconds: f64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs_f64(seconds))
    }

    fn span(confirmations: usize) -> Span {
        Span { min: Duration::from_secs(4), max: Duration::from_secs(24), confirmations }
    }

    /// Nothing is stretched.
    const NORMAL: Stretch = stretched(1.0);

    const fn stretched(all: f64) -> Stretch {
        Stretch { all, unconfirmed: 1 }
    }

    const ID: NodeId = NodeId::from_bytes([1; 32]);

    fn by(n: u8) -> NodeId {
        key(n).node_id()
    }

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed([n; 32])
    }

    /// An accusation of [`ID`] by member `n`.
    fn accusation(n: u8) -> Arc<Accusation> {
        Arc::new(Accusation::new(&key(n), ID, Incarnation(1)))
    }

    #[test]
    fn each_independent_confirmation_brings_the_end_nearer() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), span(3));
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(Due::Reminder(accusation(1))));
        assert_eq!(suspicions.deadline(), Some(at(24.0)));
        assert!(!suspicions.confirm(ID, by(1)), "the same member again is no confirmation");
        assert!(suspicions.confirm(ID, by(2)));
        assert_eq!(suspicions.deadline(), Some(at(14.0)));
        assert!(suspicions.confirm(ID, by(3)));
        assert!(suspicions.confirm(ID, by(4)));
        assert_eq!(suspicions.deadline(), Some(at(4.0)));
        assert!(!suspicions.confirm(ID, by(5)), "more than all changes nothing");
        assert_eq!(suspicions.due(at(3.9), NORMAL), None);
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(Due::End(ID)));
        assert_eq!(suspicions.len(), 0);
    }

    #[test]
    fn where_nobody_can_confirm_the_shortest_time_holds() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), span(0));
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(Due::Reminder(accusation(1))));
        assert_eq!(suspicions.deadline(), Some(at(4.0)));
        suspicions.end(&ID);
        assert_eq!(suspicions.deadline(), None);
    }

    #[test]
    fn a_suspicion_is_gossiped_again_once_at_half_its_shortest_time() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), span(1));
        assert_eq!(suspicions.deadline(), Some(at(2.0)));
        assert!(suspicions.confirm(ID, by(2)), "all confirm: the shortest time");
        assert_eq!(suspicions.due(at(1.9), NORMAL), None);
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(Due::Reminder(accusation(1))));
        assert_eq!(suspicions.due(at(2.0), NORMAL), None);
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(Due::End(ID)));
        assert_eq!((suspicions.due(at(9.0), NORMAL), suspicions.len()), (None, 0));
    }

    #[test]
    fn accusations_of_a_member_that_refuted_are_postponed() {
        let mut suspicions = Suspicions::default();
        for n in [1, 2] {
            suspicions.postpone(&accusation(n), at(4.0));
        }
        assert!(suspicions.is_postponed(&ID));
        assert_eq!((suspicions.deadline(), suspicions.due(at(3.9), NORMAL)), (Some(at(4.0)), None));
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(Due::Accusation(accusation(1))));
        assert_eq!((suspicions.due(at(9.0), NORMAL), suspicions.postponed_len()), (None, 0));
        suspicions.postpone(&accusation(1), at(13.0));
        assert_eq!(suspicions.drop_postponed(&ID), Some(accusation(1)), "a newer statement has arrived");
        assert_eq!((suspicions.deadline(), suspicions.postponed_len()), (None, 0));
        suspicions.postpone(&accusation(1), at(13.0));
        suspicions.end(&ID);
        assert_eq!(suspicions.deadline(), None, "it left");
    }

    #[test]
    fn a_suspicion_among_many_ends_later() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), span(0));
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(Due::Reminder(accusation(1))));
        assert_eq!(suspicions.due(at(4.0), stretched(2.5)), None);
        assert_eq!(suspicions.deadline(), Some(at(10.0)));
        assert_eq!(suspicions.due(at(10.0), stretched(3.0)), None);
        assert_eq!(suspicions.due(at(12.0), NORMAL), Some(Due::End(ID)));
    }

    #[test]
    fn an_unhealthy_node_that_nobody_can_confirm_waits_longer_but_not_for_ever() {
        let unwell = Stretch { all: 1.0, unconfirmed: 9 };
        let mut alone = Suspicions::default();
        let mut asked = Suspicions::default();
        alone.start(Timestamp::ZERO, accusation(1), span(0));
        asked.start(Timestamp::ZERO, accusation(1), span(1));
        assert!(asked.confirm(ID, by(2)));
        for suspicions in [&mut alone, &mut asked] {
            assert_eq!(suspicions.due(at(2.0), unwell), Some(Due::Reminder(accusation(1))));
        }
        assert_eq!(asked.due(at(4.0), unwell), Some(Due::End(ID)), "another says so too");
        assert_eq!(alone.due(at(23.9), unwell), None);
        assert_eq!(alone.due(at(24.0), unwell), Some(Due::End(ID)), "the longest time holds");
    }
}
