//! Keeps messages in order across topics.
//!
//! A message may have to wait before it is sent: for the lookup of its topic's subscribers, or for its retained
//! value to be stored. Messages in a [`Sequence`] do this concurrently, and are then sent in order.

use std::collections::VecDeque;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use macula_proto::Name;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Hands out the [`Turn`]s of messages that must be sent in order, whatever their topics.
#[derive(Debug, Default)]
pub struct Sequence {
    unsent: Mutex<Unsent>,
    turn_ended: Notify,
}

#[derive(Debug, Default)]
struct Unsent {
    /// Number and topic of each turn that has not ended, oldest first.
    turns: VecDeque<(u64, Name)>,
    last_number: u64,
}

/// A message's position in a [`Sequence`]. The default belongs to no sequence and never waits.
///
/// A turn ends when its message is sent, or when its last clone is dropped. To keep later messages from
/// overtaking one that failed, hold on to a clone until they have been cancelled.
#[derive(Clone, Debug, Default)]
pub struct Turn(Option<Arc<Position>>);

#[derive(Debug)]
struct Position {
    sequence: Arc<Sequence>,
    number: u64,
}

impl Sequence {
    /// Returns the turn of the next message, which is going to be published on `topic`.
    pub fn turn(self: &Arc<Self>, topic: &Name) -> Turn {
        let mut unsent = self.unsent.lock();
        unsent.last_number += 1;
        let number = unsent.last_number;
        unsent.turns.push_back((number, topic.clone()));
        Turn(Some(Arc::new(Position { sequence: self.clone(), number })))
    }
}

// No caller code runs while the lock is held. Without these, types that contain a `Turn` would lose the traits.
impl UnwindSafe for Sequence {}
impl RefUnwindSafe for Sequence {}

impl Turn {
    /// Waits until the earlier messages on `topic` have been sent. Publishing a retained message does this
    /// before it stores the value. Call it before clearing one.
    pub async fn wait_for_topic(&self, topic: &Name) {
        self.wait_for(|earlier| earlier == topic).await;
    }

    /// Waits until all earlier messages have been sent.
    pub(crate) async fn wait(&self) {
        self.wait_for(|_| true).await;
    }

    pub(crate) fn is_due(&self) -> bool {
        self.0.as_ref().is_none_or(|position| !position.follows(|_| true))
    }

    pub(crate) fn end(&self) {
        if let Some(position) = &self.0 {
            position.end();
        }
    }

    pub(crate) const fn is_in_sequence(&self) -> bool {
        self.0.is_some()
    }

    async fn wait_for(&self, is_awaited: impl Fn(&Name) -> bool) {
        let Some(position) = &self.0 else { return };
        loop {
            let turn_ended = position.sequence.turn_ended.notified();
            if !position.follows(&is_awaited) {
                return;
            }
            turn_ended.await;
        }
    }
}

impl Position {
    /// Returns whether an earlier message on one of the selected topics has not been sent.
    fn follows(&self, is_selected: impl Fn(&Name) -> bool) -> bool {
        let unsent = self.sequence.unsent.lock();
        let mut earlier = unsent.turns.iter().take_while(|(number, _)| *number < self.number);
        earlier.any(|(_, topic)| is_selected(topic))
    }

    fn end(&self) {
        let mut unsent = self.sequence.unsent.lock();
        let Ok(index) = unsent.turns.binary_search_by_key(&self.number, |(number, _)| *number) else {
            return;
        };
        unsent.turns.remove(index);
        let has_later = index < unsent.turns.len();
        drop(unsent);
        if has_later {
            self.sequence.turn_ended.notify_waiters();
        }
    }
}

impl Drop for Position {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_ready(future: impl Future<Output = ()>) -> bool {
        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    fn turns<const N: usize>(topics: [&str; N]) -> [Turn; N] {
        let sequence = Arc::<Sequence>::default();
        topics.map(|topic| sequence.turn(&topic.parse().unwrap()))
    }

    #[test]
    fn a_cancelled_message_does_not_let_later_ones_overtake_earlier_ones() {
        let [first, second, third] = turns(["a", "b", "c"]);
        drop(second);
        assert!(first.is_due() && !third.is_due());
        first.end();
        assert!(third.is_due());
    }

    #[test]
    fn a_clone_keeps_the_turn_of_a_failed_message() {
        let [first, second] = turns(["a", "b"]);
        let held = first.clone();
        drop(first);
        assert!(!second.is_due());
        drop(held);
        assert!(second.is_due());
    }

    #[test]
    fn retained_values_wait_only_for_their_own_topic() {
        let [first, other, same] = turns(["a", "b", "a"]);
        assert!(is_ready(other.wait_for_topic(&"b".parse().unwrap())));
        assert!(!is_ready(same.wait_for_topic(&"a".parse().unwrap())));
        first.end();
        assert!(is_ready(same.wait_for_topic(&"a".parse().unwrap())));
        assert!(!is_ready(same.wait()));
    }
}
