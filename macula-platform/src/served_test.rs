//! One node of a test on the in-memory network: a layer that runs, and the connections that are served for it.

use macula_transport::memory::MemoryTransport;
use macula_transport::{Inbound, Transport as _};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(crate) struct Served<N> {
    pub(crate) node: N,
    /// Ends the layer in order.
    pub(crate) stop: CancellationToken,
    pub(crate) task: JoinHandle<()>,
    network_stop: CancellationToken,
    served: JoinHandle<()>,
}

impl<N> Served<N> {
    /// `run` gets what ends it.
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

    /// The task of the layer failed, and is started again.
    pub(crate) fn run_again<R>(&mut self, run: impl FnOnce(CancellationToken) -> R)
    where
        R: Future<Output = ()> + Send + 'static,
    {
        self.task.abort();
        self.stop = CancellationToken::new();
        self.task = tokio::spawn(run(self.stop.clone()));
    }

    /// The process ends in order.
    pub(crate) async fn stop(self) -> N {
        self.stop.cancel();
        self.task.await.unwrap();
        self.network_stop.cancel();
        self.served.await.unwrap();
        self.node
    }

    /// The process is gone; `crash` does the rest of that.
    pub(crate) async fn kill(self, crash: impl AsyncFnOnce(&N)) -> N {
        self.task.abort();
        self.network_stop.cancel();
        crash(&self.node).await;
        self.served.await.unwrap();
        self.node
    }
}
