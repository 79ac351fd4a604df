//! Keeps a crash from repeating a message without those that have followed it.
//!
//! A delivery that the client has acknowledged is still *repeatable* until the next batch: its entry waits for its deletion,
//! or another node's outbox has it and only the completed positions say so. A later message that is never written would
//! not be repeated with it. Its publisher therefore waits for that batch, which is written at once. The batch leaves the
//! [unwritten](super::unwritten) deliveries out, so one write ends this state.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;

use macula::Name;

use super::{DeliveryKey, Pending, Queued, Shared, Urgency};

/// Maximum number of topics on which a QoS 0 message causes a write.
const TOPICS_MAX: usize = 8;

/// The repeatable deliveries of one session.
#[derive(Default)]
pub(crate) struct Repeatable {
    /// Number of the batch that ends their state.
    batch: u64,
    /// The topics of the latest ones, oldest first.
    topics: VecDeque<Name>,
}

impl Shared {
    /// Deletes a QoS 1 delivery that the client has acknowledged, and returns it if it had not been written yet.
    pub(in crate::store) fn acknowledge(
        &self,
        key: DeliveryKey,
        topic: &Name,
        is_in_outbox: bool,
        repeatable: &mut Repeatable,
    ) -> Option<Queued> {
        self.change_with(Urgency::None, |pending| {
            let mut unwritten = self.remove(pending, key, Urgency::Soon);
            let follows_repeatable = self.has_repeatable(repeatable);
            if is_in_outbox || pending.queues.contains_key(&key) {
                repeatable.batch = pending.number;
                if repeatable.topics.len() == TOPICS_MAX {
                    repeatable.topics.pop_front();
                }
                repeatable.topics.push_back(topic.clone());
            } else if follows_repeatable {
                pending.followers.extend(unwritten.as_mut().and_then(|queued| queued.promised.take()));
                pending.hasten();
            }
            unwritten
        })
    }

    /// Records that the session's latest changes delete messages which its client may acknowledge before they are written.
    pub(in crate::store) fn mark_repeatable(&self, repeatable: &mut Repeatable) {
        repeatable.batch = self.pending.lock().number;
    }

    /// Writes the batch if a QoS 0 message replaces a repeatable one. Its publisher cannot be made to wait.
    pub(in crate::store) fn replace_repeatable(&self, topic: &Name, repeatable: &mut Repeatable) {
        if self.has_repeatable(repeatable) && repeatable.topics.contains(topic) {
            repeatable.topics.clear();
            self.change_with(Urgency::None, Pending::hasten);
        }
    }

    /// Waits until no delivery that has been acknowledged so far is repeatable, or the attempt to write has failed.
    pub(in crate::store) async fn end_repeats(&self) {
        self.change_with(Urgency::None, Pending::hasten);
        self.wait_for_batch(Urgency::Prompt).await;
    }

    /// Returns whether a session has repeatable deliveries, and otherwise forgets their topics.
    fn has_repeatable(&self, repeatable: &mut Repeatable) -> bool {
        let has_any = repeatable.batch > self.last_attempt.load(Relaxed);
        if !has_any {
            repeatable.topics.clear();
        }
        has_any
    }
}

impl Pending {
    /// Makes the batch due, including the completed positions.
    fn hasten(&mut self) {
        self.urgency = Urgency::Prompt;
        self.is_progress_due |= !self.completed.is_empty();
    }
}
