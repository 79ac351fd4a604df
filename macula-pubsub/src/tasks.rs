//! The service's background tasks.

use macula_proto::erase::BoxFuture;
use macula_transport::runtime::enter_if_none;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

/// Spawns tasks on the runtime of [`PubSub::run`](crate::PubSub::run). A publisher's own runtime may end before its
/// messages are sent, or it may have none.
#[derive(Default)]
pub(crate) struct BackgroundTasks {
    tracker: TaskTracker,
    runtime: Mutex<Option<Handle>>,
}

impl BackgroundTasks {
    /// Makes all later tasks run on the current runtime.
    pub(crate) fn use_current_runtime(&self) {
        *self.runtime.lock() = Handle::try_current().ok();
    }

    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        let _spare = enter_if_none();
        let runtime = self.runtime.lock().clone().unwrap_or_else(Handle::current);
        self.tracker.spawn_on(task, &runtime);
    }

    /// Waits until all tasks have ended.
    pub(crate) async fn join(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}
