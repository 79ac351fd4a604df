//! Follows a log, and posts its messages to a database.
//!
//! ```text
//!   offsets  ── settled ──┬── confirmed in the last 15 s ──┬── batch ──┬── unread ──▶
//!                         └ resumes here after any failure
//! ```
//!
//! Some databases confirm a write while it is only in memory. Lines therefore count as settled only once the database has kept
//! running for a while. A repeated line equals the first, so the database replaces or deduplicates it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use macula::Log;
use macula::coordination::{LogEntry, LogOffset};
use macula::tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::database::Database;
use crate::line::LineWriter;
use crate::progress::{Progress, now};
use crate::settings::Settings;
use crate::status::{ExportMetrics, ExportStatus};

/// Time for which a batch waits for further entries.
const LINGER: Duration = Duration::from_secs(1);

/// The size of batches that InfluxDB recommends.
const BATCH_LINES_MAX: usize = 5_000;

/// Size at which a batch ends. Common proxies accept 1 MiB.
const BATCH_BYTES: usize = 768 << 10;

/// Time within which a database writes confirmed lines to its disk. VictoriaMetrics takes up to 7 s by default.
const SETTLING_TIME: Duration = Duration::from_millis(if cfg!(test) { 1_500 } else { 15_000 });

/// Minimum interval between writes of the progress, while further lines are unsettled.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Number of entries that are read again before the position, so that a line has the same tags as before.
const CONTEXT_ENTRIES: u64 = 4_096;

/// Time without an entry after which a database that accepts connections counts as working.
const IDLE_TIME: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 5 });

const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Export {
    pub(crate) log: Log,
    pub(crate) settings: Settings,
    /// The file of the progress, unless the node has no data directory.
    pub(crate) path: Option<PathBuf>,
    pub(crate) status: Arc<Mutex<ExportStatus>>,
    pub(crate) metrics: ExportMetrics,
}

/// The lines that have yet to be posted.
#[derive(Default)]
struct Batch {
    lines: Vec<String>,
    bytes: usize,
    due: Option<Instant>,
}

impl Export {
    /// Reads the argument of [`run`](Self::run), and restores the warnings of the previous run.
    pub(crate) async fn load(&self) -> Progress {
        let path = self.path.clone();
        let loaded = spawn_blocking(move || path.as_deref().map(Progress::load)).await;
        let saved = loaded.ok().flatten().unwrap_or_default();
        if saved.is_for(&self.settings.url) {
            let problem = saved.failure.clone().map(|reason| (Instant::now(), reason));
            *self.status.lock() = ExportStatus { confirmed: saved.clone(), problem };
        }
        saved
    }

    pub(crate) async fn run(self, mut saved: Progress) {
        let mut settled = saved.clone();
        loop {
            let Err(problem) = self.attempt(&mut settled, &mut saved).await;
            if self.status.lock().fail(&problem) {
                tracing::warn!(
                    log = self.settings.log,
                    problem,
                    "the export is interrupted, and keeps retrying"
                );
            }
            self.save(&settled, &mut saved).await;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Exports the entries that follow `settled` until anything fails. `saved` is the content of the file.
    async fn attempt(&self, settled: &mut Progress, saved: &mut Progress) -> Result<Infallible, String> {
        let Settings { url, log: name, prefix, .. } = &self.settings;
        let unreadable = |error: macula::Error| format!("log {name} cannot be read: {error}");
        settled.resume(url, &self.log.usage().await.map_err(unreadable)?);
        self.status.lock().confirmed = settled.clone();
        // Otherwise a restart would begin a new export, and not notice what the log has deleted meanwhile.
        self.save(settled, saved).await;
        let settings = self.settings.clone();
        let mut database =
            spawn_blocking(move || Database::new(&settings)).await.map_err(|error| error.to_string())??;
        database.reconnect().await?;
        database.disconnect();

        let mut tail = self.log.tail(LogOffset(settled.position.saturating_sub(CONTEXT_ENTRIES)));
        let mut writer = LineWriter::new(name, prefix);
        let mut read = settled.clone();
        let mut batch = Batch::default();
        let mut unsettled: VecDeque<(Instant, Progress)> = VecDeque::new();
        let mut saved_at = Instant::now();
        let mut idle_at = Some(Instant::now() + IDLE_TIME);
        loop {
            if saved.failure.is_some() && self.status.lock().problem.is_none() {
                self.save(settled, saved).await;
            }
            let settles_at = unsettled.front().map(|(at, _)| *at + SETTLING_TIME);
            tokio::select! {
                biased;
                () = database.closed() => database.reconnect().await?,
                () = at(settles_at) => {
                    let Some((_, progress)) = unsettled.pop_front() else { continue };
                    self.metrics.count(settled, &progress);
                    *settled = progress;
                    if unsettled.is_empty() {
                        database.disconnect();
                    }
                    if unsettled.is_empty() || saved_at.elapsed() >= SAVE_INTERVAL {
                        saved_at = Instant::now();
                        self.save(settled, saved).await;
                    }
                }
                () = at(batch.due) => {
                    self.post(&mut database, &std::mem::take(&mut batch).lines, &mut read).await?;
                    unsettled.push_back((Instant::now(), read.clone()));
                }
                entry = tail.next(), if !batch.is_full() => {
                    let entry = entry.map_err(unreadable)?;
                    let line = line_of(&mut writer, &entry);
                    if entry.offset.0 >= read.position {
                        read.advance(entry.offset.0);
                        batch.add(line);
                        idle_at = None;
                    }
                }
                () = at(idle_at) => {
                    idle_at = None;
                    self.status.lock().problem = None;
                }
            }
        }
    }

    /// Writes the lines of the entries up to `read`, and counts them there.
    async fn post(
        &self,
        database: &mut Database,
        lines: &[String],
        read: &mut Progress,
    ) -> Result<(), String> {
        let rejections = database.write(lines).await?;
        read.exported += (lines.len() as u64).saturating_sub(rejections.lines);
        let mut status = self.status.lock();
        if rejections.lines > 0 {
            if read.recent_rejection(now()).is_none() {
                tracing::warn!(
                    lines = rejections.lines,
                    reason = rejections.reason,
                    "the database has refused readings"
                );
            }
            read.rejected += rejections.lines;
            read.rejection = Some((now().0, rejections.reason));
        }
        if read.missed > status.confirmed.missed {
            if !read.has_missed_recently(now()) {
                let entries = read.missed - status.confirmed.missed;
                tracing::warn!(entries, "the log has deleted entries before their export");
            }
            read.missed_at_ms = Some(now().0);
        }
        status.confirmed = read.clone();
        status.problem = None;
        Ok(())
    }

    async fn save(&self, settled: &Progress, saved: &mut Progress) {
        let mut progress = settled.clone();
        progress.failure = self.status.lock().reported_failure().cloned();
        let Some(path) = self.path.clone().filter(|_| progress != *saved) else { return };
        saved.clone_from(&progress);
        if let Ok(Err(error)) = spawn_blocking(move || progress.save(&path)).await {
            tracing::warn!(%error, "cannot save the export's position, so a restart will repeat more readings");
        }
    }
}

impl Batch {
    fn add(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push(line);
        self.due = Some(if self.is_full() {
            Instant::now()
        } else {
            self.due.unwrap_or_else(|| Instant::now() + LINGER)
        });
    }

    const fn is_full(&self) -> bool {
        self.lines.len() >= BATCH_LINES_MAX || self.bytes >= BATCH_BYTES
    }
}

/// Formats an entry. One that was appended directly has no topic, and the time of its append.
fn line_of(writer: &mut LineWriter, entry: &LogEntry) -> String {
    let appended = macula_proto::PublicationTime::uncertain(entry.stamp);
    match entry.message() {
        Some(message) => writer.line(
            message.topic.as_str(),
            message.time.unwrap_or(appended),
            entry.stamp,
            &message.payload,
        ),
        None => writer.line("", appended, entry.stamp, &entry.entry),
    }
}

async fn at(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
#[path = "export_test.rs"]
mod tests;
