//! Datagrams in flight from one peer.

use std::collections::BTreeMap;

use macula_proto::Frame;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A bounded queue of datagrams, ordered by arrival time so that later datagrams can overtake delayed ones.
/// The oldest is dropped when the queue is full.
pub(super) struct Datagrams {
    state: Mutex<State>,
    datagrams_max: usize,
    arrived: Notify,
}

#[derive(Default)]
struct State {
    /// Keyed by arrival time, then by send order.
    in_flight: BTreeMap<(Instant, u64), Frame>,
    sent: u64,
}

impl Datagrams {
    pub(super) fn new(datagrams_max: usize) -> Self {
        Self { state: Mutex::default(), datagrams_max, arrived: Notify::new() }
    }

    /// Queues a datagram, and returns whether that displaced another one.
    pub(super) fn put(&self, at: Instant, frame: Frame) -> bool {
        let mut state = self.state.lock();
        state.sent += 1;
        let sent = state.sent;
        state.in_flight.insert((at, sent), frame);
        let dropped = state.in_flight.len() > self.datagrams_max && state.in_flight.pop_first().is_some();
        drop(state);
        self.arrived.notify_one();
        dropped
    }

    /// Waits for the next datagram to arrive.
    pub(super) async fn next(&self) -> Frame {
        loop {
            let first = {
                let mut state = self.state.lock();
                match state.in_flight.first_entry() {
                    Some(entry) if entry.key().0 <= Instant::now() => return entry.remove(),
                    Some(entry) => Some(entry.key().0),
                    None => None,
                }
            };
            match first {
                None => self.arrived.notified().await,
                Some(at) => tokio::select! {
                    biased;
                    () = self.arrived.notified() => {}
                    () = tokio::time::sleep_until(at) => {}
                },
            }
        }
    }
}
