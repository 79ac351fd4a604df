//! The losses that an operator has yet to see.

use bytes::Bytes;
use macula_proto::UnixMillis;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::DropReason;

/// The metadata key under which the losses are stored.
pub(super) const LOSSES_KEY: u64 = 0;
/// Maximum number of losses that are listed by name. Further ones are added up by reason.
const NAMED_MAX: usize = 64;
/// Number of changes in a [`LossJournal`]. Those between two saves of the list are combined.
const JOURNAL_CHANGES_MAX: usize = 8;

/// A queue's latest changes to its node's list of losses.
///
/// The list is saved periodically. A queue that has a file of its own stores the journal together with its deletions, and
/// replays it after a restart, so that a crash hides no loss.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossJournal(Vec<JournalEntry>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct JournalEntry {
    /// Number of times that the list had been saved before the change.
    saves: u64,
    reason: String,
    change: i64,
}

#[derive(Default)]
pub(crate) struct Losses {
    stored: StoredLosses,
    is_changed: bool,
    /// Number of saves before this run.
    loaded_saves: u64,
}

#[derive(Clone, PartialEq, Message)]
struct StoredLosses {
    // The numbers differ from those of an announcement, which is what older releases expect under every key.
    #[prost(message, repeated, tag = "15")]
    losses: Vec<StoredLoss>,
    #[prost(uint64, tag = "100")]
    saves: u64,
    #[prost(uint64, tag = "101")]
    clears: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct StoredLoss {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// Id of the subscribing node, or empty for this node.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) owner: Bytes,
    /// See [`DropReason::as_str`].
    #[prost(string, tag = "3")]
    pub(crate) reason: String,
    #[prost(uint64, tag = "4")]
    pub(crate) messages: u64,
    /// Time of the latest loss in Unix milliseconds, or `None` if it has not been saved yet.
    #[prost(uint64, optional, tag = "5")]
    pub(crate) last_at: Option<u64>,
}

impl Losses {
    pub(super) fn load(encoded: &[u8]) -> Self {
        let stored = StoredLosses::decode(encoded).unwrap_or_default();
        Self { loaded_saves: stored.saves, stored, is_changed: false }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &StoredLoss> {
        self.stored.losses.iter()
    }

    pub(crate) fn add(&mut self, name: &str, owner: &Bytes, reason: DropReason, messages: u64) {
        if messages == 0 {
            return;
        }
        let losses = &mut self.stored.losses;
        match losses
            .iter()
            .position(|it| it.name == name && it.owner == owner && it.reason == reason.as_str())
        {
            Some(known) => {
                losses[known].messages = losses[known].messages.saturating_add(messages);
                losses[known].last_at = None;
            }
            None if losses.len() >= NAMED_MAX && !name.is_empty() => {
                self.add("", &Bytes::new(), reason, messages);
            }
            None => losses.push(StoredLoss {
                name: name.into(),
                owner: owner.clone(),
                reason: reason.as_str().into(),
                messages,
                last_at: None,
            }),
        }
        self.is_changed = true;
    }

    /// Raises or lowers a loss of this node, and records that in `journal`.
    pub(crate) fn adjust(&mut self, name: &str, reason: DropReason, change: i64, journal: &mut LossJournal) {
        match change < 0 {
            true => self.retract(name, reason, change.unsigned_abs()),
            false => self.add(name, &Bytes::new(), reason, change.unsigned_abs()),
        }
        self.is_changed = true;
        let saves = self.stored.saves;
        let entries = &mut journal.0;
        match entries.iter_mut().find(|entry| entry.saves == saves && entry.reason == reason.as_str()) {
            Some(entry) => entry.change = entry.change.saturating_add(change),
            None => entries.push(JournalEntry { saves, reason: reason.as_str().into(), change }),
        }
        entries.drain(..entries.len().saturating_sub(JOURNAL_CHANGES_MAX));
    }

    /// Repeats the changes that an earlier run has made after its last save.
    pub(crate) fn replay(&mut self, name: &str, journal: &mut LossJournal) {
        for entry in std::mem::take(&mut journal.0) {
            if let Some(reason) =
                DropReason::from_word(&entry.reason).filter(|_| entry.saves >= self.loaded_saves)
            {
                self.adjust(name, reason, entry.change, journal);
            }
        }
    }

    /// Returns how often an operator has [taken](Self::take) a list that was not empty.
    pub(crate) const fn clears(&self) -> u64 {
        self.stored.clears
    }

    /// Reverses an [`add`](Self::add) for this node, as far as the loss is still listed by name.
    fn retract(&mut self, name: &str, reason: DropReason, messages: u64) {
        self.stored.losses.retain_mut(|loss| {
            if loss.name == name && loss.owner.is_empty() && loss.reason == reason.as_str() {
                loss.messages = loss.messages.saturating_sub(messages);
            }
            loss.messages > 0
        });
    }

    pub(crate) fn take(&mut self) -> Vec<StoredLoss> {
        if !self.stored.losses.is_empty() {
            self.is_changed = true;
            self.stored.clears += 1;
        }
        std::mem::take(&mut self.stored.losses)
    }

    /// Returns the value to store, if the losses have changed since the last call.
    pub(super) fn take_change(&mut self, now: UnixMillis) -> Option<Vec<u8>> {
        std::mem::take(&mut self.is_changed).then(|| {
            self.stored.losses.iter_mut().for_each(|loss| _ = loss.last_at.get_or_insert(now.0));
            self.stored.saves += 1;
            self.stored.encode_to_vec()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn total(losses: &Losses) -> u64 {
        losses.iter().map(|loss| loss.messages).sum()
    }

    #[test]
    fn a_journal_supplies_the_changes_after_whichever_save_survives() {
        let mut losses = Losses::default();
        let mut journal = LossJournal::default();
        let mut saves = vec![Vec::new()];
        for change in [50, -7, 3] {
            losses.adjust("lamp", DropReason::Full, change, &mut journal);
            losses.adjust("lamp", DropReason::Full, change, &mut journal);
            losses.adjust("lamp", DropReason::Disk, 1, &mut journal);
            saves.extend(losses.take_change(UnixMillis(1)));
        }
        for saved in saves {
            let mut journal = journal.clone();
            // The second run crashes before it saves the list, too.
            for _ in 0..2 {
                let mut restarted = Losses::load(&saved);
                restarted.replay("lamp", &mut journal);
                assert_eq!(Vec::from_iter(restarted.iter().map(|loss| loss.messages)), [92, 3]);
            }
        }
    }

    #[test]
    fn a_journal_does_not_bring_back_cleared_losses() {
        let mut losses = Losses::default();
        let mut journal = LossJournal::default();
        losses.adjust("lamp", DropReason::Full, 5, &mut journal);
        assert_eq!((losses.take().len(), losses.take().len()), (1, 0));
        let mut restarted = Losses::load(&losses.take_change(UnixMillis(1)).unwrap());
        restarted.replay("lamp", &mut journal);
        assert_eq!((total(&restarted), restarted.clears()), (0, 1));
    }
}
