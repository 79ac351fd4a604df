//! What a client publishes exactly once: which message it means by a packet identifier. A machine without I/O.
//!
//! ```text
//!   PUBLISH ── begin ──► under way ── published ──► published ── end ──► the identifier is free
//!      ▲                     │                                  PUBREL
//!      └── again, the same ──┘
//! ```
//!
//! A gateway that dies may have published a message without telling the client, which sends it again, to this gateway or another one. That
//! one publishes it under the same id, and subscribers leave out what they have. Clients use a packet identifier again at once, often for
//! the same content. So the id of a message also says how often its identifier was free before. Both gateways know that number, as the client
//! is told that an identifier is free (PUBCOMP) once the disk and other gateways know it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Most runs of [`Ends`]. Clients count their packet identifiers up, which takes two or three.
const RUNS_MAX: usize = 1_024;

/// See the module.
#[derive(Debug)]
pub(super) struct Exchanges {
    under_way: BTreeMap<u16, Stage>,
    ends: Ends,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stage {
    is_published: bool,
    /// The present connection has sent it.
    is_current: bool,
}

/// A message that the client wants to be taken once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exchange {
    packet: u16,
    /// How often the packet identifier was free before.
    ends: u32,
    session: u64,
}

/// What is to be done with a client's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Begun {
    /// Publish it, under the [id](Exchange::id) that it also had if it was published before.
    Publish(Exchange),
    /// It was published, or this connection is about to.
    Known,
}

/// How often each packet identifier was free again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ends {
    /// Drawn when the session begins: an earlier one may have had its name.
    #[serde(default)]
    session: u64,
    /// From this identifier on, up to the next one that is named here. Before the first: never.
    #[serde(default)]
    runs: BTreeMap<u16, u32>,
}

impl Exchange {
    /// The packet identifier.
    pub(crate) const fn packet(&self) -> u16 {
        self.packet
    }

    /// The id under which the message is published, at whatever gateway. `content`: a hash of topic and payload, by which the message of a
    /// client that has forgotten what it sent before differs from that.
    pub(crate) fn id(&self, content: u64) -> String {
        let Self { packet, ends, session } = self;
        format!("{session:x}-{packet}-{ends}-{content:x}")
    }
}

impl Exchanges {
    /// Those of a new session. `session` is a random number.
    pub(super) fn new(session: u64) -> Self {
        Self { under_way: BTreeMap::new(), ends: Ends { session, runs: BTreeMap::new() } }
    }

    /// There is another connection.
    pub(super) fn attach(&mut self) {
        self.under_way.values_mut().for_each(|stage| stage.is_current = false);
    }

    /// The client sends a message. `is_repeated`: it says that it has sent it before. Some do not say so, and others have lost their memory and
    /// mean a new message. Subscribers tell these apart by the content.
    pub(super) fn begin(&mut self, packet: u16, is_repeated: bool) -> Begun {
        let found = self.under_way.get(&packet).copied();
        let is_published = match found {
            Some(Stage { is_current: true, .. }) => return Begun::Known,
            Some(Stage { is_published, .. }) => is_published && is_repeated,
            None => false,
        };
        self.under_way.insert(packet, Stage { is_published, is_current: true });
        if is_published { Begun::Known } else { Begun::Publish(self.ends.next(packet)) }
    }

    /// A message is published. Returns its packet identifier, unless that is known or stands for another message by now.
    pub(super) fn published(&mut self, exchange: &Exchange) -> Option<u16> {
        let is_this = self.ends.of(exchange.packet) == exchange.ends;
        let stage =
            self.under_way.get_mut(&exchange.packet).filter(|stage| is_this && !stage.is_published)?;
        stage.is_published = true;
        Some(exchange.packet)
    }

    /// The client will not send the message of this packet identifier again. Returns what comes next under it.
    pub(super) fn end(&mut self, packet: u16) -> Exchange {
        self.under_way.remove(&packet);
        self.ends.count(packet);
        self.ends.next(packet)
    }

    /// Another gateway, which has the session, says that the message of this packet identifier is published.
    pub(super) fn apply_published(&mut self, packet: u16) {
        self.under_way.insert(packet, Stage { is_published: true, is_current: false });
    }

    /// It says that the packet identifier is free, and what comes next under it.
    pub(super) fn apply_end(&mut self, next: &Exchange) {
        self.under_way.remove(&next.packet);
        if next.session != self.ends.session {
            self.ends = Ends { session: next.session, ..Ends::default() };
        }
        self.ends.set(next.packet, next.ends);
    }

    /// Packet identifiers of messages that were published, and that the client may send again.
    pub(super) fn seen(&self) -> impl Iterator<Item = u16> {
        self.under_way.iter().filter(|(_, stage)| stage.is_published).map(|(packet, _)| *packet)
    }

    pub(super) const fn ends(&self) -> &Ends {
        &self.ends
    }

    /// What the disk has, or another gateway.
    pub(super) fn restore(&mut self, seen: impl IntoIterator<Item = u16>, ends: &Ends) {
        let stage = Stage { is_published: true, is_current: false };
        self.under_way = seen.into_iter().map(|packet| (packet, stage)).collect();
        self.merge_ends(ends);
    }

    /// The same for the numbers alone. Those of one session only grow, so that the highest are the latest.
    pub(super) fn merge_ends(&mut self, ends: &Ends) {
        if ends.session == self.ends.session {
            self.ends.keep_highest(ends);
        } else if ends.session != 0 {
            self.ends = ends.clone();
        }
    }
}

impl Ends {
    fn of(&self, packet: u16) -> u32 {
        self.runs.range(..=packet).next_back().map_or(0, |(_, ends)| *ends)
    }

    fn next(&self, packet: u16) -> Exchange {
        Exchange { packet, ends: self.of(packet), session: self.session }
    }

    fn count(&mut self, packet: u16) {
        self.set(packet, self.of(packet).wrapping_add(1));
    }

    fn set(&mut self, packet: u16, ends: u32) {
        let before = packet.checked_sub(1).map_or(0, |before| self.of(before));
        let after = packet.checked_add(1).map(|after| (after, self.of(after)));
        self.begin_run(packet, ends, before);
        if let Some((after, of_after)) = after {
            self.begin_run(after, of_after, ends);
        }
        if self.runs.len() > RUNS_MAX {
            // Ids that were never used. A message that is under way comes twice if the gateway dies right now.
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
        let begins: BTreeSet<u16> = self.runs.keys().chain(others.runs.keys()).copied().collect();
        let highest = |packet: u16| (packet, self.of(packet).max(others.of(packet)));
        let mut runs: Vec<(u16, u32)> = begins.into_iter().map(highest).collect();
        runs.dedup_by_key(|(_, ends)| *ends);
        self.runs = runs.into_iter().collect();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(begun: Begun) -> String {
        match begun {
            Begun::Publish(exchange) => exchange.id(0),
            Begun::Known => panic!("it is known"),
        }
    }

    #[test]
    fn a_repetition_has_its_id_at_any_gateway_and_the_next_message_another_one() {
        let mut old = Exchanges::new(7);
        let mut new = Exchanges::new(8);
        new.restore([], old.ends());
        let first = id(old.begin(1, false));
        assert_eq!(old.begin(1, true), Begun::Known, "this connection has sent it");
        new.attach();
        assert_eq!(id(new.begin(1, true)), first, "the old gateway died before it could say anything");

        new.apply_end(&old.end(1));
        let second = id(old.begin(1, false));
        assert_ne!(second, first);
        assert_eq!(id(new.begin(1, true)), second);
        assert_ne!(id(old.begin(2, false)), second);
        assert_ne!(id(Exchanges::new(9).begin(1, false)), first, "another session of this name");
    }

    #[test]
    fn what_was_published_is_not_again_unless_it_may_be_another_message() {
        let mut exchanges = Exchanges::new(7);
        let Begun::Publish(first) = exchanges.begin(1, false) else { panic!("it is new") };
        assert_eq!((exchanges.published(&first), exchanges.published(&first)), (Some(1), None));
        exchanges.attach();
        assert_eq!(exchanges.begin(1, true), Begun::Known);
        exchanges.attach();
        let Begun::Publish(second) = exchanges.begin(1, false) else {
            panic!("the client does not say what it is")
        };
        assert_eq!(second.id(7), first.id(7), "it is the same");
        assert_ne!(second.id(8), first.id(7), "the client has lost its memory");
        assert_eq!(exchanges.published(&second), Some(1));
        assert_eq!(exchanges.seen().collect::<Vec<_>>(), [1]);
        exchanges.end(1);
        let Begun::Publish(third) = exchanges.begin(1, false) else { panic!("it is new") };
        assert_eq!(exchanges.published(&second), None, "that was the one before");
        assert_ne!(third.id(7), second.id(7));
    }

    #[test]
    fn a_gateway_that_missed_something_does_not_go_back() {
        let mut ahead = Exchanges::new(7);
        let mut behind = Exchanges::new(7);
        for packet in [1, 2, 3, 1] {
            ahead.end(packet);
        }
        behind.end(1);
        behind.end(9);
        ahead.restore([5], behind.ends());
        assert_eq!([1, 2, 3, 4, 9].map(|packet| ahead.ends.of(packet)), [2, 1, 1, 0, 1]);
    }

    proptest! {
        #[test]
        fn runs_count_as_a_number_for_each_identifier_would(packets in proptest::collection::vec(0..12_u16, 0..200)) {
            let mut ends = Ends::default();
            let mut counts = [0; 13];
            for packet in packets {
                ends.count(packet);
                counts[usize::from(packet)] += 1;
                prop_assert_eq!(std::array::from_fn(|packet| ends.of(packet as u16)), counts);
            }
        }
    }

    #[test]
    fn clients_that_count_up_take_little_room() {
        for under_way in [0, 1, 3] {
            let mut ends = Ends::default();
            // They do not end in order.
            for packet in (0..3).flat_map(|_| 1..=u16::MAX) {
                ends.count(packet ^ under_way);
                assert!(ends.runs.len() < 12, "{:?}", ends.runs);
            }
            assert_eq!(ends.session, 0);
        }
    }

    #[test]
    fn whoever_uses_identifiers_at_random_gets_ids_that_were_never_used() {
        let mut exchanges = Exchanges::new(7);
        let mut replica = Exchanges::new(7);
        let mut ids = BTreeSet::new();
        for packet in (0..RUNS_MAX as u16).map(|packet| packet * 5).chain(0..20) {
            assert!(ids.insert(id(exchanges.begin(packet, false))));
            replica.apply_end(&exchanges.end(packet));
            assert!(exchanges.ends.runs.len() <= RUNS_MAX);
            assert_eq!(replica.ends, exchanges.ends);
        }
        assert_ne!(exchanges.ends.session, 7);
    }
}
