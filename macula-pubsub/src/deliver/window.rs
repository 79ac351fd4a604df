//! What was already received: order kept, duplicates excluded.
//!
//! For each (publisher, realm, topic) the window remembers the highest sequence number of the publisher's
//! current epoch. A message passes if its number is higher. So among those messages that pass, order is the
//! publisher's and nothing passes twice; a message that comes late (over an older connection, say) is refused
//! rather than delivered out of order.
//!
//! Whoever is in a tree can send others signed messages of a publisher's earlier run again. So what comes by way of others does not end
//! the run that is known: it is counted beside it.
//!
//! The window is bounded. When it is full, the least recently heard half of its topics is forgotten: a duplicate
//! that comes after that passes.

use std::collections::BTreeMap;

use macula_proto::{Name, NodeId, Realm};

use crate::message::Content;

/// Whether a message is new.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fresh,
    /// Seen before, or later than one that was seen.
    Stale,
}

#[derive(Debug)]
pub(crate) struct Window {
    slots: BTreeMap<(NodeId, Realm, Name), usize>,
    marks: Vec<Mark>,
    entries_max: usize,
    heard: u64,
    /// Counts how often slots became invalid.
    forgotten: u64,
}

/// Where a topic's mark is, to find it again without its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    at: usize,
    forgotten: u64,
}

#[derive(Debug, Clone, Copy)]
struct Mark {
    epoch: u64,
    /// The epoch before this one: its stragglers are refused. Epochs have no order, so that a publisher whose
    /// clock was set back is not mute.
    superseded: Option<u64>,
    sequence: u64,
    heard: u64,
    /// The epoch and the highest number of what others handed on last of another run.
    relayed: Option<(u64, u64)>,
}

impl Window {
    /// A window of at most `entries_max` topics, each publisher's counted on its own.
    pub(crate) fn new(entries_max: usize) -> Self {
        Self {
            slots: BTreeMap::new(),
            marks: Vec::new(),
            entries_max: entries_max.max(2),
            heard: 0,
            forgotten: 0,
        }
    }

    /// Looks at a message and remembers it. `slot` is where its topic's mark was found last.
    /// `is_relayed`: it did not come from its publisher.
    pub(crate) fn check(&mut self, content: &Content, slot: &mut Option<Slot>, is_relayed: bool) -> Verdict {
        self.heard += 1;
        let heard = self.heard;
        let forgotten = self.forgotten;
        if let Some(slot) = slot
            && slot.forgotten == forgotten
        {
            return self.marks[slot.at].check(content.epoch, content.sequence, heard, is_relayed);
        }
        let key = (content.publisher, content.realm.clone(), content.topic.clone());
        if let Some(at) = self.slots.get(&key) {
            *slot = Some(Slot { at: *at, forgotten });
            return self.marks[*at].check(content.epoch, content.sequence, heard, is_relayed);
        }
        if self.marks.len() >= self.entries_max {
            self.forget_half();
        }
        let epoch = content.epoch;
        let sequence = content.sequence;
        let mark = Mark { epoch, superseded: None, sequence, heard, relayed: None };
        *slot = Some(Slot { at: self.marks.len(), forgotten: self.forgotten });
        self.slots.insert(key, self.marks.len());
        self.marks.push(mark);
        Verdict::Fresh
    }

    /// Notes that a topic, whose message was just found to be fresh, has come as far as this number.
    pub(crate) fn advance(&mut self, slot: Option<Slot>, sequence: u64) {
        if let Some(slot) = slot {
            self.marks[slot.at].sequence = sequence;
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.marks.len()
    }

    fn forget_half(&mut self) {
        let mut ages: Vec<u64> = self.marks.iter().map(|mark| mark.heard).collect();
        let middle = ages.len() / 2;
        let (_, &mut median, _) = ages.select_nth_unstable(middle);
        let mut kept = Vec::with_capacity(self.marks.len());
        self.slots.retain(|_, at| {
            let mark = self.marks[*at];
            let keep = mark.heard > median;
            if keep {
                *at = kept.len();
                kept.push(mark);
            }
            keep
        });
        self.marks = kept;
        self.forgotten += 1;
    }
}

impl Mark {
    fn check(&mut self, epoch: u64, sequence: u64, heard: u64, is_relayed: bool) -> Verdict {
        if epoch != self.epoch {
            if self.superseded == Some(epoch) {
                return Verdict::Stale;
            }
            let known = self.relayed.filter(|(of, _)| *of == epoch).map_or(0, |(_, last)| last);
            if is_relayed {
                self.relayed = Some((epoch, known.max(sequence)));
                self.heard = heard;
                return if sequence > known { Verdict::Fresh } else { Verdict::Stale };
            }
            self.superseded = Some(std::mem::replace(&mut self.epoch, epoch));
            self.sequence = known;
        }
        if sequence <= self.sequence {
            return Verdict::Stale;
        }
        self.sequence = sequence;
        self.heard = heard;
        Verdict::Fresh
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Payload;

    fn content(topic: &str, epoch: u64, sequence: u64) -> Content {
        Content {
            realm: Realm::default(),
            topic: topic.parse().unwrap(),
            payload: Payload::default(),
            publisher: NodeId::from_bytes([1; 32]),
            epoch,
            sequence,
            retained_as: 0,
        }
    }

    #[test]
    fn only_higher_numbers_pass_and_gaps_are_fine() {
        let mut window = Window::new(10);
        let verdicts: Vec<bool> = [5, 5, 4, 6, 9, 7]
            .map(|sequence| window.check(&content("a", 1, sequence), &mut None, false) == Verdict::Fresh)
            .to_vec();
        assert_eq!(verdicts, [true, false, false, true, true, false]);
        assert_eq!(
            window.check(&content("b", 1, 1), &mut None, false),
            Verdict::Fresh,
            "each topic counts for itself"
        );
    }

    #[test]
    fn a_restarted_publisher_begins_anew_and_its_stragglers_are_refused() {
        let mut window = Window::new(10);
        window.check(&content("a", 9, 100), &mut None, false);
        assert_eq!(
            window.check(&content("a", 3, 1), &mut None, false),
            Verdict::Fresh,
            "whatever the clock said at its start"
        );
        assert_eq!(window.check(&content("a", 9, 101), &mut None, false), Verdict::Stale);
        assert_eq!(window.check(&content("a", 3, 2), &mut None, false), Verdict::Fresh);
    }

    #[test]
    fn what_others_hand_on_of_an_earlier_run_does_not_end_the_present_one() {
        let mut window = Window::new(10);
        let mut is_fresh = |epoch, sequence, is_relayed| {
            window.check(&content("a", epoch, sequence), &mut None, is_relayed) == Verdict::Fresh
        };
        assert!(is_fresh(5, 10, false));
        assert!(is_fresh(3, 7, true), "nobody remembers it");
        assert!(!is_fresh(3, 7, true), "but once");
        assert!(is_fresh(5, 11, false) && is_fresh(5, 12, true), "it goes on");
        assert!(is_fresh(6, 2, true), "its next run is heard of by way of others");
        assert!(!is_fresh(6, 2, false) && is_fresh(6, 3, false), "and then from itself");
        assert!(!is_fresh(5, 13, true) && !is_fresh(5, 13, false), "which ends the one before");
    }

    #[test]
    fn it_stays_bounded_and_forgets_the_least_recently_heard() {
        let mut window = Window::new(4);
        window.check(&content("kept", 1, 1), &mut None, false);
        for n in 0..100 {
            window.check(&content(&format!("t{n}"), 1, 1), &mut None, false);
            assert_eq!(window.check(&content("kept", 1, n + 2), &mut None, false), Verdict::Fresh);
            assert!(window.len() <= 4);
        }
        assert_eq!(window.check(&content("kept", 1, 101), &mut None, false), Verdict::Stale);
    }
}
