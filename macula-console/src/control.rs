//! The hooks of the process that hosts a node.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

type SetLog = dyn Fn(&str) -> Result<(), String> + Send + Sync;

type LastLines = dyn Fn() -> Vec<String> + Send + Sync;

type LinesAfter = dyn Fn(u64) -> (Vec<String>, u64) + Send + Sync;

/// Hooks through which the admin API controls the process that hosts the node.
#[derive(Clone)]
pub struct Control {
    pub(crate) stop: CancellationToken,
    pub(crate) set_log: Arc<SetLog>,
    pub(crate) last_lines: Arc<LastLines>,
    pub(crate) lines_after: Option<Arc<LinesAfter>>,
}

macula_proto::opaque_debug!(Control);

impl Control {
    /// Creates the hooks.
    ///
    /// `stop` is cancelled when a client requests a shutdown, which the process must then perform. `set_log`
    /// changes the log level or returns an error message.
    pub fn new(
        stop: CancellationToken,
        set_log: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { stop, set_log: Arc::new(set_log), last_lines: Arc::new(Vec::<String>::new), lines_after: None }
    }

    /// Lets operators follow the log. `lines_after` takes a number of lines to skip since the start of the process. It returns
    /// those of the later ones that it still has, and the number of all lines so far.
    #[must_use]
    pub fn with_live_log(
        self,
        lines_after: impl Fn(u64) -> (Vec<String>, u64) + Send + Sync + 'static,
    ) -> Self {
        Self { lines_after: Some(Arc::new(lines_after)), ..self }
    }

    /// Sets the source of the recent log lines that bug reports include. By default there are none.
    #[must_use]
    pub fn with_log(self, last_lines: impl Fn() -> Vec<String> + Send + Sync + 'static) -> Self {
        Self { last_lines: Arc::new(last_lines), ..self }
    }
}
