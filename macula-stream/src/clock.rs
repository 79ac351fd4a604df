//! Connects the [`Timeline`] to the node's clocks and to its log.

use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Clock, PublicationTime, UnixMillis};
use parking_lot::{Mutex, MutexGuard};

use crate::store::{Entry, Ledger, TIMELINE_KEY};
use crate::timeline::{ClockTrust, PeerClock, Reading, Recipient, Timeline, WallClock};

/// The source of the times of publication.
pub(crate) struct MessageClock {
    timer: Arc<dyn Clock>,
    wall: Option<Arc<dyn WallClock>>,
    /// Locked after the ledger.
    timeline: Mutex<Timeline>,
}

impl MessageClock {
    pub(crate) fn load(timer: Arc<dyn Clock>, wall: Option<Arc<dyn WallClock>>, ledger: &Ledger) -> Self {
        let trust = wall.as_ref().map_or(ClockTrust::Likely, |wall| wall.trust());
        let timeline = Timeline::new(ledger.timeline(), ledger.run(), read(&*timer, wall.as_deref()), trust);
        Self { timer, wall, timeline: Mutex::new(timeline) }
    }

    /// Returns the [`stored_at`](Entry::stored_at) of new entries, and logs what is needed to date them.
    pub(crate) fn stamp(&self, ledger: &mut Ledger) -> UnixMillis {
        let (mut timeline, timer) = self.advance();
        if let Some(encoded) =
            timeline.take_change(timer, || ledger.readers().any(|(_, it)| !it.is_drained()))
        {
            ledger.set_metadata(TIMELINE_KEY, encoded);
        }
        timer
    }

    /// Logs any new correction for the entries of this run.
    pub(crate) fn tick(&self, ledger: &mut Ledger) {
        let is_in_use = self.advance().0.is_in_use();
        if is_in_use {
            self.stamp(ledger);
        }
    }

    pub(crate) fn refresh_trust(&self) {
        if let Some(trust) = self.wall.as_ref().map(|wall| wall.trust()) {
            self.advance().0.set_trust(trust);
        }
    }

    pub(crate) fn now(&self) -> PublicationTime {
        let (timeline, timer) = self.advance();
        timeline.now(timer)
    }

    /// Returns this node's clock for its peers in Unix milliseconds, or 0 if it is not trusted.
    pub(crate) fn reference(&self) -> u64 {
        let (timeline, timer) = self.advance();
        timeline.reference(timer).unwrap_or_default().0
    }

    /// Compares clocks with a peer, whose [reference](Self::reference) has taken up to `delay` to arrive.
    pub(crate) fn compare(&self, reference: u64, delay: Duration) -> Option<PeerClock> {
        let (mut timeline, timer) = self.advance();
        (reference > 0).then(|| timeline.compare(timer, UnixMillis(reference), delay))
    }

    /// Dates an entry whose message has no time. For one from an older release, only the arrival is known.
    pub(crate) fn date(&self, entry: &Entry, recipient: Recipient) -> PublicationTime {
        let time = self.timeline.lock().date(entry.run, UnixMillis(entry.stored_at), recipient);
        if entry.origin.is_some() { PublicationTime::uncertain(time.at) } else { time }
    }

    fn advance(&self) -> (MutexGuard<'_, Timeline>, UnixMillis) {
        let mut timeline = self.timeline.lock();
        let now = read(&*self.timer, self.wall.as_deref());
        timeline.advance(now);
        (timeline, now.timer)
    }
}

fn read(timer: &dyn Clock, wall: Option<&dyn WallClock>) -> Reading {
    let timer = timer.unix();
    Reading { timer, wall: wall.map_or(timer, WallClock::now) }
}
