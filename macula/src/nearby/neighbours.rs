//! When to say on the local network that this node is there, and whom to try: a pure machine.
//!
//! ```text
//!   alone:    says so with growing pauses, and tries whoever it hears
//!   in a mesh: answers those who are alone, and otherwise speaks only if no other member has done so for a while
//! ```
//!
//! So a mesh of any size says about two beacons a minute, and of all members that hear a newcomer one or two answer. Two meshes that
//! hear each other become one: each of their nodes waits for a while, drawn at random, and tries the stranger only if it is no member by then.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use macula_proto::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Most strangers that are remembered; further ones are ignored until there is room.
const STRANGERS_MAX: usize = 32;

/// Pause after the first beacon of a node that is alone; doubles with each.
const ALONE_MIN: Duration = Duration::from_secs(1);
const ALONE_MAX: Duration = Duration::from_secs(30);

/// The longest pause between two beacons of a mesh. The shortest is half of it.
const JOINED_MAX: Duration = Duration::from_secs(60);

/// A node that is alone is answered within this time, by whoever draws the shortest.
const ANSWER_MAX: Duration = Duration::from_millis(200);

/// However many ask, so much time is between two beacons.
const BETWEEN: Duration = Duration::from_millis(250);

/// A member waits so long at most before it tries a stranger of another mesh.
const MERGE_MAX: Duration = Duration::from_secs(5);

/// A stranger who is alone is expected to try the mesh by himself within this time.
const NEWCOMER: Duration = Duration::from_secs(10);

/// Where a stranger has addresses of both families, the link-local IPv6 one is tried this much later.
const LINK_LOCAL_DELAY: Duration = Duration::from_millis(300);

/// A stranger who is silent for so long is forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(150);

/// Somebody who is no member as far as this node knows.
#[derive(Debug)]
struct Stranger {
    instance: u64,
    heard: Timestamp,
    /// When to try him.
    due: Timestamp,
}

/// Call order: [`poll`](Self::poll) at each [`deadline`](Self::deadline), and one of the `on_…` for each beacon of others that is for this
/// node; then [`whom_to_try`](Self::whom_to_try).
#[derive(Debug)]
pub(super) struct Neighbours {
    strangers: BTreeMap<SocketAddr, Stranger>,
    /// When this node speaks next, unless it hears another member.
    speaks_at: Timestamp,
    spoke: Option<Timestamp>,
    pause: Duration,
    was_alone: bool,
    rng: StdRng,
}

impl Neighbours {
    pub(super) fn new(now: Timestamp, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        Self {
            strangers: BTreeMap::new(),
            speaks_at: now,
            spoke: None,
            pause: ALONE_MIN,
            was_alone: true,
            rng,
        }
    }

    /// Another member spoke: those who were to hear it have heard it.
    pub(super) fn on_member(&mut self, now: Timestamp) {
        self.speaks_at = now + self.between_two();
    }

    /// Somebody wants to know who is there.
    pub(super) fn on_question(&mut self, now: Timestamp) {
        let earliest = self.spoke.map_or(now, |spoke| spoke + BETWEEN).max(now);
        self.speaks_at = self.speaks_at.min(earliest + self.up_to(ANSWER_MAX));
    }

    /// Somebody spoke who is no member, from this address. `is_alone` is what he says of himself, `am_alone` how this node is.
    pub(super) fn on_stranger(
        &mut self,
        now: Timestamp,
        from: SocketAddr,
        instance: u64,
        is_alone: bool,
        am_alone: bool,
    ) {
        if is_alone && !am_alone {
            self.on_question(now);
        }
        let wait = match (am_alone, is_alone) {
            (true, _) => Duration::ZERO,
            (false, true) => NEWCOMER + self.up_to(MERGE_MAX),
            (false, false) => self.up_to(MERGE_MAX),
        };
        let due = now + wait + if from.is_ipv6() { LINK_LOCAL_DELAY } else { Duration::ZERO };
        let is_full = self.strangers.len() >= STRANGERS_MAX;
        match self.strangers.get_mut(&from) {
            Some(known) if known.instance == instance => {
                (known.heard, known.due) = (now, known.due.min(due));
            }
            None if is_full => {}
            _ => {
                self.strangers.insert(from, Stranger { instance, heard: now, due });
            }
        }
    }

    /// Whether to say now that this node is there: also when it has just lost its mesh.
    pub(super) fn poll(&mut self, now: Timestamp, am_alone: bool) -> bool {
        let was_alone = std::mem::replace(&mut self.was_alone, am_alone);
        if now < self.speaks_at && (was_alone || !am_alone) {
            return false;
        }
        self.spoke = Some(now);
        self.speaks_at = now + if am_alone { self.pause } else { self.between_two() };
        self.pause = if am_alone { (self.pause * 2).min(ALONE_MAX) } else { ALONE_MIN };
        true
    }

    /// When to call [`poll`](Self::poll) or [`whom_to_try`](Self::whom_to_try) next.
    pub(super) fn deadline(&self, now: Timestamp) -> Timestamp {
        let due = self.strangers.values().map(|stranger| stranger.due).filter(|due| *due > now);
        due.fold(self.speaks_at, Timestamp::min)
    }

    /// Where to look for the mesh now. Forgets who has become a member, or is silent.
    pub(super) fn whom_to_try(&mut self, now: Timestamp, is_member: impl Fn(u64) -> bool) -> Vec<SocketAddr> {
        self.strangers.retain(|_, stranger| {
            now.since(stranger.heard) < FORGOTTEN_AFTER
                && !(stranger.due <= now && is_member(stranger.instance))
        });
        self.strangers.iter().filter(|(_, stranger)| stranger.due <= now).map(|(addr, _)| *addr).collect()
    }

    fn between_two(&mut self) -> Duration {
        JOINED_MAX / 2 + self.up_to(JOINED_MAX / 2)
    }

    fn up_to(&mut self, longest: Duration) -> Duration {
        longest.mul_f64(self.rng.random_range(0.0..=1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(since_start: Duration) -> Timestamp {
        Timestamp::from_start(since_start)
    }

    fn addr(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 4000))
    }

    /// When a node speaks until `end`.
    fn spoken(node: &mut Neighbours, mut now: Timestamp, end: Timestamp, am_alone: bool) -> Vec<Timestamp> {
        let mut times = Vec::new();
        while now <= end {
            if node.poll(now, am_alone) {
                times.push(now);
            }
            now = node.deadline(now);
        }
        times
    }

    #[test]
    fn who_is_alone_speaks_at_once_and_then_with_growing_pauses() {
        let mut node = Neighbours::new(Timestamp::ZERO, 1);
        let times = spoken(&mut node, Timestamp::ZERO, at(60 * SECOND), true);
        assert_eq!(times, [0, 1, 3, 7, 15, 31].map(|second| at(second * SECOND)));
        assert!(!node.poll(at(60 * SECOND), false), "it has joined");
        assert!(node.poll(at(60 * SECOND), true), "it has lost all others");
    }

    #[test]
    fn a_newcomer_is_answered_soon_by_one_and_tries_whoever_he_hears() {
        let mut members: Vec<_> = (0..50).map(|seed| Neighbours::new(Timestamp::ZERO, seed)).collect();
        members.iter_mut().for_each(|member| assert!(member.poll(Timestamp::ZERO, false)));
        let now = at(10 * SECOND);
        members.iter_mut().for_each(|member| member.on_stranger(now, addr(1), 7, true, false));
        let first = members.iter().map(|member| member.deadline(now)).min().unwrap();
        assert!(first.since(now) <= ANSWER_MAX);
        let speaks: Vec<_> = members.iter_mut().map(|member| member.poll(first, false)).collect();
        assert_eq!(speaks.iter().filter(|speaks| **speaks).count(), 1);
        members.iter_mut().for_each(|member| member.on_member(first));
        assert!(members.iter().all(|member| member.deadline(first).since(first) > SECOND), "one is enough");
        assert!(members.iter_mut().all(|member| member.whom_to_try(at(15 * SECOND), |_| false).is_empty()));

        let mut newcomer = Neighbours::new(now, 99);
        newcomer.on_stranger(first, addr(2), 8, false, true);
        assert_eq!(newcomer.whom_to_try(first, |_| false), [addr(2)]);
        assert_eq!(newcomer.whom_to_try(first, |instance| instance == 8), []);
    }

    #[test]
    fn of_two_meshes_few_nodes_try_the_other_before_it_is_known() {
        let mut members: Vec<_> = (0..100).map(|seed| Neighbours::new(Timestamp::ZERO, seed)).collect();
        members.iter_mut().for_each(|member| member.on_stranger(Timestamp::ZERO, addr(1), 7, false, false));
        // Membership has spread the news half a second after the first one got through.
        let news = members.iter().map(|member| member.strangers[&addr(1)].due).min().unwrap() + SECOND / 2;
        let early = members.iter_mut().filter_map(|member| member.whom_to_try(news, |_| false).pop()).count();
        assert!((1..25).contains(&early), "{early}");
        let late = members
            .iter_mut()
            .filter_map(|member| member.whom_to_try(at(6 * SECOND), |instance| instance == 7).pop());
        assert_eq!(late.count(), 0);
    }

    #[test]
    fn however_many_ask_answers_are_few_and_memory_is_bounded() {
        let mut node = Neighbours::new(Timestamp::ZERO, 1);
        let mut spoke = 0;
        let mut now = Timestamp::ZERO;
        for n in 0..10_000_u32 {
            now = now + Duration::from_millis(1);
            node.on_stranger(now, SocketAddr::from((n.to_be_bytes(), 4000)), n.into(), true, false);
            spoke += u32::from(node.poll(now, false));
        }
        assert!((10..=41).contains(&spoke), "{spoke}");
        assert_eq!(node.strangers.len(), STRANGERS_MAX);
        assert!(node.whom_to_try(now + FORGOTTEN_AFTER, |_| false).is_empty());
        assert!(node.strangers.is_empty());
    }
}
