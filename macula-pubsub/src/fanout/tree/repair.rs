//! Eager push, lazy push and tree repair.
//!
//! ```text
//!   first message:  X ── Have ────────▶ Y   Y lacks the message and has no parent for its publisher,
//!                   X ◀─ Want, graft ── Y   so the first neighbour to announce it becomes the parent.
//!                   X ── message ─────▶ Y
//!   later messages: X ── message ─────▶ Y   Pushed eagerly; Y's other neighbours only announce them.
//!   X fails:        Z ── Have ────────▶ Y   After a timeout, Y grafts Z as its new parent.
//! ```
//!
//! This is Plumtree (Leitão et al. 2007) with one tree per publisher. Each tree forms along the paths that
//! are fastest at the time, so it needs no later optimization, and publishers do not interfere with each
//! other. Announcements are repeated, so a lost announcement does not cause a lost message.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use rand::RngExt as _;

use super::effect::{
    Body, ControlMessage, Effect, Gossip, HOPS_UNKNOWN, SPAN_NUMBERS_MAX, SPANS_MAX, Span, StreamId,
};
use super::machine::{Timer, Tree};
use super::stream::{Missing, Stream, as_spans};

/// Minimum interval between prunes sent to one neighbour.
const PRUNE_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of messages sent in response to one request.
const ANSWERS_MAX: usize = 256;

/// Number of repeat intervals for which an idle stream is still announced.
const IDLE_REPEATS: u32 = 3;

/// Time to wait for the announcement of a neighbour that is not private, before grafting a private one.
const PRIVATE_GRAFT_DELAY: Duration = Duration::from_millis(200);

impl<M: Body> Tree<M> {
    /// Pushes or announces a message to every neighbour except those in `have`, which already have it.
    pub(super) fn spread(
        &mut self,
        now: Timestamp,
        have: &[NodeId],
        gossip: &Gossip<M>,
        out: &mut Vec<Effect<M>>,
    ) {
        let Gossip { stream, number, answer, hops, .. } = *gossip;
        let mut to = Vec::new();
        for (peer, link) in &mut self.links {
            if have.contains(peer) || *peer == stream.origin {
                continue;
            }
            let is_fed = link.pushes(&stream.origin);
            // Only announce a message that this node had to request, since its children have probably
            // requested it from another neighbour by now.
            if is_fed && !answer {
                link.last_sent = now;
                to.push(*peer);
            } else {
                let hops = HOPS_UNKNOWN;
                link.announce(Span { stream, first: number, last: number, hops, late: is_fed });
                self.timers.set_by(Timer::Batch, now + self.config.batch);
            }
        }
        if !to.is_empty() {
            self.metrics.pushed.inc_by(to.len() as u64);
            out.push(Effect::Push { to, parcel: Gossip { hops: hops.saturating_add(1), ..gossip.clone() } });
        }
    }

    /// Records a new message, and any earlier ones that turn out to be missing. Returns the peers known to
    /// have the new message.
    pub(super) fn note_arrival(
        &mut self,
        now: Timestamp,
        from: NodeId,
        gossip: &Gossip<M>,
        begins: u64,
    ) -> Vec<NodeId> {
        let Some(stream) = self.streams.get_mut(&gossip.stream.origin) else { return Vec::new() };
        stream.last_received = now;
        let mut have = stream.missing.get(&gossip.number).map(Missing::holders).unwrap_or_default();
        have.push(from);
        // Messages that precede the first one received will not be pushed to this node, so request them
        // immediately.
        let due = if stream.seen.is_some() { now + self.config.patience } else { now };
        for gap in stream.arrived(gossip, begins) {
            stream.missing_from(now, gap, due, from);
        }
        if !gossip.answer && self.links.contains_key(&from) {
            stream.parent = Some(from);
        }
        have
    }

    /// Handles a duplicate message, pruning the link unless the copy was requested or came from the parent.
    pub(super) fn on_duplicate(
        &mut self,
        now: Timestamp,
        from: NodeId,
        gossip: &Gossip<M>,
        out: &mut Vec<Effect<M>>,
    ) {
        self.metrics.duplicates.inc();
        let parent = self.streams.get(&gossip.stream.origin).and_then(|stream| stream.parent);
        let is_expected = gossip.answer || parent == Some(from);
        let Some(link) = self.links.get_mut(&from).filter(|_| !is_expected) else { return };
        if link.pruned.is_some_and(|at| now.since(at) < PRUNE_INTERVAL) {
            return;
        }
        link.pruned = Some(now);
        let contact = link.contact.clone();
        self.metrics.prunes.inc();
        self.send_control(now, contact.clone(), ControlMessage::Prune, out);
        // A prune applies to all publishers, so use empty spans to restore eager push for the streams whose
        // parent is this neighbour.
        let fed = self.streams.iter().filter(|(_, stream)| stream.parent == Some(from));
        let nothing_of = |(origin, stream): (&NodeId, &Stream<M>)| {
            let stream = StreamId { origin: *origin, run: stream.run };
            Span { stream, first: 1, last: 0, hops: HOPS_UNKNOWN, late: false }
        };
        let spans: Vec<Span> = fed.take(SPANS_MAX).map(nothing_of).collect();
        if !spans.is_empty() {
            self.send_control(now, contact, ControlMessage::Want { spans, graft: true }, out);
        }
    }

    /// Handles a neighbour's announcement.
    pub(super) fn on_have(&mut self, now: Timestamp, from: NodeId, spans: &[Span], out: &mut Vec<Effect<M>>) {
        let is_private = self.links.get(&from).is_some_and(|link| link.is_private);
        let has_choice = self.links.values().any(|link| link.is_private != is_private);
        for span in spans.iter().take(SPANS_MAX).filter(|span| span.first <= span.last) {
            let origin = span.stream.origin;
            let is_known = self.streams.get(&origin).is_some_and(|known| known.run == span.stream.run);
            if origin == self.me.id || !(is_known || self.may_begin(span.stream)) {
                continue;
            }
            let jitter = self.rng.random_range(0..=self.config.patience.as_millis() as u64 / 2);
            let graft_timeout = self.config.patience + Duration::from_millis(jitter);
            let unasked_max = self.config.held_max / 2;
            let Some(stream) = self.stream(now, span.stream) else { continue };
            // If nothing has arrived on this stream yet, start from the newest announced message.
            let span_max = if stream.seen.is_some() { SPAN_NUMBERS_MAX } else { 1 };
            let first = span.first.max(span.last.saturating_sub(span_max - 1));
            let lacking: Vec<u64> = (first..=span.last).filter(|number| stream.lacks(*number)).collect();
            if lacking.is_empty() {
                continue;
            }
            if !span.late {
                // If the sender was the parent, it has stopped pushing.
                stream.lose(&from);
            }
            let is_pushed = stream.parent.is_some_and(|parent| parent != from);
            let wait = match stream.parent {
                _ if is_pushed => Some(graft_timeout),
                None if is_private && has_choice => Some(PRIVATE_GRAFT_DELAY),
                _ => None,
            };
            for number in lacking {
                stream.missing_from(now, number, now + wait.unwrap_or_default(), from);
                if let Some(missing) = stream.missing.get_mut(&number).filter(|_| has_choice && !is_private) {
                    missing.prefer(&from);
                }
            }
            // Request early if the reorder buffer could overflow while waiting.
            let unasked = stream.missing.values().filter(|missing| !missing.was_asked_for()).count();
            if wait.is_some() && unasked <= unasked_max {
                self.set_repair(origin);
            } else {
                self.ask(now, origin, out);
            }
        }
    }

    /// Returns whether an announcement is enough to start tracking `stream`. The stream of a known publisher
    /// is only replaced when an actual message arrives.
    fn may_begin(&self, stream: StreamId) -> bool {
        !self.streams.contains_key(&stream.origin) && self.has_room_for_announced_stream()
    }

    /// Handles a request for messages, and switches the link to eager push if `graft` is set.
    pub(super) fn on_want(&mut self, from: NodeId, spans: &[Span], graft: bool, out: &mut Vec<Effect<M>>) {
        let spans = &spans[..spans.len().min(SPANS_MAX)];
        if graft && let Some(link) = self.links.get_mut(&from) {
            let origins = spans.iter().map(|span| span.stream.origin);
            link.graft(origins.filter(|origin| self.streams.contains_key(origin)), spans.is_empty());
        }
        let numbers = spans.iter().filter(|span| span.first <= span.last).flat_map(|span| {
            let last = span.last.min(span.first.saturating_add(SPAN_NUMBERS_MAX - 1));
            (span.first..=last).map(|number| (span.stream, number))
        });
        for (stream, number) in numbers.take(ANSWERS_MAX) {
            if let Some(gossip) = self.cache.get(stream, number) {
                let gossip = Gossip { hops: gossip.hops.saturating_add(1), answer: true, ..gossip.clone() };
                self.metrics.answered.inc();
                out.push(Effect::Push { to: vec![from], parcel: gossip });
            }
        }
    }

    /// Skips messages that have been missing for too long, and requests the rest.
    pub(super) fn repair(&mut self, now: Timestamp, origin: NodeId, out: &mut Vec<Effect<M>>) {
        let Some(stream) = self.streams.get_mut(&origin) else { return };
        let is_lost = |missing: &Missing| now.since(missing.since) >= self.config.give_up;
        let lost = stream.missing.extract_if(.., |_, missing| missing.due <= now && is_lost(missing));
        let lost: Vec<u64> = lost.map(|(number, _)| number).collect();
        for number in &lost {
            stream.reorder.give_up(*number);
            if let Some(seen) = &mut stream.seen {
                seen.insert(*number);
            }
        }
        let is_announced_only =
            stream.seen.is_none() && stream.missing.is_empty() && !stream.reorder.is_open();
        self.metrics.lost.inc_by(lost.len() as u64);
        self.deliver(origin, out);
        if is_announced_only {
            self.forget_stream(&origin);
        } else {
            self.ask(now, origin, out);
        }
    }

    /// Requests the missing messages whose retry is due, along with all that have not been requested yet.
    pub(super) fn ask(&mut self, now: Timestamp, origin: NodeId, out: &mut Vec<Effect<M>>) {
        let graft_timeout = self.config.patience;
        let Some(stream) = self.streams.get_mut(&origin) else { return };
        let id = StreamId { origin, run: stream.run };
        let mut requests: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        for (number, missing) in &mut stream.missing {
            let was_asked_for = missing.was_asked_for();
            if missing.due > now && was_asked_for {
                continue;
            }
            // Wait longer after the first request, whose answer may just be slow. If a retry is needed,
            // packet loss is more likely.
            missing.due = now + if was_asked_for { graft_timeout } else { 2 * graft_timeout };
            if let Some(holder) = missing.next_holder() {
                requests.entry(holder).or_default().push(*number);
            }
        }
        let is_fed = stream.parent.is_some_and(|parent| requests.contains_key(&parent));
        let parent = requests.keys().copied().find(|peer| !is_fed && self.links.contains_key(peer));
        if parent.is_some() {
            self.metrics.grafts.inc();
            stream.parent = parent;
        }
        for (holder, numbers) in requests {
            self.metrics.wanted.inc_by(numbers.len() as u64);
            let mut spans = as_spans(id, numbers);
            // Spans beyond the limit are requested on the next attempt.
            spans.truncate(SPANS_MAX);
            let contact = self.links.get(&holder).map(|link| link.contact.clone());
            let contact = contact.unwrap_or(Contact { id: holder, addrs: Vec::new() });
            self.send_control(
                now,
                contact,
                ControlMessage::Want { spans, graft: parent == Some(holder) },
                out,
            );
        }
        self.set_repair(origin);
    }

    /// Announces recent messages again.
    pub(super) fn repeat(&mut self, now: Timestamp) {
        let recent_messages = self.config.repeat_interval * IDLE_REPEATS;
        let recent =
            self.streams.iter().filter(|(_, stream)| now.since(stream.last_received) <= recent_messages);
        let mut recent = recent.peekable();
        if recent.peek().is_some() {
            self.timers.set(Timer::Repeat, now + self.config.repeat_interval);
            self.timers.set_by(Timer::Batch, now + self.config.batch);
        }
        let spans =
            recent.flat_map(|(origin, stream)| stream.latest(StreamId { origin: *origin, run: stream.run }));
        let spans: Vec<Span> = spans.take(2 * SPANS_MAX).collect();
        for link in self.links.values_mut() {
            spans.iter().for_each(|span| link.announce(*span));
        }
    }

    pub(super) fn set_repair(&mut self, origin: NodeId) {
        match self.streams.get(&origin).and_then(Stream::due) {
            Some(at) => self.timers.set(Timer::Repair(origin), at),
            None => self.timers.cancel(Timer::Repair(origin)),
        }
    }
}
