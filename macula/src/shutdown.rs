//! The end of a node, in order.

use std::time::Duration;

use macula_proto::report;

use crate::Node;
use crate::supervisor::Shutdown;

/// Handlers and deliveries that are under way may take so long to finish.
const DRAIN: Duration = Duration::from_secs(5);

/// Telling neighbours and directory may take so long.
const GOODBYE: Duration = Duration::from_secs(3);

/// Connections may take so long to deliver what they accepted, and to close.
const CLOSE: Duration = Duration::from_secs(7);

/// Close doors → stop intake → hand over → hand over state → leave → drain → keep state → close → join, each with a deadline. The second caller waits for the first.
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
        // Clients that are no nodes go while all that they use is still there.
        .stage("close doors", GOODBYE, async {
            if let Some(doors) = inner.doors.get() {
                doors.close().await;
            }
        })
        // No new joins.
        .stage("stop intake", GOODBYE, async {
            tasks.stop_task(BOOTSTRAP, GOODBYE).await;
        })
        // Others lead what this node led before anybody takes it for gone.
        .stage("hand over", GOODBYE, async {
            tasks.stop_task(COORDINATION, GOODBYE).await;
        })
        // The handover has a timeout of its own, and reports what is left.
        .stage("hand over state", node.config().state.handover_timeout + GOODBYE, node.hand_over_state())
        .stage("leave", GOODBYE, async {
            inner.groups.say_goodbye();
            inner.presence.say_goodbye().await;
        })
        // What was announced is withdrawn, by a directory that still knows whom to tell.
        .stage("drain", DRAIN, async {
            core.rpc.drain().await;
            tasks.stop_task(RPC, DRAIN).await;
            tasks.stop_task(PUBSUB, DRAIN).await;
        })
        // What handlers changed last gets to the disk, and to others.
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
        // The application may keep its `Node` for a long time, and start a new one meanwhile. If a disk hangs, the lock stays held.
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
