//! Checks that adding a topic, subscription or retained value takes the same number of allocations however
//! many already exist.

#![allow(clippy::unwrap_used, reason = "tests")]

mod mesh;

use std::cell::RefCell;
use std::ops::Range;

use allocation_counter::measure;
use macula_pubsub::{Payload, PublishOptions, Subscription};
use tokio::runtime::{Builder, Runtime};

use mesh::{Mesh, Node, name, publish, realm, subscribe};

fn two_nodes() -> (Runtime, Mesh, [Node; 2]) {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let mut mesh = Mesh::new();
    let nodes = runtime.block_on(async { mesh.nodes() });
    (runtime, mesh, nodes)
}

/// Returns the average number of allocations per step.
fn cost(runtime: &Runtime, steps: Range<u32>, step: impl AsyncFn(u32)) -> u64 {
    let count = steps.len() as u64;
    let steps = async {
        for n in steps {
            step(n).await;
        }
    };
    measure(|| runtime.block_on(steps)).count_total / count
}

fn costs_the_same(runtime: &Runtime, many: u32, step: impl AsyncFn(u32)) {
    let early = cost(runtime, 50..100, &step);
    cost(runtime, 100..many, &step);
    let late = cost(runtime, many..many + 50, &step);
    assert!(late <= early + early / 2, "{early} allocations at first, {late} with {many} others");
}

#[test]
fn new_topics() {
    let (runtime, _mesh, [anna, bert]) = two_nodes();
    let _all = runtime.block_on(subscribe(&bert, "#"));
    costs_the_same(&runtime, 1_200, async |n| {
        assert_eq!(publish(&anna, &format!("sensor.{n}.temp"), n).await.peers, 1);
    });
}

#[test]
fn topics_beyond_the_cache_take_no_memory() {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let mut mesh = Mesh::new();
    mesh.config.max_cache_size = 20.try_into().unwrap();
    let [anna] = runtime.block_on(async { mesh.nodes() });
    let publish_to = async |topics: Range<u32>| {
        for n in topics {
            // Use scattered names, which fill the cache of recent topics during the warm-up. Consecutive
            // names would keep filling it during the measurement.
            publish(&anna, &format!("orders.{:08x}.paid", n.wrapping_mul(0x9e37_79b9)), n).await;
        }
    };
    // Evicted topics are pruned in batches, so memory rises and falls. Only the peaks are comparable.
    runtime.block_on(publish_to(0..4_000));
    let early = measure(|| runtime.block_on(publish_to(4_000..8_000)));
    let late = measure(|| runtime.block_on(publish_to(8_000..24_000)));
    let grown = early.bytes_current + late.bytes_max as i64 - early.bytes_max as i64;
    assert!(grown < 16_000 * 5, "the peak rose by {grown} bytes over 16,000 topics");
    assert!(anna.is_cache_thrashing());
}

#[test]
fn subscriptions() {
    // Three cases: exact topics, patterns with a common prefix, and one pattern with different filters.
    let patterns: [fn(u32) -> (String, String); 3] = [
        |n| (format!("sensor.{n}.temp"), String::new()),
        |n| (format!("sensor.*.temp-{n}"), String::new()),
        |n| ("sensor.*.temp".into(), format!("header.n == {n}")),
    ];
    for pattern in patterns {
        let (runtime, _mesh, [anna, _]) = two_nodes();
        let held: RefCell<Vec<Subscription>> = RefCell::default();
        costs_the_same(&runtime, 1_200, async |n| {
            let (pattern, filter) = pattern(n);
            let mut options = macula_pubsub::SubscribeOptions::default();
            if !filter.is_empty() {
                options = options.filter(&filter).unwrap();
            }
            let subscription = anna.subscribe(&realm(), pattern.parse().unwrap(), options).await.unwrap();
            held.borrow_mut().push(subscription);
        });
    }
}

#[test]
fn retained_values() {
    let (runtime, _mesh, [anna, _]) = two_nodes();
    costs_the_same(&runtime, 900, async |n| {
        let topic = name(&format!("sensor.{n:04}.temp"));
        anna.publish_retained(&realm(), &topic, Payload::new("21"), PublishOptions::default()).await.unwrap();
    });
}
