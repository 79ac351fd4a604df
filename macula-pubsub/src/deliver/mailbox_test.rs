use std::num::NonZeroUsize;
use std::time::Duration;

use macula_proto::{NodeId, Realm};

use super::*;
use crate::SubscriptionId;
use crate::deliver::receipt::{Outcome, Tracker};
use crate::message::{Content, Envelope, Payload};

fn mailbox(messages: usize, bytes: usize, lag: LagPolicy) -> Arc<Mailbox> {
    let bound = |n| NonZeroUsize::new(n).unwrap();
    let options = SubscribeOptions {
        queue_messages: bound(messages),
        queue_bytes: bound(bytes),
        lag,
        ..Default::default()
    };
    Arc::new(Mailbox::new(&options))
}

fn message(sequence: u64, bytes: usize) -> Message {
    let content = Content {
        realm: Realm::default(),
        topic: "a".parse().unwrap(),
        payload: Payload::new(vec![0; bytes]),
        publisher: NodeId::from_bytes([1; 32]),
        epoch: 1,
        sequence,
        retained_as: 0,
        outbox_position: bytes::Bytes::new(),
        published_at: None,
        time: None,
    };
    content.to_message(SubscriptionId(1), &"a".parse().unwrap())
}

fn received(mailbox: &Mailbox) -> Vec<u64> {
    std::iter::from_fn(|| mailbox.try_recv()).map(|message| message.sequence).collect()
}

#[test]
fn drop_oldest_keeps_the_newest_and_counts_the_rest() {
    let mailbox = mailbox(2, 1000, LagPolicy::DropOldest);
    for n in 1..=5 {
        assert!(matches!(mailbox.offer(message(n, 1), true), Offer::Taken { .. }));
    }
    assert_eq!(mailbox.counts().lagged, 3);
    assert_eq!(received(&mailbox), [4, 5]);
}

#[test]
fn the_queue_is_bounded_in_bytes_too() {
    let mailbox = mailbox(100, 10, LagPolicy::DropOldest);
    for n in 1..=4 {
        mailbox.offer(message(n, 4), false);
    }
    assert_eq!(mailbox.counts().queued_bytes, 8);
    mailbox.offer(message(5, 50), false);
    assert_eq!(received(&mailbox), [5], "an oversized message evicts all others");
}

#[test]
fn flooding_publisher_evicts_its_own_messages() {
    for (messages_max, bytes_max) in [(100, 100_000), (100_000, 1_000)] {
        let mailbox = mailbox(messages_max, bytes_max, LagPolicy::DropOldest);
        let by = |publisher: u8, message: Message| {
            in_envelope(message, |envelope| envelope.publisher = NodeId::from_bytes([publisher; 32]))
        };
        for n in 1..=10 {
            mailbox.offer(by(2, message(n, 10)), false);
        }
        for n in 1..=1_000 {
            mailbox.offer(by(1, message(n, 10)), false);
        }
        let survivors: Vec<Message> = std::iter::from_fn(|| mailbox.try_recv()).collect();
        let of = |publisher: u8| {
            let id = NodeId::from_bytes([publisher; 32]);
            survivors.iter().filter(|it| it.publisher == id).map(|it| it.sequence).collect::<Vec<_>>()
        };
        assert_eq!(of(2), (1..=10).collect::<Vec<u64>>());
        let flood = of(1);
        assert!(flood.len() >= 75 && flood.is_sorted() && flood.last() == Some(&1_000), "{flood:?}");
        assert_eq!(mailbox.counts().lagged + survivors.len() as u64, 1_010);
    }
}

#[test]
fn zero_wait_drops_the_newest() {
    let mailbox = mailbox(1, 1000, LagPolicy::Wait);
    mailbox.offer(message(1, 1), false);
    assert!(matches!(mailbox.offer(message(2, 1), false), Offer::Dropped));
    assert_eq!(mailbox.counts().lagged, 1);
    assert_eq!(received(&mailbox), [1]);
}

#[tokio::test(start_paused = true)]
async fn parked_messages_are_admitted_in_order() {
    let mailbox = mailbox(1, 1000, LagPolicy::Wait);
    mailbox.offer(message(1, 1), true);
    let Offer::Parked(second) = mailbox.offer(message(2, 1), true) else { panic!("full") };
    let Offer::Parked(third) = mailbox.offer(message(3, 1), true) else { panic!("full") };
    assert!(matches!(mailbox.offer(message(4, 1), false), Offer::Dropped));
    assert_eq!(mailbox.recv().await.unwrap().sequence, 1);
    let deadline = Instant::now() + Duration::from_secs(1);
    assert!(second.settle(deadline).await);
    assert!(!third.settle(deadline).await, "times out while the queue stays full");
    assert_eq!(received(&mailbox), [2]);
    assert_eq!(mailbox.counts().lagged, 2);
}

#[tokio::test]
async fn closed_mailbox_drains_before_ending() {
    let mailbox = mailbox(1, 1000, LagPolicy::Wait);
    mailbox.offer(message(1, 1), true);
    let Offer::Parked(parked) = mailbox.offer(message(2, 1), true) else { panic!("full") };
    mailbox.close();
    assert!(!parked.settle(Instant::now()).await);
    assert!(matches!(mailbox.offer(message(3, 1), true), Offer::Gone));
    assert_eq!(mailbox.recv().await.unwrap().sequence, 1);
    assert!(mailbox.recv().await.is_none());
}

#[tokio::test]
async fn a_receiver_wakes_for_a_message() {
    let mailbox = mailbox(1, 1000, LagPolicy::DropOldest);
    let waiting = tokio::spawn({
        let mailbox = mailbox.clone();
        async move { mailbox.recv().await }
    });
    tokio::task::yield_now().await;
    mailbox.offer(message(1, 1), false);
    assert_eq!(waiting.await.unwrap().unwrap().sequence, 1);
}

#[test]
fn wakeups_are_batched_until_half_full() {
    let mailbox = mailbox(8, 1000, LagPolicy::DropOldest);
    let woken = Woken::default();
    let waker = std::task::Waker::from(Arc::new(woken.clone()));
    let mut context = std::task::Context::from_waker(&waker);
    let mut receiving = Box::pin(mailbox.recv());
    assert!(receiving.as_mut().poll(&mut context).is_pending());
    for n in 1..=3 {
        mailbox.offer_quietly(message(n, 1), false);
        assert!(!woken.take(), "message {n}");
    }
    let to_wake = ToWake::default();
    (0..2).for_each(|_| mailbox.wake_later(&to_wake));
    assert_eq!(to_wake.lock().len(), 1, "one wake-up for all");
    mailbox.wake();
    assert!(woken.take() && receiving.as_mut().poll(&mut context).is_ready());
    assert_eq!(received(&mailbox), [2, 3]);
    mailbox.wake_later(&to_wake);
    assert_eq!(to_wake.lock().len(), 2, "it was woken up since");

    let mut receiving = Box::pin(mailbox.recv());
    assert!(receiving.as_mut().poll(&mut context).is_pending());
    (4..=6).for_each(|n| drop(mailbox.offer_quietly(message(n, 1), false)));
    assert!(!woken.take());
    mailbox.offer_quietly(message(7, 1), false);
    assert!(woken.take(), "half full");
}

/// Records whether a waker was called.
#[derive(Clone, Default)]
struct Woken(Arc<AtomicBool>);

impl Woken {
    fn take(&self) -> bool {
        self.0.swap(false, AcqRel)
    }
}

impl std::task::Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Release);
    }
}

fn in_envelope(mut message: Message, change: impl FnOnce(&mut Envelope)) -> Message {
    change(Arc::make_mut(&mut message.envelope));
    message
}

fn retained(sequence: u64, publisher: u8) -> Message {
    let message = Message { is_retained: true, ..message(sequence, 1) };
    in_envelope(message, |envelope| envelope.publisher = NodeId::from_bytes([publisher; 32]))
}

/// Returns a live message that was also stored as a retained value with sequence number `retained_as`.
fn also_retained(sequence: u64, retained_as: u64) -> Message {
    Message { retained_as, ..message(sequence, 1) }
}

#[test]
fn retained_values_come_first_without_duplicates() {
    let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
    mailbox.offer(in_envelope(message(9, 1), |envelope| envelope.topic = "b".parse().unwrap()), false);
    assert_eq!(mailbox.put_first(vec![retained(4, 1), retained(3, 2)]), (2, 0));
    // Messages 2, 4 and 5 are dropped because the retained value covers them. 7 and 8 are newer.
    for late in [message(2, 1), message(4, 1), also_retained(5, 4), also_retained(7, 6), message(8, 1)] {
        assert!(matches!(mailbox.offer(late, false), Offer::Taken { evicted: 0 }));
    }
    assert_eq!(received(&mailbox), [4, 3, 9, 7, 8]);
}

#[test]
fn covered_message_is_acknowledged() {
    let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
    mailbox.put_first(vec![retained(4, 1)]);
    let (tracker, mut outcome) = Tracker::with_outcome();
    mailbox.offer(Message { receipt: Some(tracker.receipt()), ..message(4, 1) }, false);
    drop(tracker);
    assert_eq!(outcome.try_recv(), Ok(Outcome::Taken));
    assert_eq!(received(&mailbox), [4]);
}

#[test]
fn redundant_retained_value_is_skipped() {
    // Three cases: the queued message precedes the retained value, is its live copy, or was retained by
    // another publisher.
    for (queued, value) in
        [(message(5, 1), (7, 1)), (also_retained(8, 7), (7, 1)), (also_retained(8, 7), (9, 2))]
    {
        let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
        mailbox.offer(queued, false);
        assert_eq!(mailbox.put_first(vec![retained(value.0, value.1)]), (0, 0), "{value:?}");
        assert_eq!(received(&mailbox).len(), 1);
    }
}

#[test]
fn retained_value_precedes_unretained_messages() {
    let restarted = in_envelope(message(1, 1), |envelope| envelope.epoch = 2);
    for (queued, value) in [(message(5, 1), 4), (restarted, 100)] {
        let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
        let sequence = queued.sequence;
        mailbox.offer(queued, false);
        assert_eq!(mailbox.put_first(vec![retained(value, 1)]), (1, 0));
        assert_eq!(received(&mailbox), [value, sequence]);
    }
}

#[test]
fn dropped_retained_value_does_not_suppress_live_copy() {
    let mailbox = mailbox(2, 1000, LagPolicy::DropOldest);
    mailbox.offer(message(5, 1), false);
    assert_eq!(mailbox.put_first(vec![retained(4, 2), retained(4, 3)]), (1, 1));
    assert_eq!(mailbox.counts().lagged, 1);
    let same = Message { is_retained: false, retained_as: 4, ..retained(6, 2) };
    mailbox.offer(same, false);
    assert_eq!(received(&mailbox), [5, 6]);
}

#[test]
fn retained_value_does_not_suppress_restarted_publisher() {
    let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
    mailbox.put_first(vec![retained(100, 1)]);
    mailbox.offer(in_envelope(message(1, 1), |envelope| envelope.epoch = 2), false);
    assert_eq!(received(&mailbox), [100, 1]);
}

#[tokio::test(start_paused = true)]
async fn batching_resumes_after_retained_marks_expire() {
    let mailbox = mailbox(10, 1000, LagPolicy::DropOldest);
    mailbox.put_first(vec![retained(4, 1)]);
    let (run, ..) = Run::read(5, "hello".into(), false);
    tokio::time::advance(RETAINED_MARK_TTL / 2).await;
    assert!(mailbox.room_for(&run).is_none(), "the run may duplicate a retained value");
    tokio::time::advance(RETAINED_MARK_TTL / 2).await;
    assert!(mailbox.room_for(&run).is_some());
}

#[test]
fn catching_up_subscriber_loses_nothing() {
    let mailbox = mailbox(2, 1000, LagPolicy::DropOldest);
    mailbox.begin_catch_up();
    (10..15).for_each(|n| drop(mailbox.offer(message(n, 1), false)));
    let values = (2..9).map(|publisher| retained(u64::from(publisher), publisher)).collect();
    assert_eq!(mailbox.put_first(values), (7, 0));
    assert_eq!((mailbox.counts().queued, mailbox.counts().queued_bytes), (12, 12));
    mailbox.offer(message(15, 1), false);
    assert_eq!(received(&mailbox), (2..9).chain(10..16).collect::<Vec<_>>());
    (16..20).for_each(|n| drop(mailbox.offer(message(n, 1), false)));
    assert_eq!(received(&mailbox), [18, 19], "the normal limit applies again");
}

#[test]
fn an_observer_acknowledges_messages_that_it_never_receives() {
    let mailbox = mailbox(2, 1000, LagPolicy::DropOldest);
    let offer = |sequence| {
        let (tracker, outcome) = Tracker::with_outcome();
        mailbox.offer(Message { receipt: Some(tracker.receipt()), ..message(sequence, 1) }, false);
        outcome
    };
    let mut earlier = offer(1);
    assert!(earlier.try_recv().is_err());
    mailbox.make_observer();
    assert_eq!(earlier.try_recv(), Ok(Outcome::Taken));
    for sequence in 2..=5 {
        assert_eq!(offer(sequence).try_recv(), Ok(Outcome::Taken));
    }
    assert_eq!(mailbox.counts().lagged, 3);
    assert_eq!(received(&mailbox), [4, 5]);
}

fn run_of_one() -> Run {
    Run::read(1, bytes::Bytes::from_static(b"x"), false).0
}

fn poll_once<F: Future>(future: F) -> std::task::Poll<F::Output> {
    std::pin::pin!(future).poll(&mut std::task::Context::from_waker(std::task::Waker::noop()))
}

#[tokio::test(start_paused = true)]
async fn a_pause_ends_when_the_queue_is_empty_and_a_slow_subscriber_gets_only_one() {
    const PAUSE: Duration = Duration::from_millis(5);
    let mailbox = mailbox(2, 100, LagPolicy::DropOldest);
    let fill = || (1..=2).for_each(|sequence| _ = mailbox.offer(message(sequence, 1), false));
    let drain = || while poll_once(mailbox.recv()).is_ready() {};
    fill();
    assert!(!mailbox.needs_pause(&run_of_one()), "the subscriber has never waited");
    drain();
    fill();
    assert!(mailbox.needs_pause(&run_of_one()));
    let start = Instant::now();
    tokio::join!(biased; mailbox.pause_until_empty(start + PAUSE), async { drain() });
    assert_eq!(start.elapsed(), Duration::ZERO);
    fill();
    mailbox.pause_until_empty(start + PAUSE).await;
    assert_eq!(start.elapsed(), PAUSE);
    assert!(!mailbox.needs_pause(&run_of_one()));
    drain();
    fill();
    assert!(mailbox.needs_pause(&run_of_one()));
    mailbox.make_observer();
    assert!(!mailbox.needs_pause(&run_of_one()));
}

#[tokio::test]
async fn a_batch_wakes_its_subscriber_when_it_waits() {
    let mailbox = mailbox(8, 100, LagPolicy::DropOldest);
    let is_woken = || poll_once(mailbox.filled.notified()).is_ready();
    let publishing = crate::batch_wakeups(async {
        mailbox.offer(message(1, 1), false);
        assert!(!is_woken());
        tokio::task::yield_now().await;
        assert!(is_woken());
        mailbox.offer(message(2, 1), false);
    });
    publishing.await;
    assert!(is_woken());
}
