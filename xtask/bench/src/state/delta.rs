//! Cost of merging a single insertion or removal into a large set.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_platform::{Edit, Kind, ObjectId, ReplicaNode, StateDisk, StateMachine};
use macula_proto::{NodeId, Realm, Timestamp, UnixMillis};

use super::quantile;

/// Batch size while filling the set.
const BATCH: u32 = 1_000;

/// Number of timed changes.
const SAMPLES: u32 = 2_000;

fn now(seconds: u64) -> (Timestamp, UnixMillis) {
    (Timestamp::from_start(Duration::from_secs(seconds)), UnixMillis(1_800_000_000_000 + seconds * 1_000))
}

/// Two replicas, of which `author` edits the set and `other` receives the deltas.
struct Pair {
    ids: [NodeId; 2],
    author: StateMachine,
    other: StateMachine,
}

impl Pair {
    fn new() -> Self {
        let ids = [1, 2].map(|number| NodeId::from_bytes([number; 32]));
        let start =
            |at: usize| StateMachine::start(ids[at], Realm::default(), StateDisk::default(), at as u64);
        let mut pair = Self { ids, author: start(0), other: start(1) };
        let replicas = ids.map(|node| ReplicaNode { node, is_durable: true });
        for second in 1..5 {
            pair.author.tick(now(second), &replicas);
            pair.other.tick(now(second), &replicas);
            while pair.send_forward() + pair.send_back() > 0 {}
        }
        pair
    }

    fn send_forward(&mut self) -> usize {
        let frames = self.author.take();
        frames.iter().for_each(|(_, frame)| self.other.receive(now(5), self.ids[0], frame));
        frames.len()
    }

    fn send_back(&mut self) -> usize {
        let frames = self.other.take();
        frames.iter().for_each(|(_, frame)| self.author.receive(now(5), self.ids[1], frame));
        frames.len()
    }

    /// Applies `edit` and returns the time that the other replica takes to decode and merge it, excluding the
    /// save.
    fn time(&mut self, set: &ObjectId, edit: Edit) -> Result<Duration, String> {
        self.author.edit(now(5), set, edit).map_err(|cause| cause.to_string())?;
        let frames = self.author.take();
        let started = Instant::now();
        frames.iter().for_each(|(_, frame)| self.other.receive(now(5), self.ids[0], frame));
        let took = started.elapsed();
        self.author.save();
        self.other.save();
        Ok(took)
    }
}

fn element(number: u32) -> Bytes {
    format!("element-{number:08}").into()
}

pub(super) fn measure(elements: u32) -> Result<(), String> {
    let set = ObjectId { name: "bench".parse().map_err(|cause| format!("{cause}"))?, kind: Kind::Set };
    let mut pair = Pair::new();
    for first in (0..elements).step_by(BATCH as usize) {
        let some = (first..elements.min(first + BATCH)).map(element).collect();
        pair.time(&set, Edit::Insert(some))?;
    }
    let mut measure = |edit: fn(u32) -> Edit| {
        let took = (0..SAMPLES).map(|number| pair.time(&set, edit(number)));
        let mut took = took.collect::<Result<Vec<_>, _>>()?;
        took.sort_unstable();
        Ok::<_, String>([50, 99].map(|percent| quantile(&took, percent).as_secs_f64() * 1e6))
    };
    let [added, added_p99] = measure(|number| Edit::Insert(vec![element(u32::MAX - number)]))?;
    let [removed, removed_p99] = measure(|number| Edit::Remove(vec![element(number)]))?;
    println!(
        "a set of {elements} elements: {added:.1} µs per insertion (p99 {added_p99:.1}), \
        {removed:.1} µs per removal (p99 {removed_p99:.1})"
    );
    Ok(())
}
