//! The host that is attached to a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula::plugin::{LogLine, PluginError, PluginHost, PluginInfo, PluginSpec, PluginStatus, Rejection};
use macula::pubsub::Payload;
use macula::{Name, Node, NodeId};
use macula_proto::erase::boxed;
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::deploy::{self, Change};
use crate::sandbox::{Input, Sender};
use crate::shared::Shared;
use crate::storage::Storage;
use crate::{catalog, metrics, reconciler, remote_logs};

/// Maximum time that [`open`] waits for the stored plugins to start.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Attaches a plugin host to `node`, or returns the one that is attached already.
///
/// If `plugins.enabled` is set, this starts the plugins that are stored in the data directory, and waits up to 5 s
/// for them. Call it before opening a gateway, so that no client's message bypasses them. The host stops with the node.
pub async fn open(node: &Node) -> Arc<dyn PluginHost> {
    let storage = node.operator().data_dir().map(Storage::new);
    let shared = Arc::new(Shared {
        node: node.downgrade(),
        records: tokio::sync::Mutex::new(storage.as_ref().map(Storage::load_records).unwrap_or_default()),
        storage,
        monitors: RwLock::default(),
        problems: Mutex::default(),
        deploying: tokio::sync::Mutex::default(),
        changed: Arc::default(),
        stop: node.closed().child_token(),
        stopped: CancellationToken::new(),
    });
    if node.operator().attach_plugins(Arc::new(Host(shared.clone()))) {
        catalog::recover_from_readers(node);
        let (started, has_started) = oneshot::channel();
        tokio::spawn(boxed(reconciler::run(shared, started)));
        let _ = timeout(START_TIMEOUT, has_started).await;
    }
    node.operator().plugins().expect("a host was attached").clone()
}

struct Host(Arc<Shared>);

impl PluginHost for Host {
    fn deploy(
        &self,
        name: &str,
        module: Bytes,
        spec: PluginSpec,
    ) -> BoxFuture<'_, Result<PluginInfo, PluginError>> {
        Box::pin(deploy::apply(&self.0, name.to_owned(), Change::Add { module, spec: Box::new(spec) }))
    }

    fn rollback(&self, name: &str) -> BoxFuture<'_, Result<PluginInfo, PluginError>> {
        Box::pin(deploy::apply(&self.0, name.to_owned(), Change::Rollback))
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, Result<(), PluginError>> {
        let name = name.to_owned();
        Box::pin(async move { deploy::apply(&self.0, name, Change::Remove).await.map(drop) })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<PluginInfo>, PluginError>> {
        Box::pin(deploy::list(&self.0))
    }

    fn logs(&self, name: &str, from: Option<NodeId>) -> BoxFuture<'_, Result<Vec<LogLine>, PluginError>> {
        let name = name.to_owned();
        Box::pin(async move {
            let node = self.0.node()?;
            match from.filter(|from| *from != node.node_id()) {
                Some(from) => remote_logs::request(&node, from, name).await,
                None => self.0.logs(&name),
            }
        })
    }

    fn validate(
        &self,
        user: &str,
        topic: &Name,
        payload: &Payload,
        is_retained: bool,
    ) -> Option<BoxFuture<'static, Result<(), Rejection>>> {
        let validators: Vec<_> =
            self.0.monitors.read().values().filter_map(|it| it.validator_for(topic)).collect();
        if validators.is_empty() {
            return None;
        }
        let sender = Sender::User(user.into());
        let input = Input { topic: Some(topic.clone()), payload: payload.clone(), is_retained, sender };
        Some(Box::pin(async move {
            for validator in validators {
                validator.ask(input.clone()).await?;
            }
            Ok(())
        }))
    }

    fn statuses(&self) -> BTreeMap<String, PluginStatus> {
        self.0.statuses()
    }

    fn problems(&self) -> Vec<(String, String)> {
        let mut problems = self.0.problems.lock().clone();
        problems.extend(self.0.monitors.read().values().filter_map(|monitor| monitor.problem()));
        problems
    }

    fn register(&self, registry: &mut Registry) {
        metrics::register(registry, &self.0.monitors.read());
    }

    fn config_changed(&self) {
        self.0.changed.notify_one();
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.stop.cancel();
        Box::pin(self.0.stopped.cancelled())
    }
}
