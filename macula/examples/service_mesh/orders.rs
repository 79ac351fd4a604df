//! The `orders` command, which places orders at a fixed rate and reports the outcomes.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, Instant};

use macula::rpc::{CallError, Strategy};
use macula::{Decode, Json, Node};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::services::{NOT_CHARGED, ORDER, Order, Receipt, UNCLEAR, request};

/// Timeout for one attempt to place an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum attempts per order. An order is retried only if it was definitely not charged.
const ATTEMPTS_MAX: u32 = 10;

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);

const ITEMS: [&str; 4] = ["apple", "pear", "plum", "quince"];

/// The result of placing an order.
enum Outcome {
    Charged(Receipt),
    /// The order was definitely not charged.
    Failed(String),
    /// The order may have been charged.
    Unclear(String),
}

pub(crate) async fn place(node: &Node, count: u64, rate: u32) -> Result<(), Box<dyn Error>> {
    let mut orders = JoinSet::new();
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    println!("placing {count} orders, {rate} per second");
    for number in 0..count {
        ticks.tick().await;
        let node = node.clone();
        let id = format!("{}-{number}", node.node_id().short());
        let item = ITEMS[(number % ITEMS.len() as u64) as usize];
        orders.spawn(async move {
            let started = Instant::now();
            let outcome = order(&node, Order { id, item: item.into() }).await;
            (outcome, started.elapsed())
        });
    }
    report(node, orders.join_all().await);
    Ok(())
}

async fn order(node: &Node, order: Order) -> Outcome {
    let mut last = String::new();
    for _ in 0..ATTEMPTS_MAX {
        match order_once(node, &order).await {
            Ok(Outcome::Failed(text)) => last = text,
            Ok(outcome) => return outcome,
            Err(error) => return Outcome::Failed(error.to_string()),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Outcome::Failed(last)
}

async fn order_once(node: &Node, order: &Order) -> Result<Outcome, macula::Error> {
    let request = request(node, ORDER, Json(order))?.strategy(Strategy::RoundRobin).timeout(ORDER_TIMEOUT);
    Ok(match node.call_with(request).await {
        Ok(reply) => Outcome::Charged(reply.decode::<Json<Receipt>>()?.0),
        // The shop's error code indicates whether the order may have been charged.
        Err(macula::Error::Call(CallError::Handler(error))) => match error.code {
            Some(NOT_CHARGED) => Outcome::Failed(error.text),
            Some(UNCLEAR) => Outcome::Unclear(error.text),
            _ => Outcome::Failed(error.text),
        },
        // The shop failed or timed out during the call, possibly after charging.
        Err(macula::Error::Call(error)) if error.may_have_run() => Outcome::Unclear(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    })
}

fn report(node: &Node, outcomes: Vec<(Outcome, Duration)>) {
    let mut charged = BTreeMap::<String, u64>::new();
    let mut cents = 0;
    let mut latencies = Vec::new();
    let mut failed = 0;
    let mut unclear = 0;
    for (outcome, time) in outcomes {
        match outcome {
            Outcome::Charged(receipt) => {
                *charged.entry(receipt.charged_by).or_default() += 1;
                cents += receipt.cents;
                latencies.push(time);
            }
            Outcome::Failed(text) => {
                failed += 1;
                println!("failed: {text}");
            }
            Outcome::Unclear(text) => {
                unclear += 1;
                println!("unclear: {text}");
            }
        }
    }
    latencies.sort_unstable();
    let at = |percent: usize| {
        latencies.get(latencies.len() * percent / 100).or(latencies.last()).copied().unwrap_or_default()
    };
    println!("total {cents} cents; latency p50 {:?}, p99 {:?}", at(50), at(99));
    charged.iter().for_each(|(instance, count)| println!("charged by {instance}: {count}"));
    let metrics = node.operator().metrics();
    let counters = ["macula_rpc_calls_retried_total", "macula_rpc_calls_completed_total"];
    let shown = metrics.lines().filter(|line| counters.iter().any(|counter| line.starts_with(counter)));
    shown.for_each(|line| println!("{line}"));
    println!("orders: {} charged, {failed} failed, {unclear} unclear", latencies.len());
}
