//! A test node on the in-memory network: the task of the layer under test, and a task that serves its
//! connections.

use macula_transport::memory::MemoryTransport;
use macula_transport::{Inbound, Transport as _};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(crate) struct Served<N> {
    pub(crate) node: N,
    /// Stops the layer gracefully.
    pub(crate) stop: CancellationToken,
    pub(crate) task: JoinHandle<()>,
    network_stop: CancellationToken,
    served: JoinHandle<()>,
}

impl<N> Served<N> {
    /// Spawns both tasks. `run` receives the token that stops the layer.
    pub(crate) fn start<R>(
        node: N,
        transport: MemoryTransport,
        handler: impl Inbound<MemoryTransport>,
        run: impl FnOnce(CancellationToken) -> R,
    ) -> Self
    where
        R: Future<Output = ()> + Send + 'static,
    {
        let stop = CancellationToken::new();
        let network_stop = CancellationToken::new();
        let until = network_stop.clone();
        let served = tokio::spawn(async move { transport.serve(handler, until).await });
        let task = tokio::spawn(run(stop.clone()));
        Self { node, stop, task, network_stop, served }
    }

    /// Aborts and restarts the layer's task, as if it had failed.
    pub(crate) fn run_again<R>(&mut self, run: impl FnOnce(CancellationToken) -> R)
    where
        R: Future<Output = ()> + Send + 'static,
    {
        self.task.abort();
        self.stop = CancellationToken::new();
        self.task = tokio::spawn(run(self.stop.clone()));
    }

    /// Shuts the node down gracefully.
    pub(crate) async fn stop(self) -> N {
        self.stop.cancel();
        self.task.await.unwrap();
        self.network_stop.cancel();
        self.served.await.unwrap();
        self.node
    }

    /// Simulates a crash: aborts the layer, stops the network and then runs `crash`.
    pub(crate) async fn kill(self, crash: impl AsyncFnOnce(&N)) -> N {
        self.task.abort();
        self.network_stop.cancel();
        crash(&self.node).await;
        self.served.await.unwrap();
        self.node
    }
}
