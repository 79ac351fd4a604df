//! Graceful shutdown of a node.

use std::time::Duration;

use macula_proto::report;

use crate::Node;
use crate::supervisor::Shutdown;

/// Time allowed for running handlers and deliveries to finish.
const DRAIN: Duration = Duration::from_secs(5);

/// Time allowed for each short stage, such as notifying the neighbours.
const GOODBYE: Duration = Duration::from_secs(3);

/// Time allowed for connections to flush and close.
const CLOSE: Duration = Duration::from_secs(7);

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
    use crate::core::task::{
        BOOTSTRAP, BRIDGE, COORDINATION, DIRECTORY, MEMBERSHIP, PUBSUB, RPC, STATE, TRANSPORT,
    };
    Shutdown::new()
        // Disconnect gateway clients while the layers that they use are still running.
        .stage("close doors", GOODBYE, async {
            if let Some(doors) = inner.doors.get() {
                doors.close().await;
            }
        })
        // Stop joining.
        .stage("stop intake", GOODBYE, async {
            tasks.stop_task(BOOTSTRAP, GOODBYE).await;
        })
        // Transfer leadership before peers consider this node gone.
        .stage("hand over", GOODBYE, async {
            tasks.stop_task(COORDINATION, GOODBYE).await;
        })
        // The handover has its own timeout, and reports the objects that remain.
        .stage("hand over state", node.config().state.handover_timeout + GOODBYE, node.hand_over_state())
        .stage("leave", GOODBYE, async {
            inner.groups.say_goodbye();
            inner.presence.say_goodbye().await;
        })
        // Withdraw announcements while the directory is still running.
        .stage("drain", DRAIN, async {
            core.rpc.drain().await;
            tasks.stop_task(RPC, DRAIN).await;
            tasks.stop_task(PUBSUB, DRAIN).await;
        })
        // Persist and replicate the last changes made by handlers.
        .stage("keep state", GOODBYE, async {
            tasks.stop_task(STATE, GOODBYE).await;
        })
        .stage("close", CLOSE, async {
            tasks.stop_task(TRANSPORT, CLOSE).await;
        })
        .stage("join", GOODBYE, async {
            for task in [BRIDGE, MEMBERSHIP, DIRECTORY] {
                tasks.stop_task(task, GOODBYE).await;
            }
            tasks.stop(GOODBYE).await;
        })
        // The application may start a new node while it still holds this one. If the disk hangs, the
        // directory stays locked.
        .stage("release", CLOSE, async {
            if let Some(quic) = core.transport.as_quic() {
                quic.release_socket();
            }
            inner.groups.close_stores().await;
            if let Some(data) = &inner.data {
                data.unlock();
            }
        })
        .run()
        .await;
    report!(inner.core.events, Info, "node_stopped", "shut down");
    inner.admin.close();
    inner.closed.cancel();
}
