//! Determines when this node's messages were published, even if its clock was wrong at the time.
//!
//! An entry has the reading of the *timer*, a clock that never jumps within a run. A [`Period`] has the correction that
//! turns these readings into dates. Setting the system clock, or meeting a peer that trusts its own, therefore dates all
//! earlier entries of the period at once. A time becomes final when the message is forwarded or delivered.

use std::fmt;
use std::time::Duration;

use macula_proto::{PublicationTime, UnixMillis};
use prost::Message;

pub(crate) const PLAUSIBLE_MIN: u64 = UnixMillis::PLAUSIBLE_MIN.0;
/// Difference in milliseconds up to which two clocks agree.
pub(crate) const TOLERANCE_MS: i64 = 2_000;
/// Time that a peer's reading may take to arrive and still confirm a clock.
pub(crate) const CONFIRMATION_DELAY_MAX: Duration = Duration::from_secs(3);
/// Number of milliseconds by which a clock may go back across a restart and still be trusted.
const SETBACK_MAX_MS: u64 = 60_000;
/// Number of periods that are remembered. The entries of earlier ones have uncertain times.
const PERIODS_MAX: usize = 256;

/// The system clock, which may be set at any time.
pub trait WallClock: fmt::Debug + Send + Sync + std::panic::RefUnwindSafe {
    /// Returns the current time.
    fn now(&self) -> UnixMillis;

    /// Returns the evidence that the time is right. Called twice a minute.
    fn trust(&self) -> ClockTrust;
}

/// The evidence that a [`WallClock`] is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockTrust {
    /// The operator vouches for it.
    Always,
    /// It comes from a hardware clock or a time server. It is trusted unless it has gone back across a restart.
    Likely,
    /// There is none, as on a board after a power cut. It is trusted once it has been set forward.
    Unknown,
    /// The operator distrusts it.
    Never,
}

/// Simultaneous readings of both clocks.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) timer: UnixMillis,
    pub(crate) wall: UnixMillis,
}

/// The range of corrections that agree with a peer's trusted clock.
#[derive(Clone, Copy)]
pub(crate) struct PeerClock {
    low: i64,
    high: i64,
    /// The peer's reading.
    read_at: UnixMillis,
    /// Whether that is known to have been held up on its way.
    is_stale: bool,
    /// Whether the reading is known to have arrived within [`CONFIRMATION_DELAY_MAX`].
    is_prompt: bool,
    /// Whether the peer is a site, and this node is none.
    is_subordinate: bool,
}

/// The node for which an entry is dated.
#[derive(Clone, Copy)]
pub(crate) enum Recipient {
    Local,
    Peer(Option<PeerClock>),
}

/// A part of a run in which one correction applies. This type is stored.
#[derive(Clone, Copy, PartialEq, Message)]
struct Period {
    #[prost(fixed64, tag = "1")]
    run: u64,
    /// The timer's reading at its start, or 0 for the start of the run.
    #[prost(uint64, tag = "2")]
    start: u64,
    /// Milliseconds to add to the timer.
    #[prost(sint64, tag = "3")]
    correction: i64,
    /// Whether this node trusts its own clock.
    #[prost(bool, tag = "4")]
    is_trusted: bool,
    /// Whether the correction agrees with a peer's trusted clock.
    #[prost(bool, tag = "5")]
    is_confirmed: bool,
    /// Whether a peer's trusted clock disagrees with it, and none confirms it.
    #[prost(bool, tag = "6")]
    is_disputed: bool,
}

#[derive(Message)]
struct StoredTimeline {
    #[prost(message, repeated, tag = "14")]
    periods: Vec<Period>,
    /// The time at which this was written if that was certain, or else a time that the distrusted clock has yet to reach.
    #[prost(uint64, tag = "15")]
    written_at: u64,
}

/// The periods of this run and of earlier ones.
pub(crate) struct Timeline {
    past: Vec<Period>,
    current: Period,
    /// The current period as it was last stored. `None` until the run has its first entry.
    stored: Option<Period>,
    /// Milliseconds by which the system clock is ahead of the timer.
    wall_lead: i64,
    trust: ClockTrust,
    /// Whether the system clock showed a possible time at the start of the run, or when it was last set.
    is_plausible: bool,
    /// The latest certain time of an earlier run, until the system clock is set.
    passed: u64,
    /// Whether the confirmed correction was taken from a single reading with an unknown delay. An outage may have held
    /// that up, so the confirmation only lasts while another reading can correct it.
    is_provisional: bool,
}

impl Timeline {
    pub(crate) fn new(stored: &[u8], run: u64, now: Reading, trust: ClockTrust) -> Self {
        let StoredTimeline { periods, written_at } = StoredTimeline::decode(stored).unwrap_or_default();
        let mut timeline = Self {
            past: periods,
            current: Period { run, ..Period::default() },
            stored: None,
            wall_lead: 0,
            trust,
            is_plausible: false,
            passed: written_at,
            is_provisional: false,
        };
        timeline.follow_wall_clock(now, written_at.saturating_sub(SETBACK_MAX_MS));
        // A restart does not correct a clock.
        timeline.current.is_disputed = timeline.past.last().is_some_and(|period| period.is_disputed);
        timeline
    }

    /// Notices whether the system clock has been set since the last call.
    pub(crate) fn advance(&mut self, now: Reading) {
        let step = difference(now.wall, now.timer).saturating_sub(self.wall_lead);
        if (-TOLERANCE_MS..=TOLERANCE_MS).contains(&step) {
            return;
        }
        self.current = self.settled();
        // A step does not change times that were right. The machine may have been suspended, which stops the timer.
        if self.current.is_trusted || self.current.is_confirmed {
            self.past.push(self.current);
            self.past.drain(..self.past.len().saturating_sub(PERIODS_MAX));
            self.current = Period { run: self.current.run, start: now.timer.0, ..Period::default() };
        }
        // Unlike a clock that falls back while the machine is off, one that is set back is being corrected.
        self.passed = 0;
        self.follow_wall_clock(now, 0);
        self.current.is_trusted |= step > 0 && self.is_plausible && self.trust != ClockTrust::Never;
    }

    /// Returns the current period as it applies once it has ended.
    const fn settled(&self) -> Period {
        Period { is_confirmed: self.current.is_confirmed && !self.is_provisional, ..self.current }
    }

    /// `passed` is a time that is known to have passed, in Unix milliseconds.
    fn follow_wall_clock(&mut self, now: Reading, passed: u64) {
        self.wall_lead = difference(now.wall, now.timer);
        self.current.correction = self.wall_lead;
        self.is_plausible = now.wall.0 >= passed.max(PLAUSIBLE_MIN);
        self.current.is_disputed = false;
        self.set_trust(self.trust);
    }

    pub(crate) fn set_trust(&mut self, trust: ClockTrust) {
        self.trust = trust;
        self.current.is_trusted |=
            trust == ClockTrust::Always || (trust == ClockTrust::Likely && self.is_plausible);
    }

    /// Compares clocks with a peer.
    pub(crate) fn compare(&mut self, peer: PeerClock) {
        if self.is_vindicated_by(peer) {
            self.current.correction = self.wall_lead;
            self.current.is_trusted = true;
        }
        let is_taken = !self.current.is_trusted && !peer.agrees_with(self.current);
        if is_taken {
            self.current.correction = peer.low;
            self.current.is_confirmed = false;
        }
        // A site's clock is no better than a server's hardware clock that has gone back, so it only provides an estimate.
        if peer.is_subordinate && self.trust == ClockTrust::Likely && !self.current.is_trusted {
            return;
        }
        if peer.confirms(self.current) {
            self.is_provisional = is_taken && !peer.is_prompt;
            self.current.is_confirmed = true;
            self.current.is_disputed = false;
        } else if !peer.agrees_with(self.current) {
            self.current.is_disputed = !self.current.is_confirmed;
        }
    }

    /// Withdraws the confirmation if the peer that has given it now disagrees. Both clocks may have been wrong.
    pub(crate) fn reconsider(&mut self, peer: PeerClock) {
        self.current.is_confirmed &= peer.agrees_with(self.current);
    }

    pub(crate) const fn is_confirmed(&self) -> bool {
        self.current.is_confirmed
    }

    /// Returns whether a clock that seemed to have fallen back was right, and the last run's was ahead.
    pub(crate) fn is_vindicated_by(&self, peer: PeerClock) -> bool {
        self.trust == ClockTrust::Likely
            && !self.current.is_trusted
            && peer.confirms(Period { correction: self.wall_lead, ..self.current })
    }

    /// Returns whether the current time comes from a peer's clock.
    pub(crate) const fn is_borrowed(&self) -> bool {
        self.current.is_confirmed && !self.current.is_trusted
    }

    /// Stops relying on the peer that has confirmed the time, because it no longer trusts its own clock.
    pub(crate) fn withdraw_confirmation(&mut self) {
        self.current.is_disputed = false;
        if !self.current.is_trusted {
            self.current.is_confirmed = false;
            if self.is_plausible {
                self.current.correction = self.wall_lead;
            }
        }
    }

    /// Keeps a borrowed time only as an estimate.
    pub(crate) const fn doubt(&mut self) {
        self.current.is_confirmed &= self.current.is_trusted;
    }

    /// Returns the time for peers to compare with, if this node trusts its own clock. A confirmed one is not passed on,
    /// so that an error cannot circulate.
    pub(crate) fn reference(&self, timer: UnixMillis) -> Option<UnixMillis> {
        self.current.is_trusted.then(|| self.current.date(timer))
    }

    /// Returns the time of a message that is published now.
    pub(crate) fn now(&self, timer: UnixMillis) -> PublicationTime {
        self.date(self.current.run, timer, Recipient::Local)
    }

    /// Returns the time at which the timer of `run` has shown `timer`.
    pub(crate) fn date(&self, run: u64, timer: UnixMillis, recipient: Recipient) -> PublicationTime {
        let mut periods = self.past.iter().chain([&self.current]);
        let Some(period) = periods.rfind(|period| period.run == run && period.start <= timer.0) else {
            return PublicationTime::uncertain(timer);
        };
        let at = period.date(timer);
        let is_borrowed = *period == self.current && !period.is_trusted;
        match recipient {
            // Another peer's clock is no better than the recipient's.
            Recipient::Peer(Some(peer)) if is_borrowed && !peer.agrees_with(*period) => peer.date(timer),
            _ if period.is_trusted && self.trust == ClockTrust::Always => PublicationTime::certain(at),
            // The clock that has confirmed an earlier run was ahead.
            Recipient::Peer(Some(peer)) if run != self.current.run && peer.is_before(at) => {
                PublicationTime::uncertain(at)
            }
            _ if period.is_confirmed => PublicationTime::certain(at),
            // The timer of an earlier run can no longer be compared.
            Recipient::Peer(_) if run != self.current.run => PublicationTime::uncertain(at),
            Recipient::Peer(Some(peer)) if peer.confirms(*period) => PublicationTime::certain(at),
            Recipient::Peer(Some(peer)) if !peer.agrees_with(*period) => peer.date(timer),
            _ if period.is_trusted && !period.is_disputed && !self.current.is_disputed => {
                PublicationTime::certain(at)
            }
            Recipient::Peer(_) | Recipient::Local => PublicationTime::uncertain(at),
        }
    }

    /// Returns the time since the timer of `run` has shown `then`, or zero if only one of the runs knew the date.
    pub(crate) fn elapsed(&self, run: u64, then: UnixMillis, timer: UnixMillis) -> Duration {
        if run == self.current.run {
            return Duration::from_millis(timer.0.saturating_sub(then.0));
        }
        let between = |then: u64, now: u64| match (then >= PLAUSIBLE_MIN) == (now >= PLAUSIBLE_MIN) {
            true => now.checked_sub(then),
            false => Some(0),
        };
        let by_date = between(self.date(run, then, Recipient::Local).at.0, self.now(timer).at.0);
        // A date in the future may have come from a peer. Each run's timer starts at this node's own clock.
        Duration::from_millis(by_date.or_else(|| between(then.0, timer.0)).unwrap_or(0))
    }

    /// Returns whether this run has been stored.
    pub(crate) const fn is_in_use(&self) -> bool {
        self.stored.is_some()
    }

    /// Encodes the timeline if it has changed. Past periods are forgotten unless the log still `has_entries`.
    pub(crate) fn take_change(
        &mut self,
        timer: UnixMillis,
        has_entries: impl FnOnce() -> bool,
    ) -> Option<Vec<u8>> {
        let current = self.settled();
        if self.stored.replace(current) == Some(current) {
            return None;
        }
        let kept = if has_entries() { PERIODS_MAX } else { 0 };
        self.past.drain(..self.past.len().saturating_sub(kept));
        let now = self.now(timer);
        let periods = [&self.past[..], &[current]].concat();
        // A further restart must not make a clock trusted that has gone back.
        let passed = if self.current.is_trusted { 0 } else { self.passed };
        let written_at = if now.is_uncertain { passed } else { now.at.0 };
        Some(StoredTimeline { periods, written_at }.encode_to_vec())
    }
}

impl Period {
    const fn date(&self, timer: UnixMillis) -> UnixMillis {
        UnixMillis(timer.0.saturating_add_signed(self.correction))
    }
}

impl PeerClock {
    /// Describes a peer that has read `theirs` up to `delay` before this node has read `timer`.
    pub(crate) fn new(timer: UnixMillis, theirs: UnixMillis, delay: Duration) -> Self {
        let low = difference(theirs, timer);
        let high = low.saturating_add_unsigned(delay.as_millis() as u64);
        let is_prompt = delay <= CONFIRMATION_DELAY_MAX;
        Self { low, high, read_at: theirs, is_stale: false, is_prompt, is_subordinate: false }
    }

    /// Uses the `age` of the connection as an upper bound on the reading's delay.
    pub(crate) fn on_connection(self, age: Duration) -> Self {
        Self { is_prompt: age <= CONFIRMATION_DELAY_MAX, ..self }
    }

    /// Like [`new`](Self::new), for the reply to a request that was sent `round_trip` ago.
    pub(crate) fn replied(timer: UnixMillis, theirs: UnixMillis, round_trip: Duration) -> Self {
        Self { is_stale: round_trip > CONFIRMATION_DELAY_MAX, ..Self::new(timer, theirs, round_trip) }
    }

    pub(crate) const fn subordinate(self, is_subordinate: bool) -> Self {
        Self { is_subordinate, ..self }
    }

    /// Returns the milliseconds by which the peer's clock is at least and at most ahead of the timer.
    pub(crate) const fn leads(self) -> (i64, i64) {
        (self.low, self.high)
    }

    /// Assumes that the reading has arrived promptly.
    pub(crate) fn without_delay(self) -> Self {
        Self { high: self.high.min(self.low.saturating_add(TOLERANCE_MS / 2)), ..self }
    }

    /// Returns whether a time was still in the peer's future.
    const fn is_before(self, time: UnixMillis) -> bool {
        difference(time, self.read_at) > self.high.saturating_sub(self.low).saturating_add(TOLERANCE_MS)
    }

    /// Returns whether the clocks agree without the assumption of a long delay.
    fn confirms(self, period: Period) -> bool {
        // A correction that was taken from a stale reading matches it, but proves nothing.
        self.without_delay().agrees_with(period) && !(self.is_stale && period.correction == self.low)
    }

    fn date(self, timer: UnixMillis) -> PublicationTime {
        PublicationTime::uncertain(UnixMillis(timer.0.saturating_add_signed(self.low)))
    }

    fn agrees_with(self, period: Period) -> bool {
        (self.low.saturating_sub(TOLERANCE_MS)..=self.high.saturating_add(TOLERANCE_MS))
            .contains(&period.correction)
    }
}

pub(crate) const fn difference(one: UnixMillis, other: UnixMillis) -> i64 {
    one.0.wrapping_sub(other.0).cast_signed()
}

#[cfg(test)]
mod tests {
    use ClockTrust::{Likely, Unknown};

    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn reading(timer: u64, wall: u64) -> Reading {
        Reading { timer: UnixMillis(timer), wall: UnixMillis(wall) }
    }

    fn start(wall: u64, trust: ClockTrust) -> Timeline {
        Timeline::new(&[], 1, reading(wall, wall), trust)
    }

    fn meet(timeline: &mut Timeline, timer: u64, theirs: u64) -> Recipient {
        let peer = PeerClock::new(UnixMillis(timer), UnixMillis(theirs), Duration::ZERO);
        timeline.compare(peer);
        Recipient::Peer(Some(peer))
    }

    /// Returns the time of an entry of the first run, as an error if it is uncertain.
    fn date(timeline: &Timeline, timer: u64, recipient: Recipient) -> Result<u64, u64> {
        let time = timeline.date(1, UnixMillis(timer), recipient);
        if time.is_uncertain { Err(time.at.0) } else { Ok(time.at.0) }
    }

    #[test]
    fn setting_the_clock_dates_earlier_entries() {
        for (wall, trust) in [(0, Unknown), (0, Likely), (NOW - HOUR, Unknown)] {
            let mut timeline = start(wall, trust);
            assert_eq!(date(&timeline, wall + 5, Recipient::Local), Err(wall + 5));
            timeline.advance(reading(wall + HOUR, NOW + HOUR));
            assert_eq!(date(&timeline, wall + 5, Recipient::Local), Ok(NOW + 5));
        }
    }

    #[test]
    fn a_board_takes_the_time_from_a_peer_but_does_not_pass_it_on() {
        let mut timeline = start(NOW - HOUR, Unknown);
        let peer = meet(&mut timeline, NOW, NOW + HOUR);
        assert_eq!(date(&timeline, NOW - HOUR, peer), Ok(NOW));
        assert_eq!(timeline.reference(UnixMillis(NOW)), None);
    }

    #[test]
    fn a_suspension_does_not_move_earlier_entries() {
        let mut timeline = start(NOW, Likely);
        timeline.advance(reading(NOW + 10, NOW + HOUR));
        assert_eq!(date(&timeline, NOW + 5, Recipient::Local), Ok(NOW + 5));
        assert_eq!(date(&timeline, NOW + 15, Recipient::Local), Ok(NOW + HOUR + 5));
    }

    #[test]
    fn trusted_clocks_that_disagree_give_uncertain_times() {
        let mut timeline = start(NOW + HOUR, Likely);
        let peer = meet(&mut timeline, NOW + HOUR, NOW);
        assert_eq!(date(&timeline, NOW + HOUR, peer), Err(NOW));
        assert!(timeline.now(UnixMillis(NOW + HOUR)).is_uncertain);
    }

    #[test]
    fn only_the_operator_overrules_a_peer() {
        for (trust, expected) in [(Likely, Err(PLAUSIBLE_MIN)), (ClockTrust::Always, Ok(PLAUSIBLE_MIN))] {
            let mut timeline = Timeline::new(&[], 1, reading(0, PLAUSIBLE_MIN), trust);
            meet(&mut timeline, 0, 2 * PLAUSIBLE_MIN);
            assert_eq!(date(&timeline, 0, Recipient::Local), expected);
        }
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_follow_a_peer() {
        let mut timeline = start(NOW + HOUR, Likely);
        timeline.advance(reading(NOW + HOUR, NOW));
        meet(&mut timeline, NOW + HOUR, NOW + 2 * HOUR);
        assert_eq!(timeline.reference(UnixMillis(NOW + HOUR)), Some(UnixMillis(NOW)));
    }

    #[test]
    fn a_neighbour_does_not_overrule_the_recipient() {
        let mut timeline = start(NOW, Unknown);
        let server = meet(&mut timeline, NOW, NOW);
        meet(&mut timeline, NOW, NOW + HOUR);
        assert_eq!(date(&timeline, NOW, server), Err(NOW));
    }

    #[test]
    fn a_clock_that_was_corrected_during_a_restart_is_trusted_once_a_peer_agrees() {
        let stored = start(NOW + HOUR, Likely).take_change(UnixMillis(NOW + HOUR), || true).unwrap();
        let mut timeline = Timeline::new(&stored, 2, reading(NOW, NOW), Likely);
        for (theirs, reference) in [(NOW + HOUR, None), (NOW, Some(UnixMillis(NOW)))] {
            meet(&mut timeline, NOW, theirs);
            assert_eq!(timeline.reference(UnixMillis(NOW)), reference);
        }
    }

    #[test]
    fn a_site_does_not_confirm_the_time_that_a_server_has_taken_from_it() {
        let stored = start(NOW, Likely).take_change(UnixMillis(NOW), || true).unwrap();
        let wall = NOW - HOUR;
        let mut timeline = Timeline::new(&stored, 2, reading(wall, wall), Likely);
        let site = PeerClock::new(UnixMillis(wall), UnixMillis(NOW + HOUR), Duration::ZERO).subordinate(true);
        for _ in 0..2 {
            timeline.compare(site);
            assert_eq!(timeline.now(UnixMillis(wall)), PublicationTime::uncertain(UnixMillis(NOW + HOUR)));
        }
    }

    #[test]
    fn an_entry_ages_across_a_restart_although_a_peer_has_dated_it_ahead() {
        let mut first = start(NOW, Unknown);
        meet(&mut first, NOW, NOW + HOUR);
        let stored = first.take_change(UnixMillis(NOW), || true).unwrap();
        let later = NOW + 20_000;
        let second = Timeline::new(&stored, 2, reading(later, later), Unknown);
        assert_eq!(second.elapsed(1, UnixMillis(NOW), UnixMillis(later)), Duration::from_secs(20));
    }

    #[test]
    fn a_slow_reply_is_no_disagreement() {
        let mut timeline = start(NOW, Likely);
        let peer = PeerClock::replied(UnixMillis(NOW + 20_000), UnixMillis(NOW), Duration::from_secs(20));
        timeline.compare(peer);
        assert_eq!(date(&timeline, NOW, Recipient::Peer(Some(peer))), Ok(NOW));
    }

    #[test]
    fn a_slow_reply_confirms_neither_a_clock_nor_a_time_that_was_taken_from_it() {
        for wall in [0, NOW + 20_000] {
            let mut timeline = start(wall, Unknown);
            let peer = PeerClock::replied(UnixMillis(wall), UnixMillis(NOW), Duration::from_secs(20));
            timeline.compare(peer);
            assert!(date(&timeline, wall, Recipient::Peer(Some(peer))).is_err());
            let peer = meet(&mut timeline, wall, NOW);
            assert_eq!(date(&timeline, wall, peer), Ok(NOW));
        }
    }

    /// Returns a board that has taken the time from a digest, which an outage has held up for 5 s.
    fn board_after_late_digest() -> Timeline {
        let mut timeline = start(0, Unknown);
        timeline.compare(PeerClock::new(UnixMillis(0), UnixMillis(NOW - 5_000), Duration::from_secs(10)));
        timeline
    }

    #[test]
    fn a_step_does_not_make_the_time_of_a_late_digest_final() {
        let mut timeline = board_after_late_digest();
        timeline.advance(reading(10, HOUR));
        let peer = meet(&mut timeline, 20, NOW + 20);
        assert_eq!(date(&timeline, 5, peer), Ok(NOW + 5));
    }

    #[test]
    fn the_time_of_a_digest_is_certain_after_a_restart_only_if_another_reading_has_confirmed_it() {
        let after_restart = |timeline: &mut Timeline| {
            let stored = timeline.take_change(UnixMillis(10), || true).unwrap();
            date(&Timeline::new(&stored, 2, reading(0, 0), Unknown), 0, Recipient::Peer(None))
        };
        let mut timeline = board_after_late_digest();
        assert_eq!(after_restart(&mut timeline), Err(NOW - 5_000));
        for _ in 0..2 {
            timeline.compare(PeerClock::new(UnixMillis(10), UnixMillis(NOW + 10), Duration::from_secs(10)));
        }
        assert_eq!(after_restart(&mut timeline), Ok(NOW));
    }

    #[test]
    fn a_correction_does_not_make_the_times_of_a_disputed_clock_certain() {
        let mut timeline = start(NOW + HOUR, Likely);
        meet(&mut timeline, NOW + HOUR, NOW);
        timeline.advance(reading(NOW + HOUR + 10, NOW + 10));
        assert_eq!(date(&timeline, NOW + HOUR, Recipient::Local), Err(NOW + HOUR));
    }

    #[test]
    fn a_clock_that_has_gone_back_across_a_restart_is_not_trusted() {
        let stored = start(NOW, Likely).take_change(UnixMillis(NOW), || true).unwrap();
        for (wall, is_uncertain) in [(NOW - HOUR, true), (NOW + HOUR, false)] {
            let mut stored = stored.clone();
            for run in [2, 3] {
                let mut timeline = Timeline::new(&stored, run, reading(wall, wall), Likely);
                assert_eq!(timeline.now(UnixMillis(wall)).is_uncertain, is_uncertain, "run {run}");
                stored = timeline.take_change(UnixMillis(wall), || true).unwrap();
            }
        }
    }
}
