//! Checks that adding a procedure, subscription, member, record or election costs the same however many exist.
//!
//! ```text
//!   growth ──┬─► local    procedures and subscriptions of a node
//!            ├─► mesh     members, and records of the directory
//!            └─► group    sessions, elections, locks, logs
//! ```
//!
//! The state machines run in isolation, without a network or timers. `cargo xtask proof growth` measures the CPU
//! time and memory of whole nodes.

mod group;
mod local;
mod mesh;

use allocation_counter::measure;

/// Adds the item with the given number, and usually adds and removes a temporary one.
type AddOne = Box<dyn FnMut(u32)>;

type Kind = (&'static str, fn() -> AddOne);

const KINDS: [Kind; 14] = [
    ("procedure", local::procedures),
    ("subscription", local::subscriptions),
    ("member", mesh::members),
    ("record of this node", mesh::announced),
    ("record of another node", mesh::held),
    ("key that is watched", mesh::watched),
    ("key that others watch", mesh::watchers),
    ("session", group::sessions),
    ("election", group::elections),
    ("candidate in one election", group::candidates),
    ("lock", group::locks),
    ("waiter for one lock", group::waiters),
    ("log", group::logs),
    ("writer of one log", group::writers),
];

/// Allocation counts do not depend on the machine, and reveal additions that copy or list all existing items.
#[test]
fn allocations_per_addition_stay_constant() {
    // Nothing here awaits, but some components require a runtime context.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _inside = runtime.enter();
    for (name, setup) in KINDS {
        let mut add_one = setup();
        let [_, early, _, late] = [0..50, 50..150, 150..1_500, 1_500..1_600].map(|numbers| {
            let count = u64::from(numbers.end - numbers.start);
            measure(|| numbers.for_each(&mut add_one)).count_total / count
        });
        assert!(
            late <= early + early / 4 + 2,
            "{name}: {early} allocations at first, {late} with 1,500 items"
        );
    }
}
