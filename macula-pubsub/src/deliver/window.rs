//! The deduplication window, which enforces per-publisher ordering.
//!
//! For each publisher, realm and topic, the window stores the highest sequence number seen in the publisher's
//! current epoch (which changes on restart), and accepts only higher ones. A late message, for example from
//! an older connection, is dropped rather than delivered out of order.
//!
//! Any member of a tree can replay signed messages from a publisher's earlier epoch. Relayed messages
//! therefore never replace the current epoch, and are tracked separately.
//!
//! When the window is full, the least recently active half of its entries is evicted. Duplicates on those
//! topics then go undetected.

use std::collections::BTreeMap;

use macula_proto::limits::BASE_NAME_BYTES_MAX;
use macula_proto::{Name, NodeId, Realm};

use crate::message::Content;

/// Result of checking a message against the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fresh,
    /// A duplicate, or older than a message already accepted.
    Stale,
}

#[derive(Debug)]
pub(crate) struct Window {
    slots: BTreeMap<(NodeId, Realm, Name), usize>,
    marks: Vec<Mark>,
    entries_max: usize,
    /// Total length of the topics in `slots`. Long topics fill the window before it has `entries_max` entries.
    topic_bytes: usize,
    last_active: u64,
    /// Number of times that entries were evicted. Each eviction invalidates every cached `Slot`.
    forgotten: u64,
}

/// Cached position of a topic's entry, which saves a lookup by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot {
    at: usize,
    forgotten: u64,
}

#[derive(Debug, Clone, Copy)]
struct Mark {
    epoch: u64,
    /// The publisher's previous epoch, whose delayed messages are rejected. Epochs are only compared for
    /// equality, so a publisher's messages are still accepted after its clock is set back.
    superseded: Option<u64>,
    sequence: u64,
    last_active: u64,
    /// Epoch and highest sequence number of the latest relayed messages that did not belong to `epoch`.
    relayed: Option<(u64, u64)>,
}

impl Window {
    /// Creates a window that tracks up to `entries_max` pairs of publisher and topic.
    pub(crate) fn new(entries_max: usize) -> Self {
        Self {
            slots: BTreeMap::new(),
            marks: Vec::new(),
            entries_max: entries_max.max(2),
            topic_bytes: 0,
            last_active: 0,
            forgotten: 0,
        }
    }

    /// Checks whether a message is new, and records it.
    ///
    /// `slot` caches the position of the topic's entry. `is_relayed` indicates that the message was forwarded
    /// by a node other than its publisher.
    pub(crate) fn check(&mut self, content: &Content, slot: &mut Option<Slot>, is_relayed: bool) -> Verdict {
        self.last_active += 1;
        let last_active = self.last_active;
        let forgotten = self.forgotten;
        if let Some(slot) = slot
            && slot.forgotten == forgotten
        {
            return self.marks[slot.at].check(content.epoch, content.sequence, last_active, is_relayed);
        }
        let key = (content.publisher, content.realm.clone(), content.topic.clone());
        if let Some(at) = self.slots.get(&key) {
            *slot = Some(Slot { at: *at, forgotten });
            return self.marks[*at].check(content.epoch, content.sequence, last_active, is_relayed);
        }
        if self.marks.len() >= self.entries_max
            || self.topic_bytes > self.entries_max.saturating_mul(BASE_NAME_BYTES_MAX)
        {
            self.forget_half();
        }
        self.topic_bytes += content.topic.as_str().len();
        let epoch = content.epoch;
        let sequence = content.sequence;
        let mark = Mark { epoch, superseded: None, sequence, last_active, relayed: None };
        *slot = Some(Slot { at: self.marks.len(), forgotten: self.forgotten });
        self.slots.insert(key, self.marks.len());
        self.marks.push(mark);
        Verdict::Fresh
    }

    /// Sets the highest sequence number seen for the topic at `slot`. Call only after `check` returned
    /// `Fresh`.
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
        let mut ages: Vec<u64> = self.marks.iter().map(|mark| mark.last_active).collect();
        let middle = ages.len() / 2;
        let (_, &mut median, _) = ages.select_nth_unstable(middle);
        let mut survivors = Vec::with_capacity(self.marks.len());
        self.slots.retain(|_, at| {
            let mark = self.marks[*at];
            let keep = mark.last_active > median;
            if keep {
                *at = survivors.len();
                survivors.push(mark);
            }
            keep
        });
        self.marks = survivors;
        self.topic_bytes = self.slots.keys().map(|(_, _, topic)| topic.as_str().len()).sum();
        self.forgotten += 1;
    }
}

impl Mark {
    fn check(&mut self, epoch: u64, sequence: u64, last_active: u64, is_relayed: bool) -> Verdict {
        if epoch != self.epoch {
            if self.superseded == Some(epoch) {
                return Verdict::Stale;
            }
            let known = self.relayed.filter(|(of, _)| *of == epoch).map_or(0, |(_, last)| last);
            if is_relayed {
                self.relayed = Some((epoch, known.max(sequence)));
                self.last_active = last_active;
                return if sequence > known { Verdict::Fresh } else { Verdict::Stale };
            }
            self.superseded = Some(std::mem::replace(&mut self.epoch, epoch));
            self.sequence = known;
        }
        if sequence <= self.sequence {
            return Verdict::Stale;
        }
        self.sequence = sequence;
        self.last_active = last_active;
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
            outbox_position: bytes::Bytes::new(),
            published_at: None,
            time: None,
        }
    }

    #[test]
    fn only_higher_sequence_numbers_are_accepted() {
        let mut window = Window::new(10);
        let verdicts: Vec<bool> = [5, 5, 4, 6, 9, 7]
            .map(|sequence| window.check(&content("a", 1, sequence), &mut None, false) == Verdict::Fresh)
            .to_vec();
        assert_eq!(verdicts, [true, false, false, true, true, false]);
        assert_eq!(
            window.check(&content("b", 1, 1), &mut None, false),
            Verdict::Fresh,
            "topics are tracked separately"
        );
    }

    #[test]
    fn new_epoch_supersedes_previous_one() {
        let mut window = Window::new(10);
        window.check(&content("a", 9, 100), &mut None, false);
        assert_eq!(
            window.check(&content("a", 3, 1), &mut None, false),
            Verdict::Fresh,
            "a lower epoch is accepted too"
        );
        assert_eq!(window.check(&content("a", 9, 101), &mut None, false), Verdict::Stale);
        assert_eq!(window.check(&content("a", 3, 2), &mut None, false), Verdict::Fresh);
    }

    #[test]
    fn relayed_epoch_does_not_supersede_current_one() {
        let mut window = Window::new(10);
        let mut is_fresh = |epoch, sequence, is_relayed| {
            window.check(&content("a", epoch, sequence), &mut None, is_relayed) == Verdict::Fresh
        };
        assert!(is_fresh(5, 10, false));
        assert!(is_fresh(3, 7, true), "an unknown epoch is accepted");
        assert!(!is_fresh(3, 7, true), "its duplicate is rejected");
        assert!(is_fresh(5, 11, false) && is_fresh(5, 12, true), "the current epoch continues");
        assert!(is_fresh(6, 2, true), "the next epoch first arrives relayed");
        assert!(!is_fresh(6, 2, false) && is_fresh(6, 3, false), "the next epoch then arrives directly");
        assert!(!is_fresh(5, 13, true) && !is_fresh(5, 13, false), "the previous epoch is superseded");
    }

    #[test]
    fn window_evicts_least_recently_active() {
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
