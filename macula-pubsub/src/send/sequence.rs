//! Keeps messages in order across topics.
//!
//! A message may have to wait before it is sent: for the lookup of its topic's subscribers, or for its retained
//! value to be stored. Messages in a [`Sequence`] do this concurrently, and are then sent in order.

use std::collections::VecDeque;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use macula_proto::Name;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Hands out the [`Turn`]s of messages that must be sent in order, whatever their topics.
#[derive(Debug, Default)]
pub struct Sequence {
    unsent: Mutex<Unsent>,
}

#[derive(Debug, Default)]
struct Unsent {
    /// Number and topic of each turn that has not ended, oldest first.
    turns: VecDeque<(u64, Name)>,
    last_number: u64,
    waiters: Vec<Waiter>,
}

/// A message that waits for earlier ones. It is only woken when it may continue.
#[derive(Debug)]
struct Waiter {
    number: u64,
    /// The only topic to wait for, if any.
    topic: Option<Name>,
    release: oneshot::Sender<()>,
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
    /// Whether no message was waiting when this one began. Like `has_ended`, it saves taking the lock.
    is_first: bool,
    has_ended: AtomicBool,
}

impl Sequence {
    /// Returns the turn of the next message, which is going to be published on `topic`.
    pub fn turn(self: &Arc<Self>, topic: &Name) -> Turn {
        let mut unsent = self.unsent.lock();
        unsent.last_number += 1;
        let number = unsent.last_number;
        let is_first = unsent.turns.is_empty();
        unsent.turns.push_back((number, topic.clone()));
        Turn(Some(Arc::new(Position {
            sequence: self.clone(),
            number,
            is_first,
            has_ended: AtomicBool::new(false),
        })))
    }

    /// Returns a future that completes once the turns that exist at the time of this call have ended.
    pub fn drained(&self) -> impl Future<Output = ()> + use<> {
        let mut unsent = self.unsent.lock();
        let next = unsent.last_number + 1;
        let released = unsent.register(next, None);
        async move {
            if let Some(released) = released {
                let _ = released.await;
            }
        }
    }
}

impl Unsent {
    /// Registers a waiter for the turns before `number`, unless there is nothing to wait for.
    fn register(&mut self, number: u64, topic: Option<&Name>) -> Option<oneshot::Receiver<()>> {
        if !follows(&self.turns, number, topic) {
            return None;
        }
        let (release, released) = oneshot::channel();
        self.waiters.retain(|waiter| !waiter.release.is_closed());
        self.waiters.push(Waiter { number, topic: topic.cloned(), release });
        Some(released)
    }
}

// No caller code runs while the lock is held. Without these, types that contain a `Turn` would lose the traits.
impl UnwindSafe for Sequence {}
impl RefUnwindSafe for Sequence {}

impl Turn {
    /// Waits until the earlier messages on `topic` have been sent. Publishing a retained message does this
    /// before it stores the value. Call it before clearing one.
    pub async fn wait_for_topic(&self, topic: &Name) {
        self.wait_for(Some(topic)).await;
    }

    /// Waits until all earlier messages have been sent.
    pub(crate) async fn wait(&self) {
        self.wait_for(None).await;
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        let is_due = |position: &Arc<Position>| {
            position.is_first || !follows(&position.sequence.unsent.lock().turns, position.number, None)
        };
        self.0.as_ref().is_none_or(is_due)
    }

    pub(crate) fn end(&self) {
        if let Some(position) = &self.0 {
            position.end();
        }
    }

    /// Returns whether the turn is from a [`Sequence`], as opposed to the default one.
    pub const fn is_in_sequence(&self) -> bool {
        self.0.is_some()
    }

    async fn wait_for(&self, topic: Option<&Name>) {
        if let Some(released) =
            self.0.as_ref().filter(|it| !it.is_first).and_then(|position| position.register(topic))
        {
            let _ = released.await;
        }
    }
}

impl Position {
    fn register(&self, topic: Option<&Name>) -> Option<oneshot::Receiver<()>> {
        self.sequence.unsent.lock().register(self.number, topic)
    }

    fn end(&self) {
        if self.has_ended.load(Relaxed) {
            return;
        }
        let mut unsent = self.sequence.unsent.lock();
        self.has_ended.store(true, Relaxed);
        let Unsent { turns, waiters, .. } = &mut *unsent;
        let Ok(index) = turns.binary_search_by_key(&self.number, |(number, _)| *number) else { return };
        turns.remove(index);
        let is_due = |waiter: &mut Waiter| !follows(turns, waiter.number, waiter.topic.as_ref());
        let due: Vec<Waiter> = waiters.extract_if(.., is_due).collect();
        drop(unsent);
        for waiter in due {
            // The waiter may have been cancelled.
            let _ = waiter.release.send(());
        }
    }
}

/// Returns whether one of `turns` precedes turn `number`. If `topic` is set, only turns on that topic count.
fn follows(turns: &VecDeque<(u64, Name)>, number: u64, topic: Option<&Name>) -> bool {
    let mut earlier = turns.iter().take_while(|(earlier, _)| *earlier < number);
    earlier.any(|(_, earlier)| topic.is_none_or(|topic| earlier == topic))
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
    fn waiting_messages_continue_one_by_one() {
        let [first, second, third] = turns(["a", "b", "c"]);
        let mut waiting = [Box::pin(second.wait()), Box::pin(third.wait())];
        assert_eq!(waiting.each_mut().map(is_ready), [false, false]);
        first.end();
        assert_eq!(waiting.each_mut().map(is_ready), [true, false]);
        second.end();
        assert!(is_ready(&mut waiting[1]));
    }

    #[test]
    fn draining_ignores_later_turns() {
        let sequence = Arc::<Sequence>::default();
        let topic = "a".parse().unwrap();
        let earlier = sequence.turn(&topic);
        let mut drained = Box::pin(sequence.drained());
        let _later = sequence.turn(&topic);
        assert!(!is_ready(&mut drained));
        earlier.end();
        assert!(is_ready(&mut drained));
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
