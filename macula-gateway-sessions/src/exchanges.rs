//! Tracks the QoS 2 messages that a client publishes, by packet identifier. A sans-IO state machine.
//!
//! ```text
//!   PUBLISH ── begin ──► in progress ── published ──► published ── end ──► identifier released
//!      ▲                     │                                    PUBREL
//!      └── retransmission ───┘
//! ```
//!
//! A gateway can fail after publishing a message but before acknowledging it. The client then resends it, possibly
//! to another gateway, which publishes it under the same id so that subscribers can drop the duplicate. Clients
//! reuse packet identifiers immediately, often for the same content, so the id includes how many times the
//! identifier has been released. Both gateways know that count, because PUBCOMP is only sent once the count is on
//! disk and replicated.
//!
//! Counts can go back: on a replica that was cut off, or on a restored disk. Each connection therefore uses the inherited ids
//! only for retransmissions, and [switches](Exchanges::switch_ids) to new ones with its first new message. If a client
//! keeps reusing one identifier, a retransmission could be mistaken for an earlier message too. Each of its messages
//! therefore gets a random id, which is stored and replicated before it is used. If the client also repeats its
//! messages, or if the replica has restarted, that id does not survive a failover, since a duplicate is better than a loss.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use crate::bugs::SessionBug;

/// Maximum number of run-length entries in [`Ends`]. Sequential packet identifiers need only two or three.
const RUNS_MAX: usize = 1_024;

/// Number of messages within which a repeated one is noticed.
const RECENT_MAX: usize = 16;

/// Number of rejected messages whose ids are remembered.
const REJECTED_MAX: usize = 64;

/// The QoS 2 exchanges of one session.
#[derive(Debug)]
pub(super) struct Exchanges {
    under_way: BTreeMap<u16, Stage>,
    ends: Ends,
    /// Whether the connection still uses the ids of an earlier one.
    is_inherited: bool,
    /// Hashes of the latest messages, until one is repeated with a reused identifier.
    recent: Vec<u64>,
    /// The latest rejected messages. One may have been delivered, and is resent if its rejection was lost.
    rejected: Vec<Exchange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stage {
    is_published: bool,
    /// Whether the current connection has sent the message.
    is_current: bool,
}

/// The identity of one QoS 2 message from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    packet: u16,
    /// How many times the packet identifier has been released before.
    ends: u32,
    session: u64,
}

/// The action to take for a client's QoS 2 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begun {
    /// Publish it. Its [id](Exchange::id) is the same as in any earlier attempt.
    Publish(Exchange),
    /// Skip it, because it was published or this connection is publishing it.
    Known,
}

/// Run-length encoded release counts of all packet identifiers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ends {
    /// A random number that distinguishes the session from earlier ones of the same name.
    #[serde(default)]
    session: u64,
    /// The unfinished exchanges that use another number in place of `session`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    unfinished: BTreeMap<u16, u64>,
    /// Release counts, each applying from its key up to the next key. Identifiers below the first key have count 0.
    #[serde(default)]
    runs: BTreeMap<u16, u32>,
    /// Whether the client has sent the same topic and payload twice while it was reusing identifiers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    repeats: bool,
}

impl Exchange {
    pub const fn packet(&self) -> u16 {
        self.packet
    }

    /// Returns the message's id, which is the same on all gateways. `content` is a hash of topic and payload. It
    /// distinguishes a new message from a client that has lost its state and reuses an identifier.
    pub fn id(&self, content: u64) -> String {
        let Self { packet, ends, session } = self;
        format!("{session:x}-{packet}-{ends}-{content:x}")
    }
}

impl Exchanges {
    /// Creates the state for a new session. `session` must be random.
    pub(super) fn new(session: u64) -> Self {
        Self {
            under_way: BTreeMap::new(),
            ends: Ends { session, ..Ends::default() },
            is_inherited: false,
            recent: Vec::new(),
            rejected: Vec::new(),
        }
    }

    /// Precedes [`begin`](Self::begin), and returns whether the message gets an id that has yet to be stored. `fresh` must
    /// be random. A client sends all its retransmissions first (MQTT 5 §4.6).
    pub(super) fn switch_ids(&mut self, packet: u16, dup: bool, fresh: u64) -> bool {
        let Self { under_way, ends, is_inherited, .. } = self;
        if under_way.contains_key(&packet) || SessionBug::ReuseIds.is_planted() {
            return false;
        }
        let is_first = !dup && std::mem::take(is_inherited);
        if is_first {
            let earlier = std::mem::replace(&mut ends.session, fresh.max(1));
            let session = |packet: &u16| ends.unfinished.get(packet).copied().unwrap_or(earlier);
            ends.unfinished =
                under_way.keys().take(RUNS_MAX).map(|packet| (*packet, session(packet))).collect_tree();
        }
        let is_random = ends.is_reused(packet)
            && !(dup && ends.unfinished.contains_key(&packet))
            && ends.unfinished.len() < RUNS_MAX;
        if is_random {
            ends.unfinished.insert(packet, fresh);
        }
        is_first || is_random
    }

    /// Records that a new connection has resumed the session.
    pub(super) fn attach(&mut self) {
        self.is_inherited = true;
        self.under_way.values_mut().for_each(|stage| stage.is_current = false);
    }

    /// Records that another gateway may have finished the current exchanges. Only a message with the DUP flag then keeps
    /// its id, and it is published again.
    pub(super) fn doubt(&mut self) {
        self.under_way.clear();
    }

    /// Records the `content` of a message that is not a retransmission. Returns whether the session's record has changed.
    pub(super) fn note_content(&mut self, packet: u16, content: u64) -> bool {
        if self.ends.repeats {
            return false;
        }
        self.ends.repeats = self.recent.contains(&content) && self.ends.is_reused(packet);
        self.recent.insert(0, content);
        self.recent.truncate(RECENT_MAX);
        self.ends.repeats
    }

    /// Discards the ids of unfinished messages if the client may repeat both packet identifiers and messages. A replica that was
    /// cut off cannot tell their retransmission from that of a later message. `is_outdated` means that it has restarted since it heard
    /// from the owner. `fresh` must be random.
    pub(super) fn forget_reused(&mut self, is_outdated: bool, fresh: u64) {
        // Only the second message shows whether a client reuses identifiers.
        if is_outdated && self.ends.runs.is_empty() {
            self.ends = Ends { session: fresh.max(1), ..Ends::default() };
            self.under_way.clear();
        }
        if !self.ends.repeats && !is_outdated {
            return;
        }
        let mut unfinished = std::mem::take(&mut self.ends.unfinished);
        unfinished.retain(|packet, _| !self.ends.is_reused(*packet));
        self.under_way.retain(|packet, _| !self.ends.is_reused(*packet));
        self.ends.unfinished = unfinished;
    }

    /// Handles a PUBLISH, where `dup` is the DUP flag. Some clients omit the flag when resending, while others
    /// lose their state and reuse the identifier for a new message. Subscribers tell these apart by content.
    pub(super) fn begin(&mut self, packet: u16, dup: bool) -> Begun {
        let found = self.under_way.get(&packet).copied();
        let is_published = match found {
            Some(Stage { is_current: true, .. }) => return Begun::Known,
            Some(Stage { is_published, .. }) => is_published && dup,
            None => false,
        };
        self.rejected.retain(|rejected| dup || rejected.packet != packet);
        self.under_way.insert(packet, Stage { is_published, is_current: true });
        if is_published { Begun::Known } else { Begun::Publish(self.current(packet)) }
    }

    fn current(&self, packet: u16) -> Exchange {
        let session = self.ends.unfinished.get(&packet).copied().unwrap_or(self.ends.session);
        let rejected = self.rejected.iter().find(|rejected| rejected.packet == packet);
        rejected.copied().unwrap_or(Exchange { session, ..self.ends.next(packet) })
    }

    /// Makes the retransmission of a message count as unpublished. It keeps its id.
    pub(super) fn reopen(&mut self, packet: u16) {
        if let Some(stage) = self.under_way.get_mut(&packet).filter(|stage| !stage.is_current) {
            stage.is_published = false;
        }
    }

    /// Marks a message as published. Returns its packet identifier, unless it was already marked or the identifier has
    /// been reused.
    pub(super) fn published(&mut self, exchange: &Exchange) -> Option<u16> {
        let is_this = self.ends.of(exchange.packet) == exchange.ends;
        let stage =
            self.under_way.get_mut(&exchange.packet).filter(|stage| is_this && !stage.is_published)?;
        stage.is_published = true;
        Some(exchange.packet)
    }

    /// Like [`end`](Self::end), but a retransmission of the message keeps its id.
    pub(super) fn reject(&mut self, packet: u16) -> Exchange {
        let rejected = self.current(packet);
        let next = self.end(packet);
        self.rejected.insert(0, rejected);
        self.rejected.truncate(REJECTED_MAX);
        next
    }

    /// Releases a packet identifier, and returns the next exchange that will use it.
    pub(super) fn end(&mut self, packet: u16) -> Exchange {
        self.rejected.retain(|rejected| rejected.packet != packet);
        self.under_way.remove(&packet);
        self.ends.count(packet);
        self.ends.next(packet)
    }

    /// Applies the owner's note that the message with this packet identifier was published.
    pub(super) fn apply_published(&mut self, packet: u16) {
        self.under_way.insert(packet, Stage { is_published: true, is_current: false });
    }

    /// Applies the owner's note that a packet identifier was released.
    pub(super) fn apply_end(&mut self, next: &Exchange) {
        self.under_way.remove(&next.packet);
        if next.session != self.ends.session {
            self.ends = Ends { session: next.session, repeats: self.ends.repeats, ..Ends::default() };
        }
        self.ends.set(next.packet, next.ends);
    }

    /// Returns the packet identifiers of published messages that the client may resend.
    pub(super) fn seen(&self) -> impl Iterator<Item = u16> {
        self.under_way.iter().filter(|(_, stage)| stage.is_published).map(|(packet, _)| *packet)
    }

    pub(super) const fn ends(&self) -> &Ends {
        &self.ends
    }

    /// Restores the state from disk or from another gateway.
    pub(super) fn restore(&mut self, seen: impl IntoIterator<Item = u16>, ends: &Ends) {
        self.merge_ends(ends);
        self.under_way.clear();
        for packet in seen {
            // A snapshot may predate the note that the identifier was released.
            if ends.session == 0 || ends.of(packet) == self.ends.of(packet) {
                self.apply_published(packet);
            }
        }
    }

    /// Merges release counts. Within one session they only grow, so the highest is the latest.
    pub(super) fn merge_ends(&mut self, ends: &Ends) {
        let repeats = self.ends.repeats || ends.repeats;
        if ends.session == self.ends.session {
            self.ends.keep_highest(ends);
        } else if ends.session != 0 {
            self.ends = ends.clone();
        }
        self.ends.repeats = repeats;
    }
}

impl Ends {
    fn of(&self, packet: u16) -> u32 {
        self.runs.range(..=packet).next_back().map_or(0, |(_, ends)| *ends)
    }

    /// Returns whether the client has used an identifier more often than it would by counting through all of them.
    fn is_reused(&self, packet: u16) -> bool {
        self.of(packet) > self.of(packet.wrapping_add(1 << 15).max(1))
    }

    fn next(&self, packet: u16) -> Exchange {
        Exchange { packet, ends: self.of(packet), session: self.session }
    }

    fn count(&mut self, packet: u16) {
        self.set(packet, self.of(packet).wrapping_add(1));
    }

    fn set(&mut self, packet: u16, ends: u32) {
        self.unfinished.remove(&packet);
        let before = packet.checked_sub(1).map_or(0, |before| self.of(before));
        let after = packet.checked_add(1).map(|after| (after, self.of(after)));
        self.begin_run(packet, ends, before);
        if let Some((after, of_after)) = after {
            self.begin_run(after, of_after, ends);
        }
        if self.runs.len() > RUNS_MAX {
            // Switch to unused ids. A message in flight is duplicated if the gateway fails at this moment.
            self.session = self.session.wrapping_add(1);
            self.runs.clear();
        }
    }

    fn begin_run(&mut self, packet: u16, ends: u32, before: u32) {
        if ends == before {
            self.runs.remove(&packet);
        } else {
            self.runs.insert(packet, ends);
        }
    }

    fn keep_highest(&mut self, others: &Self) {
        let mut unfinished = std::mem::take(&mut self.unfinished);
        unfinished.retain(|packet, _| self.of(*packet) >= others.of(*packet));
        unfinished
            .extend(others.unfinished.iter().filter(|(packet, _)| others.of(**packet) >= self.of(**packet)));
        self.unfinished = unfinished;
        let begins: BTreeSet<u16> = self.runs.keys().chain(others.runs.keys()).copied().collect();
        let highest = |packet: u16| (packet, self.of(packet).max(others.of(packet)));
        let mut runs: Vec<(u16, u32)> = begins.into_iter().map(highest).collect();
        runs.dedup_by_key(|(_, ends)| *ends);
        self.runs = runs.into_iter().collect_tree();
    }
}

#[cfg(test)]
#[path = "exchanges_test.rs"]
mod tests;
