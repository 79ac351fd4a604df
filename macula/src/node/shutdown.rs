//! Graceful shutdown of a node.

use std::sync::atomic::Ordering;
use std::time::Duration;

use macula_proto::report;

use super::lifetime::{RELEASE_TIMEOUT, close, release};
use crate::Node;
use crate::supervisor::Shutdown;

/// Time allowed for running handlers and deliveries to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for each short stage, such as notifying the neighbours.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed for the outbox to drain to the nodes that are present.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for connections to flush and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(7);

/// Runs the shutdown stages in order, each with a deadline. A concurrent caller waits for the first.
pub(crate) async fn shutdown(node: &Node) {
    let inner = &node.inner;
    let _first = inner.shutdown.lock().await;
    if inner.closed.is_cancelled() {
        return;
    }
    report!(inner.core.events, Info, "node_stopping", "shutting down");
    let core = &inner.core;
    let tasks = &inner.supervisor;
    use crate::node::core::task::{
        BOOTSTRAP, BRIDGE, COORDINATION, DIRECTORY, DURABLE, MEMBERSHIP, PUBSUB, RPC, STATE, TRANSPORT,
    };
    // A site's gateway may have to hand its sessions to a server once its clients are gone.
    let upload_timeout = if core.scope.is_some() { node.session_handover_timeout() } else { Duration::ZERO };
    Shutdown::new()
        .stage(
            "hand over sessions",
            node.session_handover_timeout() + STAGE_TIMEOUT,
            node.hand_over_sessions(),
        )
        // Disconnect gateway clients and forwarded connections while the layers that they use are still running.
        .stage("close listeners", STAGE_TIMEOUT + upload_timeout, async {
            core.is_forwarding_stopped.send_replace(true);
            if let Some(gateway) = inner.gateway.get() {
                gateway.close().await;
            }
            core.is_forwarding_stopped.closed().await;
        })
        .stage("stop plugins", STAGE_TIMEOUT, async {
            if let Some(plugins) = inner.plugins.get() {
                plugins.close().await;
            }
        })
        // Stop joining.
        .stage("stop intake", STAGE_TIMEOUT, async {
            tasks.stop_task(BOOTSTRAP, STAGE_TIMEOUT).await;
        })
        // Transfer leadership before peers consider this node gone.
        .stage("hand over", STAGE_TIMEOUT, async {
            tasks.stop_task(COORDINATION, STAGE_TIMEOUT).await;
        })
        // The handover has its own timeout, and reports the objects that remain.
        .stage("hand over state", node.operator().config().state.handover_timeout + STAGE_TIMEOUT, async {
            tokio::join!(node.hand_over_state(), node.drain_outbox());
        })
        .stage("report outbox", STAGE_TIMEOUT, node.report_final_outbox())
        .stage("leave", STAGE_TIMEOUT, async {
            inner.groups.say_goodbye();
            inner.discovery.announce_leave().await;
        })
        // Withdraw announcements while the directory is still running.
        .stage("drain", DRAIN_TIMEOUT, async {
            core.rpc.drain().await;
            tasks.stop_task(RPC, DRAIN_TIMEOUT).await;
            tasks.stop_task(PUBSUB, DRAIN_TIMEOUT).await;
        })
        // Persist and replicate the last changes made by handlers.
        .stage("keep state", STAGE_TIMEOUT, async {
            tasks.stop_task(STATE, STAGE_TIMEOUT).await;
        })
        // Forward what can be forwarded quickly, since this node may stay down for long.
        .stage("flush outbox", STAGE_TIMEOUT, async {
            core.durable.flush(FLUSH_TIMEOUT).await;
            tasks.stop_task(DURABLE, STAGE_TIMEOUT).await;
        })
        .stage("close", CLOSE_TIMEOUT, async {
            tasks.stop_task(TRANSPORT, CLOSE_TIMEOUT).await;
        })
        .stage("join", STAGE_TIMEOUT, async {
            for task in [BRIDGE, MEMBERSHIP, DIRECTORY] {
                tasks.stop_task(task, STAGE_TIMEOUT).await;
            }
            tasks.stop(STAGE_TIMEOUT).await;
        })
        .stage("release", RELEASE_TIMEOUT, release(node))
        .run()
        .await;
    let messages: u64 = node.operator().undelivered().iter().map(|undelivered| undelivered.messages).sum();
    if messages > 0 && core.durable.is_persistent() && !inner.is_restarting.load(Ordering::Relaxed) {
        tracing::warn!(messages, "only this node's data directory has some undelivered messages, so keep it");
    }
    report!(inner.core.events, Info, "node_stopped", "shut down");
    close(node);
}
