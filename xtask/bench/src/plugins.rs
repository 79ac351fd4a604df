//! Throughput of plugins, compared with native code that forwards the same messages.
//!
//! Everything runs in one process, and rates are per second of its CPU time, so they are those of one core. A run
//! through a node includes the publisher and the final subscriber.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use macula::Node;
use macula::plugin::{PluginSpec, PluginState};
use macula::pubsub::{Payload, SubscribeOptions, Subscription};
use macula_plugin::sandbox::{Environment, Guest, Handler, Input, Limits, Module};
use macula_testkit::process::status_kib;

use crate::report::median;
use crate::usage::cpu;

const INPUT: &str = "raw.t";
const PAYLOAD_BYTES: usize = 256;

/// Number of messages in flight.
const WINDOW: usize = 2048;

const PASS_THROUGH: &str = r#"(module
    (import "macula" "set" (func $set (param i32 i32 i32)))
    (import "macula" "copy_input" (func $copy_input))
    (import "macula" "emit" (func $emit))
    (memory (export "memory") 1)
    (data (i32.const 0) "celsius.t")
    (func (export "macula_abi_1"))
    (func (export "on_message") (result i32)
        (call $copy_input) (call $set (i32.const 0) (i32.const 0) (i32.const 9)) (call $emit) (i32.const 0)))"#;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Also measure this JSON transform, which turns `raw.t` into `celsius.t`, such as the example `celsius`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Number of runs per case, of which the median is reported
    #[arg(long, value_name = "N", default_value = "5")]
    runs: NonZeroUsize,
    /// CPU time of one run in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    millis: u64,
}

/// The way in which messages get from `raw.t` to `celsius.t`.
enum Path {
    /// A task of the application, on a node without a plugin host.
    Native,
    /// The same on a node whose host has no plugins.
    NativeWithHost,
    Plugin(Bytes),
    /// A guest without a node.
    Sandbox(Bytes),
}

pub(crate) async fn run(options: &Options) -> std::result::Result<(), String> {
    compare(options).await.map_err(|error| error.to_string())
}

async fn compare(options: &Options) -> Result<()> {
    println!("an idle host adds {} KiB of memory\n", idle_host_kib().await?);
    let pass_through = Bytes::from(wat::parse_str(PASS_THROUGH)?);
    let mut cases = vec![
        ("native task", Path::Native),
        ("native task, idle host", Path::NativeWithHost),
        ("pass-through plugin", Path::Plugin(pass_through.clone())),
        ("pass-through, sandbox only", Path::Sandbox(pass_through)),
    ];
    if let Some(path) = &options.json {
        let module =
            Bytes::from(std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?);
        cases.push(("JSON transform plugin", Path::Plugin(module.clone())));
        cases.push(("JSON transform, sandbox only", Path::Sandbox(module)));
    }
    let mut rates = vec![Vec::new(); cases.len()];
    for _ in 0..options.runs.get() {
        for ((_, path), rates) in cases.iter().zip(&mut rates) {
            rates.push(measure(path, Duration::from_millis(options.millis)).await?);
        }
    }
    let medians: Vec<f64> = rates.into_iter().map(median).collect();
    println!("| case | messages per CPU second | ratio to native |\n|---|---|---|");
    for ((name, _), rate) in cases.iter().zip(&medians) {
        println!("| {name} | {rate:.0} | {:.2} |", rate / medians[0]);
    }
    Ok(())
}

async fn start_node(dir: &std::path::Path) -> Result<Node> {
    Ok(Node::builder().listen("127.0.0.1:0").data_dir(dir).set("plugins.enabled", "true").start().await?)
}

async fn idle_host_kib() -> Result<u64> {
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path()).await?;
    let resident = || status_kib(std::process::id(), "VmRSS:").ok_or("the process's memory is unknown");
    let before = resident()?;
    macula_plugin::open(&node).await;
    let added = resident()?.saturating_sub(before);
    node.shutdown().await;
    Ok(added)
}

/// Returns a sensor's reading of [`PAYLOAD_BYTES`].
fn reading() -> Bytes {
    let members = r#""fahrenheit":70.2,"humidity":41.5,"pressure":1013.2,"battery":97,"voltage":3005,"linkquality":120,"device":{"model":"WSDCGQ11LM","room":"kitchen"},"last_seen":"2026-01-01T12:00:00Z""#;
    let padding = PAYLOAD_BYTES - members.len() - r#"{,"note":""}"#.len();
    format!(r#"{{{members},"note":"{}"}}"#, "x".repeat(padding)).into()
}

async fn measure(path: &Path, duration: Duration) -> Result<f64> {
    if let Path::Sandbox(module) = path {
        return measure_sandbox(module, duration).await;
    }
    let dir = tempfile::tempdir()?;
    let node = start_node(dir.path()).await?;
    let mut outputs = subscribe(&node, "celsius.t").await?;
    if let Path::Plugin(module) = path {
        deploy(&node, module.clone()).await?;
    } else {
        if matches!(path, Path::NativeWithHost) {
            macula_plugin::open(&node).await;
        }
        tokio::spawn(forward(subscribe(&node, INPUT).await?, node.clone()));
    }
    let publisher = node.publisher(INPUT)?;
    let payload = reading();
    let mut received = Vec::new();
    let rate = rate(duration, async || {
        publisher.publish_many(std::iter::repeat_n(payload.clone(), WINDOW)).await?;
        while received.len() < WINDOW {
            let receiving =
                tokio::time::timeout(Duration::from_secs(10), outputs.recv_many(&mut received, WINDOW));
            receiving.await.map_err(|_| "an output is missing")?;
        }
        received.clear();
        Ok(())
    })
    .await;
    node.shutdown().await;
    rate
}

async fn measure_sandbox(module: &[u8], duration: Duration) -> Result<f64> {
    let limits = Limits::default();
    let mut guest = Guest::new(Module::compile(module, &limits)?, limits, Environment::default());
    let input = Input { topic: Some(INPUT.parse()?), payload: Payload::new(reading()), ..Input::default() };
    rate(duration, async || {
        Ok((0..WINDOW).try_for_each(|_| guest.run(Handler::Message, input.clone()).map(drop))?)
    })
    .await
}

/// Repeats a window of messages, and returns the messages per CPU second.
async fn rate(duration: Duration, mut window: impl AsyncFnMut() -> Result<()>) -> Result<f64> {
    window().await?;
    let started = cpu();
    let mut messages = 0;
    while cpu() - started < duration {
        window().await?;
        messages += WINDOW;
    }
    Ok(messages as f64 / (cpu() - started).as_secs_f64())
}

async fn subscribe(node: &Node, topic: &str) -> Result<Subscription> {
    let options = SubscribeOptions { queue_messages: WINDOW.try_into()?, ..SubscribeOptions::default() };
    Ok(node.subscribe_in(node.realm(), topic, options).await?)
}

async fn forward(mut inputs: Subscription, node: Node) {
    while let Some(message) = inputs.recv().await {
        let _ = node.publish("celsius.t", message.payload.clone()).await;
    }
}

async fn deploy(node: &Node, module: Bytes) -> Result<()> {
    let host = macula_plugin::open(node).await;
    let mut spec = PluginSpec::default();
    spec.on.push(INPUT.into());
    host.deploy("bench", module, spec).await?;
    let is_running =
        || host.statuses().get("bench").is_some_and(|status| status.state == PluginState::Running);
    macula_testkit::wait_until("the plugin runs", is_running).await;
    Ok(())
}
