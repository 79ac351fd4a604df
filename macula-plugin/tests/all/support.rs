//! Guests, and nodes that run them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula::mesh::Invite;
use macula::plugin::{PluginHost, PluginSpec, PluginState, PluginStatus};
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::{Delivery, DurableSubscription};
use macula::{Message, Node, NodeBuilder, Publish, Subscription};
use macula_testkit::{in_time, reserve_addr, wait_for};

/// Assembles a module from `items`. Memory up to 1,024 is for the items' data, and the rest is scratch space.
///
/// `$send` emits the next output on the topic in the setting `to`.
pub(crate) fn guest(items: &str) -> Bytes {
    let text = format!(
        r#"(module
        (import "macula" "read" (func $read (param i32 i32 i32) (result i32)))
        (import "macula" "get" (func $get (param i32 i32 i32 i32 i32) (result i32)))
        (import "macula" "set" (func $set (param i32 i32 i32)))
        (import "macula" "put" (func $put (param i32 i32 i32 i32 i32)))
        (import "macula" "copy_input" (func $copy_input))
        (import "macula" "emit" (func $emit))
        (import "macula" "fail" (func $fail (param i32 i32)))
        (import "macula" "log" (func $log (param i32 i32 i32)))
        {items}
        (memory (export "memory") 1)
        (data (i32.const 1000) "to")
        (func (export "macula_abi_1"))
        (func $send
            (call $set (i32.const 0) (i32.const 1024)
                (call $get (i32.const 1) (i32.const 1000) (i32.const 2) (i32.const 1024) (i32.const 256)))
            (call $emit)))"#
    );
    wat::parse_str(text).unwrap().into()
}

const FORWARD: &str =
    r#"(func (export "on_message") (result i32) (call $copy_input) (call $send) (i32.const 0))"#;

/// Returns a guest that forwards each message. `extra` adds items.
pub(crate) fn forwarder(extra: &str) -> Bytes {
    guest(&format!("{FORWARD} {extra}"))
}

/// Returns a guest that counts its messages, calls and ticks in its state. It emits or replies with the count as
/// eight bytes, followed by the input's payload.
pub(crate) fn counter() -> Bytes {
    guest(
        r#"(data (i32.const 0) "n")
        (func $count
            (i64.store (i32.const 2048) (i64.const 0))
            (drop (call $get (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 2048) (i32.const 8)))
            (i64.store (i32.const 2048) (i64.add (i64.load (i32.const 2048)) (i64.const 1)))
            (call $put (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 2048) (i32.const 8))
            (call $set (i32.const 1) (i32.const 2048)
                (i32.add (i32.const 8) (call $read (i32.const 1) (i32.const 2056) (i32.const 4096)))))
        (func (export "on_message") (export "on_tick") (result i32) (call $count) (call $send) (i32.const 0))
        (func (export "on_call") (result i32) (call $count) (i32.const 0))"#,
    )
}

/// Splits the payload of [`counter`].
pub(crate) fn counted(payload: &[u8]) -> (u64, String) {
    let (count, rest) = payload.split_first_chunk().unwrap();
    (u64::from_le_bytes(*count), String::from_utf8(rest.to_vec()).unwrap())
}

/// Returns a guest that stores a key and emits a message, and then misbehaves according to the payload's first byte.
pub(crate) fn faulty() -> Bytes {
    guest(
        r#"(data (i32.const 0) "no thanks")
        (func $is (param $letter i32) (result i32) (i32.eq (i32.load8_u (i32.const 2048)) (local.get $letter)))
        (func $recurse (call $recurse) (call $recurse))
        (func (export "on_message") (result i32)
            (drop (call $read (i32.const 1) (i32.const 2048) (i32.const 4096)))
            ;; The output is the key of the previous input.
            (i32.store8 (i32.const 3000) (i32.const 45))
            (drop (call $get (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 3000) (i32.const 1)))
            (call $put (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 2048) (i32.const 1))
            (call $set (i32.const 1) (i32.const 3000) (i32.const 1))
            (call $send)
            (if (call $is (i32.const 108)) (then (loop $l (br $l))))
            (if (call $is (i32.const 109)) (then (loop $m (drop (memory.grow (i32.const 16))) (br $m))))
            (if (call $is (i32.const 116)) (then unreachable))
            (if (call $is (i32.const 114)) (then (call $recurse)))
            (if (call $is (i32.const 112)) (then (call $log (i32.const 1) (i32.const -8) (i32.const 16))))
            (if (call $is (i32.const 102)) (then (loop $f (call $send) (br $f))))
            (if (call $is (i32.const 115)) (then (loop $s
                (i32.store (i32.const 4000) (i32.add (i32.load (i32.const 4000)) (i32.const 1)))
                (call $put (i32.const 2) (i32.const 4000) (i32.const 4) (i32.const 0) (i32.const 60000))
                (br $s))))
            (if (call $is (i32.const 101)) (then (call $fail (i32.const 0) (i32.const 9)) (return (i32.const 1))))
            (i32.const 0))"#,
    )
}

/// The payloads that make [`faulty`] fail, each with the fault's kind and a part of its text.
pub(crate) const FAULTS: [(&str, &str, &str); 8] = [
    ("loop", "fuel", "endless loop"),
    ("memory", "memory", "plugins.memory_max"),
    ("trap", "trap", "unreachable"),
    ("recurse", "trap", "stack"),
    ("pointer", "trap", "invalid pointer"),
    ("flood", "outputs", "plugins.outputs_max"),
    ("state", "state", "256 KiB"),
    ("error", "returned", "no thanks"),
];

/// Returns the options of a plugin that handles `on` and sends to `to`.
pub(crate) fn spec(on: &str, to: &str) -> PluginSpec {
    let mut spec = PluginSpec::default();
    spec.on.extend((!on.is_empty()).then(|| on.into()));
    spec.settings.insert("to".into(), to.into());
    spec
}

/// A node with a plugin host.
pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) plugins: Arc<dyn PluginHost>,
}

/// Returns a builder for a node that runs plugins, and can be restarted at the same address.
pub(crate) fn builder(dir: &Path, name: &str) -> impl Fn() -> NodeBuilder + use<> {
    let addr = reserve_addr().to_string();
    let dir = dir.join(name);
    let name = name.to_owned();
    move || {
        let builder = Node::builder().name(&name).listen(&addr).data_dir(&dir);
        builder.set("plugins.enabled", "true").set("plugins.fuel_max", "1000000")
    }
}

impl Host {
    pub(crate) async fn start(builder: NodeBuilder) -> Self {
        let node = builder.start().await.unwrap();
        Self { plugins: macula_plugin::open(&node).await, node }
    }

    /// Starts the first node of a closed mesh.
    pub(crate) async fn founder(builder: NodeBuilder) -> Self {
        let host = Self::start(builder).await;
        host.node.operator().mesh().create("home", Vec::new()).await.unwrap();
        host.node.operator().mesh().close(false).await.unwrap();
        host
    }

    pub(crate) async fn invite(&self, builder: NodeBuilder, invite: Invite) -> Self {
        let ticket = self.node.operator().mesh().invite(invite).await.unwrap().to_string();
        let host = Self::start(builder.ticket(&ticket)).await;
        host.node.joined().await.unwrap();
        host
    }

    /// Deploys a plugin, and waits until this node runs it.
    pub(crate) async fn run(&self, name: &str, module: Bytes, spec: PluginSpec) {
        let version = self.plugins.deploy(name, module, spec).await.unwrap().version;
        self.wait_running(name, version).await;
    }

    pub(crate) async fn wait_running(&self, name: &str, version: u32) {
        self.wait_status(name, |status| {
            status.state == PluginState::Running && status.version == Some(version)
        })
        .await;
    }

    pub(crate) async fn wait_status(
        &self,
        name: &str,
        is_expected: impl Fn(&PluginStatus) -> bool,
    ) -> PluginStatus {
        wait_for("the plugin's status", async || match self.plugins.statuses().remove(name) {
            Some(status) if is_expected(&status) => Ok(status),
            status => Err((self.node.name(), status, self.plugins.problems())),
        })
        .await
    }

    /// Waits for a health warning about plugins that contains `text`.
    pub(crate) async fn wait_warning(&self, text: &str) {
        wait_for(text, async || {
            let mut checks = self.node.operator().health_report().await.checks;
            checks.retain(|check| check.name == "plugins");
            match checks.iter().any(|check| check.mend.is_some() && check.message.contains(text)) {
                true => Ok(()),
                false => Err(checks),
            }
        })
        .await;
    }

    pub(crate) async fn wait_metric(&self, line: &str) {
        wait_for(line, async || {
            let metrics = self.node.operator().metrics();
            let lines: Vec<_> =
                metrics.lines().filter(|it| it.starts_with("macula_plugin")).map(String::from).collect();
            if lines.iter().any(|it| it == line) { Ok(()) } else { Err(lines) }
        })
        .await;
    }

    /// Publishes a message, and returns once it is stored for all durable subscriptions.
    pub(crate) async fn store(&self, topic: &str, payload: impl ToString) {
        let message = Publish::new(topic, payload.to_string()).unwrap();
        self.node.publish_acknowledged(message, Duration::from_secs(30)).await.unwrap();
    }

    pub(crate) async fn archive(&self, pattern: &str) -> DurableSubscription {
        let options = SubscribeOptions::default().durable("archive").unwrap();
        self.node.subscribe_durable(self.node.realm(), pattern, options).await.unwrap()
    }

    pub(crate) fn has_backlog_for(&self, plugin: &str, owner: &Self) -> bool {
        let name = format!("_plugin.{plugin}");
        self.node.operator().backlogs().iter().any(|it| it.name == name && it.owner == owner.node.node_id())
    }
}

pub(crate) async fn next(subscription: &mut Subscription) -> Message {
    let mut message = in_time("a message", subscription.recv()).await.unwrap();
    message.acknowledge();
    message
}

pub(crate) async fn next_stored(subscription: &mut DurableSubscription) -> Bytes {
    match in_time("a stored message", subscription.recv()).await.unwrap() {
        Delivery::Message(message) => message.payload.clone(),
        Delivery::Gap(gap) => panic!("{gap:?}"),
    }
}
