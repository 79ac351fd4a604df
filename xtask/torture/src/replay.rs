//! Runs each seed of a workload with whole nodes in a process of its own, in which the seed determines everything.

use std::fmt;
use std::process::Command;

use macula::testing::RedbStore;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::report::Report;
use crate::sessions::history;

/// The environment variable that tells a child process its seed.
const SEED_VARIABLE: &str = "TORTURE_SEED";

static RUNTIME_NAMES: Mutex<Vec<(runtime::Id, String)>> = Mutex::new(Vec::new());

/// The result of one seed.
pub(crate) struct Outcome {
    pub(crate) report: Report,
    pub(crate) output: String,
}

/// Runs `workload` and exits, if [`spawn`] has started this process.
pub(crate) fn run_if_child<F: Future<Output = Report>>(workload: impl FnOnce(u64) -> F + Send) {
    let Some(seed) = std::env::var(SEED_VARIABLE).ok().and_then(|seed| seed.parse().ok()) else { return };
    print!("{}", serde_json::to_string(&run_here(seed, workload)).expect("the keys are strings"));
    std::process::exit(0);
}

/// Runs `workload` in this process, which can do so only once.
pub(crate) fn run_here<F: Future<Output = Report>>(
    seed: u64,
    workload: impl FnOnce(u64) -> F + Send,
) -> Report {
    if let Ok(filter) = EnvFilter::try_from_default_env() {
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(VirtualTime).with_ansi(false).init();
    }
    RedbStore::disable_writer_threads();
    macula_simulated_os::run(seed, || workload(seed))
}

/// Runs this program again for one seed, with `extra_arguments` after its own.
pub(crate) fn spawn(seed: u64, extra_arguments: &[String]) -> Outcome {
    let directory = tempfile::tempdir().expect("a temporary directory");
    // Unlike the program's path, this link survives a rebuild.
    let child = Command::new("/proc/self/exe")
        .args(std::env::args_os().skip(1))
        .args(extra_arguments)
        .env(SEED_VARIABLE, seed.to_string())
        .env("TMPDIR", directory.path())
        .output()
        .expect("the program should start");
    let mut output = String::from_utf8_lossy(&child.stdout).into_owned();
    let last_line = output.split_off(output.rfind('\n').map_or(0, |at| at + 1));
    let mut report: Report = serde_json::from_str(&last_line).unwrap_or_default();
    // A panic in a node's task does not end the process.
    if !child.status.success() || !child.stderr.is_empty() {
        report
            .problems
            .insert(0, format!("{}: {}", child.status, String::from_utf8_lossy(&child.stderr).trim()));
    }
    Outcome { report, output }
}

/// Adds `name` to the log lines of a runtime's tasks.
pub(crate) fn name_runtime(runtime: &Handle, name: String) {
    RUNTIME_NAMES.lock().push((runtime.id(), name));
}

/// Timestamps log lines with the history's clock.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:8.3}", history::now().as_secs_f64())?;
        let current = Handle::try_current().ok().map(|runtime| runtime.id());
        let names = RUNTIME_NAMES.lock();
        names
            .iter()
            .filter(|(id, _)| Some(*id) == current)
            .try_for_each(|(_, name)| write!(writer, " [{name}]"))
    }
}
