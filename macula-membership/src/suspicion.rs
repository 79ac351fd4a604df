//! Suspicion timeouts (Lifeguard §IV-B). Confirmations from other members shorten the timeout. It is extended
//! when no member can confirm and this node's local health is poor, and by the
//! [grace](Accusation::grace) that a hub gives its dependant.
//!
//! Members may send false accusations. Accusations are signed, so one member cannot pose as several, and they
//! are accepted only for the few members that the accuser could be monitoring. Three rules protect against
//! colluding accusers:
//!
//! - The minimum timeout is several times longer than a refutation takes to spread.
//! - The accusation is gossiped again after half of that time, so that members with a newer statement reply
//!   with it.
//! - For one minimum timeout after a refutation, accusations are postponed. They are dropped if a newer
//!   statement arrives, and otherwise applied, since the member may really have died.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};

use crate::Accusation;

/// Suspicion timeouts are extended once more than a quarter of the members, and more than four, are
/// suspected.
const MASS_SUSPICION_SHARE: usize = 4;

/// Growth of the timeout multiplier with the fraction of members suspected beyond that threshold.
const MASS_SUSPICION_SCALE: f64 = 8.0;

/// Maximum number of confirmations that shorten a suspicion.
const CONFIRMATIONS_MAX: usize = 8;

/// Lower and upper bounds of a suspicion timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeoutBounds {
    /// Timeout once all possible confirmations have arrived.
    pub(crate) min: Duration,
    /// Timeout without any confirmation.
    pub(crate) max: Duration,
    /// Number of members that can confirm. If zero, the timeout depends on local health.
    pub(crate) confirmations: usize,
}

/// Current multipliers of suspicion timeouts. A value of 1 has no effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct TimeoutScale {
    /// Applied to all suspicions while many members are suspected at once.
    pub(crate) all: f64,
    /// Applied to suspicions that no member can confirm, based on local health.
    pub(crate) unconfirmed: u32,
}

/// The active suspicions and postponed accusations.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    by_id: BTreeMap<NodeId, Suspicion>,
    by_deadline: BTreeSet<(Timestamp, NodeId)>,
    /// At most one postponed accusation per subject, with the time at which it takes effect.
    postponed: BTreeMap<NodeId, (Timestamp, Arc<Accusation>)>,
    /// Index of `postponed` by time.
    postponed_by_time: BTreeSet<(Timestamp, NodeId)>,
}

#[derive(Debug)]
struct Suspicion {
    started: Timestamp,
    bounds: TimeoutBounds,
    /// The accusation that started the suspicion.
    first: Arc<Accusation>,
    /// All accusers, including the first.
    by: Vec<NodeId>,
    /// Whether the first accusation was gossiped again.
    reminded: bool,
    /// Earliest expiry after applying the [`TimeoutScale`].
    not_before: Option<Timestamp>,
    /// Time before the minimum timeout starts to run.
    grace: Duration,
}

/// An expired suspicion timer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SuspicionTimer {
    /// Half of the minimum timeout has passed, so the first accusation must be gossiped again.
    Reminder(Arc<Accusation>),
    /// This member did not refute in time.
    End(NodeId),
    /// A postponed accusation takes effect.
    Accusation(Arc<Accusation>),
}

impl Suspicions {
    /// Starts a suspicion, unless the member is suspected already.
    pub(crate) fn start(&mut self, now: Timestamp, first: Arc<Accusation>, bounds: TimeoutBounds) {
        let id = first.subject();
        let accuser = first.accuser();
        if self.by_id.contains_key(&id) {
            return;
        }
        let bounds = TimeoutBounds { confirmations: bounds.confirmations.min(CONFIRMATIONS_MAX), ..bounds };
        let by = vec![accuser];
        let grace = first.grace();
        let suspicion =
            Suspicion { started: now, bounds, first, by, reminded: false, not_before: None, grace };
        self.by_deadline.insert((suspicion.next(), id));
        self.by_id.insert(id, suspicion);
    }

    /// Returns whether `by` is a new accuser of `id` and the suspicion still needs confirmations.
    pub(crate) fn is_confirmation(&self, id: &NodeId, by: &NodeId) -> bool {
        let is_new = |suspicion: &Suspicion| {
            suspicion.by.len() <= suspicion.bounds.confirmations && !suspicion.by.contains(by)
        };
        self.by_id.get(id).is_some_and(is_new)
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

    pub(crate) fn has_grace(&self, id: &NodeId) -> bool {
        self.by_id.get(id).is_some_and(|suspicion| !suspicion.grace.is_zero())
    }

    pub(crate) fn end_grace(&mut self, id: NodeId) {
        let Some(suspicion) = self.by_id.get_mut(&id) else { return };
        self.by_deadline.remove(&(suspicion.next(), id));
        suspicion.grace = Duration::ZERO;
        self.by_deadline.insert((suspicion.next(), id));
    }

    /// Clears the suspicion and postponed accusation of a member that refuted, left or died.
    pub(crate) fn end(&mut self, id: &NodeId) {
        self.drop_postponed(id);
        if let Some(suspicion) = self.by_id.remove(id) {
            self.by_deadline.remove(&(suspicion.next(), *id));
        }
    }

    /// Holds an accusation against a recently refuted member until `until`, since it may not be gossiped
    /// again. Only the first one per member is stored.
    pub(crate) fn postpone(&mut self, accusation: &Arc<Accusation>, until: Timestamp) {
        let id = accusation.subject();
        if let Entry::Vacant(slot) = self.postponed.entry(id) {
            slot.insert((until, accusation.clone()));
            self.postponed_by_time.insert((until, id));
        }
    }

    pub(crate) fn is_postponed(&self, id: &NodeId) -> bool {
        self.postponed.contains_key(id)
    }

    /// Removes and returns the postponed accusation against `id`.
    pub(crate) fn drop_postponed(&mut self, id: &NodeId) -> Option<Arc<Accusation>> {
        let (until, accusation) = self.postponed.remove(id)?;
        self.postponed_by_time.remove(&(until, *id));
        Some(accusation)
    }

    /// Returns the next time at which [`due`](Self::due) may return a timer.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let firsts = [self.by_deadline.first(), self.postponed_by_time.first()];
        firsts.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Pops the next timer that has expired by `now`, with timeouts multiplied by `scale`.
    pub(crate) fn due(&mut self, now: Timestamp, scale: TimeoutScale) -> Option<SuspicionTimer> {
        if let Some((at, id)) = self.postponed_by_time.first().copied()
            && at <= now
        {
            return self.drop_postponed(&id).map(SuspicionTimer::Accusation);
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
            suspicion.not_before = Some(suspicion.started + suspicion.bounds.shortest(scale));
            if !is_reminder && suspicion.next() <= now {
                self.by_id.remove(&id);
                return Some(SuspicionTimer::End(id));
            }
            self.by_deadline.insert((suspicion.next(), id));
            if is_reminder {
                return Some(SuspicionTimer::Reminder(suspicion.first.clone()));
            }
        }
    }

    /// Returns the members that only `accuser` suspects.
    pub(crate) fn suspected_only_by(&self, accuser: &NodeId) -> impl Iterator<Item = NodeId> {
        let alone = move |(_, suspicion): &(&NodeId, &Suspicion)| suspicion.by == [*accuser];
        self.by_id.iter().filter(alone).map(|(id, _)| *id)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn postponed_len(&self) -> usize {
        self.postponed.len()
    }
}

impl TimeoutBounds {
    fn shortest(self, scale: TimeoutScale) -> Duration {
        let min =
            if self.confirmations == 0 { (self.min * scale.unconfirmed).min(self.max) } else { self.min };
        self.min.mul_f64(scale.all).max(min)
    }
}

impl Suspicion {
    /// Returns the time of the reminder or, after that, of the expiry. The reminder is always earlier,
    /// because no suspicion is shorter than `bounds.min`.
    fn next(&self) -> Timestamp {
        if !self.reminded {
            return self.started + self.bounds.min / 2;
        }
        let deadline = self.deadline().max(self.started + self.grace + self.bounds.min);
        self.not_before.map_or(deadline, |at| at.max(deadline))
    }

    /// Returns the expiry, using the timeout max − (max − min) · ln(c + 1) / ln(k + 1) for c of k
    /// confirmations.
    fn deadline(&self) -> Timestamp {
        let TimeoutBounds { min, max, confirmations } = self.bounds;
        if confirmations == 0 {
            return self.started + min;
        }
        let confirmed = self.by.len() - 1;
        let share = ((confirmed + 1) as f64).ln() / ((confirmations + 1) as f64).ln();
        self.started + max.saturating_sub(max.saturating_sub(min).mul_f64(share.clamp(0.0, 1.0)))
    }
}

/// Returns the multiplier of the minimum suspicion timeout while many members are suspected at once. A
/// malicious member or a local network fault is then more likely than mass failure, and the refutations take
/// longer to spread.
pub(crate) fn mass_suspicion_scale(suspects: usize, present: usize) -> f64 {
    let usual = (present / MASS_SUSPICION_SHARE).max(MASS_SUSPICION_SHARE);
    1.0 + MASS_SUSPICION_SCALE * suspects.saturating_sub(usual) as f64 / present.max(1) as f64
}

#[cfg(test)]
mod tests {
    use macula_proto::SecretKey;

    use super::*;
    use crate::Incarnation;

    fn at(seconds: f64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs_f64(seconds))
    }

    fn bounds(confirmations: usize) -> TimeoutBounds {
        TimeoutBounds { min: Duration::from_secs(4), max: Duration::from_secs(24), confirmations }
    }

    const NORMAL: TimeoutScale = scaled(1.0);

    const fn scaled(all: f64) -> TimeoutScale {
        TimeoutScale { all, unconfirmed: 1 }
    }

    const ID: NodeId = NodeId::from_bytes([1; 32]);

    fn by(n: u8) -> NodeId {
        key(n).node_id()
    }

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed([n; 32])
    }

    /// Returns an accusation against [`ID`] by member `n`.
    fn accusation(n: u8) -> Arc<Accusation> {
        Arc::new(Accusation::new(&key(n), ID, Incarnation(1)))
    }

    #[test]
    fn each_confirmation_shortens_timeout() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), bounds(3));
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(SuspicionTimer::Reminder(accusation(1))));
        assert_eq!(suspicions.deadline(), Some(at(24.0)));
        assert!(!suspicions.confirm(ID, by(1)), "a repeated accuser should not count");
        assert!(suspicions.confirm(ID, by(2)));
        assert_eq!(suspicions.deadline(), Some(at(14.0)));
        assert!(suspicions.confirm(ID, by(3)));
        assert!(suspicions.confirm(ID, by(4)));
        assert_eq!(suspicions.deadline(), Some(at(4.0)));
        assert!(!suspicions.confirm(ID, by(5)), "extra confirmations should be ignored");
        assert_eq!(suspicions.due(at(3.9), NORMAL), None);
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(SuspicionTimer::End(ID)));
        assert_eq!(suspicions.len(), 0);
    }

    #[test]
    fn minimum_timeout_applies_without_possible_confirmers() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), bounds(0));
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(SuspicionTimer::Reminder(accusation(1))));
        assert_eq!(suspicions.deadline(), Some(at(4.0)));
        suspicions.end(&ID);
        assert_eq!(suspicions.deadline(), None);
    }

    #[test]
    fn accusation_is_regossiped_once_at_half_minimum_timeout() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), bounds(1));
        assert_eq!(suspicions.deadline(), Some(at(2.0)));
        assert!(suspicions.confirm(ID, by(2)), "the only possible confirmation should count");
        assert_eq!(suspicions.due(at(1.9), NORMAL), None);
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(SuspicionTimer::Reminder(accusation(1))));
        assert_eq!(suspicions.due(at(2.0), NORMAL), None);
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(SuspicionTimer::End(ID)));
        assert_eq!((suspicions.due(at(9.0), NORMAL), suspicions.len()), (None, 0));
    }

    #[test]
    fn postponed_accusations_fire_or_are_dropped() {
        let mut suspicions = Suspicions::default();
        for n in [1, 2] {
            suspicions.postpone(&accusation(n), at(4.0));
        }
        assert!(suspicions.is_postponed(&ID));
        assert_eq!((suspicions.deadline(), suspicions.due(at(3.9), NORMAL)), (Some(at(4.0)), None));
        assert_eq!(suspicions.due(at(4.0), NORMAL), Some(SuspicionTimer::Accusation(accusation(1))));
        assert_eq!((suspicions.due(at(9.0), NORMAL), suspicions.postponed_len()), (None, 0));
        suspicions.postpone(&accusation(1), at(13.0));
        assert_eq!(suspicions.drop_postponed(&ID), Some(accusation(1)), "a newer statement has arrived");
        assert_eq!((suspicions.deadline(), suspicions.postponed_len()), (None, 0));
        suspicions.postpone(&accusation(1), at(13.0));
        suspicions.end(&ID);
        assert_eq!(suspicions.deadline(), None, "it left");
    }

    #[test]
    fn mass_suspicion_extends_timeout() {
        let mut suspicions = Suspicions::default();
        suspicions.start(Timestamp::ZERO, accusation(1), bounds(0));
        assert_eq!(suspicions.due(at(2.0), NORMAL), Some(SuspicionTimer::Reminder(accusation(1))));
        assert_eq!(suspicions.due(at(4.0), scaled(2.5)), None);
        assert_eq!(suspicions.deadline(), Some(at(10.0)));
        assert_eq!(suspicions.due(at(10.0), scaled(3.0)), None);
        assert_eq!(suspicions.due(at(12.0), NORMAL), Some(SuspicionTimer::End(ID)));
    }

    #[test]
    fn poor_local_health_extends_timeout_up_to_maximum() {
        let unwell = TimeoutScale { all: 1.0, unconfirmed: 9 };
        let mut alone = Suspicions::default();
        let mut asked = Suspicions::default();
        alone.start(Timestamp::ZERO, accusation(1), bounds(0));
        asked.start(Timestamp::ZERO, accusation(1), bounds(1));
        assert!(asked.confirm(ID, by(2)));
        for suspicions in [&mut alone, &mut asked] {
            assert_eq!(suspicions.due(at(2.0), unwell), Some(SuspicionTimer::Reminder(accusation(1))));
        }
        assert_eq!(
            asked.due(at(4.0), unwell),
            Some(SuspicionTimer::End(ID)),
            "a confirmed suspicion should not be extended"
        );
        assert_eq!(alone.due(at(23.9), unwell), None);
        assert_eq!(
            alone.due(at(24.0), unwell),
            Some(SuspicionTimer::End(ID)),
            "the maximum timeout should apply"
        );
    }
}
