//! The tasks of a node in a test of one layer.

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// A test node with two tasks: one serves its transport, and one runs the layer under test.
///
/// Both tasks keep running if this value is dropped. Addresses, faults and partitions belong to the network,
/// which is `MemoryNetwork` from `macula-transport` in most tests.
#[derive(Debug)]
pub struct RunningNode<N> {
    /// The handle through which the test uses the node.
    pub node: N,
    transport: Task,
    layer: Task,
}

impl<N> RunningNode<N> {
    /// Spawns `serve` for the transport and `run` for the layer. Each receives the token that stops it.
    pub fn spawn<S, R>(
        node: N,
        serve: impl FnOnce(CancellationToken) -> S,
        run: impl FnOnce(CancellationToken) -> R,
    ) -> Self
    where
        S: Future<Output = ()> + Send + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        Self { node, transport: Task::spawn(serve), layer: Task::spawn(run) }
    }

    /// Shuts down the layer and then the transport, and waits for both.
    pub async fn stop(self) -> N {
        self.layer.stop().await;
        self.transport.stop().await;
        self.node
    }

    /// Aborts the layer, runs `cleanup` and waits for the transport to stop.
    ///
    /// To simulate a crash, remove the node from the network first, so that its peers are not notified.
    pub async fn kill(self, cleanup: impl AsyncFnOnce(&N)) -> N {
        self.abort_layer();
        self.transport.token.cancel();
        cleanup(&self.node).await;
        self.transport.stop().await;
        self.node
    }

    /// Signals both tasks to stop, without waiting for them.
    pub fn cancel(&self) {
        self.cancel_layer();
        self.transport.token.cancel();
    }

    /// Signals the layer to stop. The transport keeps running.
    pub fn cancel_layer(&self) {
        self.layer.token.cancel();
    }

    /// Aborts the layer's task, as if it had panicked. The transport keeps running.
    pub fn abort_layer(&self) {
        self.layer.handle.abort();
    }

    /// Aborts the layer's task and spawns `run` in its place.
    pub fn restart_layer<R>(&mut self, run: impl FnOnce(CancellationToken) -> R)
    where
        R: Future<Output = ()> + Send + 'static,
    {
        self.abort_layer();
        self.layer = Task::spawn(run);
    }
}

#[derive(Debug)]
struct Task {
    token: CancellationToken,
    handle: JoinHandle<()>,
}

impl Task {
    fn spawn<F: Future<Output = ()> + Send + 'static>(run: impl FnOnce(CancellationToken) -> F) -> Self {
        let token = CancellationToken::new();
        Self { handle: tokio::spawn(run(token.clone())), token }
    }

    async fn stop(self) {
        self.token.cancel();
        self.handle.await.expect("the task should end without panicking");
    }
}
