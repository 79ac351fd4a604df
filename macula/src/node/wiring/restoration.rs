//! Holds back a node that was restored from a backup, until it knows what has happened since.
//!
//! | The node has | It may |
//! |---|---|
//! | met no other member | serve its clients, and store their messages |
//! | been admitted by a member, which would have refused a second copy | also connect its links and bridges, and publish stored wills |
//! | seen every member alive, or been told to resume | also found a Raft group, or lead one as its only voter |
//!
//! A node of a closed mesh whose files were merely copied waits only for the first member, since groups detect copies themselves.
//!
//! Any counter on the disk goes back with it, so numbers that must grow continue from the wall clock instead.
//! [`Restoration::clock_wait_reason`] holds them back while that clock is evidently behind.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula_config::data_dir::restore_record::{RestoreRecord, record_generation};
use macula_proto::{Clock, NodeId, SystemClock, UnixMillis};
use macula_stream::Durable;
use macula_transport::AnyTransport;
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::sites::SiteKeeper;
use crate::data_dir::DataDir;
use crate::layers::AnyDirectory;

const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// Uncertainty of a comparison with the members' clocks.
const CLOCK_TOLERANCE_SECS: i64 = 2;

/// Time in which the first member passes on its knowledge of the others.
const LEARNING_TIME: Duration = Duration::from_secs(3);

/// Number of absent members that a message names.
const NAMED_MAX: usize = 5;

pub(crate) const ADVICE: &str =
    "if the original node is off and no other member will return, run `macula_ctl resume`";

/// The state of a restored node.
pub(crate) struct Restoration {
    directory: PathBuf,
    is_isolated: bool,
    progress: Mutex<Progress>,
    /// Locked while the record is written.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Progress {
    record: RestoreRecord,
    /// The members that have been alive since the start, and the time of the first.
    seen: BTreeSet<NodeId>,
    first_seen_at: Option<Instant>,
    unseen: Vec<NodeId>,
    /// Number of seconds by which the members' clocks are ahead of this node's.
    clock_lag_secs: i64,
}

impl Progress {
    /// Records the known members and whether they are alive. Returns whether the node may resume.
    fn observe(&mut self, members: &[(NodeId, bool)], now: Instant) -> bool {
        self.seen.extend(members.iter().filter(|(_, is_alive)| *is_alive).map(|(id, _)| *id));
        self.unseen = members.iter().map(|(id, _)| *id).filter(|id| !self.seen.contains(id)).collect();
        if self.record.is_copy {
            return !self.seen.is_empty();
        }
        if self.seen.is_empty() {
            return false;
        }
        now >= *self.first_seen_at.get_or_insert(now) + LEARNING_TIME
            && self.unseen.is_empty()
            && self.clock_lag_secs <= 0
    }
}

impl Restoration {
    /// Returns `None` unless the data directory comes from a backup, or has been copied.
    pub(crate) fn at_start(data: &DataDir, is_isolated: bool) -> Option<Arc<Self>> {
        let copy = RestoreRecord::of_new_copy(data);
        let written = copy.as_ref().map_or(Ok(()), |record| record.write(data.path()));
        if let Err(error) = written.and_then(|()| record_generation(data)) {
            tracing::warn!(%error, "could not record whether the data directory is a copy");
        }
        match copy {
            Some(record) => Some(Self::new(data.path(), record, is_isolated)),
            None => Self::open(data.path(), is_isolated),
        }
    }

    fn open(directory: &Path, is_isolated: bool) -> Option<Arc<Self>> {
        RestoreRecord::read(directory).map(|record| Self::new(directory, record, is_isolated))
    }

    fn new(directory: &Path, record: RestoreRecord, is_isolated: bool) -> Arc<Self> {
        let progress = Mutex::new(Progress { record, ..Progress::default() });
        Arc::new(Self { directory: directory.to_owned(), is_isolated, progress, saving: Default::default() })
    }

    pub(crate) fn record(&self) -> RestoreRecord {
        self.progress.lock().record.clone()
    }

    pub(crate) fn has_resumed(&self) -> bool {
        self.progress.lock().record.has_resumed
    }

    /// Returns whether clients may yet return that the backup does not have.
    pub(crate) fn is_recent(&self) -> bool {
        let record = &self.progress.lock().record;
        !record.is_copy && record.is_recent()
    }

    /// Describes the members that the node is waiting for, if it is.
    pub(crate) fn member_wait_reason(&self) -> Option<String> {
        let Progress { record, unseen, clock_lag_secs, .. } = &*self.progress.lock();
        if record.has_resumed || self.is_isolated {
            return None;
        }
        if record.is_copy {
            return Some(
                "this node's files were copied, and no member has confirmed that the original is off".into(),
            );
        }
        if unseen.is_empty() && *clock_lag_secs > 0 {
            return Some(format!(
                "this node was restored from a backup, and waits for its clock, which is {clock_lag_secs} s behind the members'"
            ));
        }
        let mut names: Vec<String> = unseen.iter().take(NAMED_MAX).map(|id| id.short().to_string()).collect();
        names.extend((unseen.len() > NAMED_MAX).then(|| format!("{} more", unseen.len() - NAMED_MAX)));
        let members =
            if names.is_empty() { "the members that it may have had".into() } else { names.join(", ") };
        Some(format!("this node was restored from a backup, and has yet to hear from {members}"))
    }

    /// Returns the reason why the node must not start a group on its own, with the remedy.
    #[cfg(feature = "coordination")]
    pub(crate) fn group_wait_reason(&self) -> Option<String> {
        let member_wait_reason = self.member_wait_reason().map(|wait| format!("{wait}; {ADVICE}"));
        member_wait_reason.or_else(|| self.clock_wait_reason().map(String::from))
    }

    /// Returns the reason why the node must not derive epochs or versions from its clock, with the remedy.
    pub(crate) fn clock_wait_reason(&self) -> Option<&'static str> {
        let is_behind = SystemClock::default().unix().0 < self.progress.lock().record.taken_ms;
        let wait = "this node was restored from a backup, and its clock shows an earlier time than that; set the clock, or run \
                    `macula_ctl resume --trust-clock` if it is right";
        (is_behind && !self.is_isolated).then_some(wait)
    }

    /// Resumes once all members have been alive. `boot_clock` must ignore changes of the system clock.
    pub(crate) async fn run(
        self: Arc<Self>,
        sites: Arc<SiteKeeper>,
        directory: AnyDirectory,
        durable: Durable<AnyTransport>,
        boot_clock: Arc<dyn Clock>,
        stop: CancellationToken,
    ) {
        let restored_at = UnixMillis(self.record().restored_ms);
        let wait = async {
            while !self.has_resumed() {
                // A node that has enrolled since the restore knows nothing of the time before.
                let members = sites.enrolled_before(restored_at);
                // The directory compares the clocks with which the nodes have started, and any of them may have been set since.
                let initial_lag_secs = directory.as_kademlia().map_or(0, |it| it.metrics().clock_skew.get());
                let step_secs = (SystemClock::default().unix().0.saturating_sub(boot_clock.unix().0) / 1_000)
                    .cast_signed();
                let is_corrected = step_secs > 0 && step_secs + CLOCK_TOLERANCE_SECS >= initial_lag_secs;
                let clock_lag_secs =
                    if is_corrected || durable.clock().is_caught_up() { 0 } else { initial_lag_secs };
                if let Err(error) = self.review(&members, clock_lag_secs).await {
                    tracing::debug!(%error, "could not save the progress since the restore; retrying");
                }
                sleep(REVIEW_INTERVAL).await;
            }
            while self.clock_wait_reason().is_some() {
                // The members agree with this node's clock, so the backup's timestamp was too late.
                if durable.clock().is_caught_up()
                    && let Err(error) = self.trust_clock().await
                {
                    tracing::debug!(%error, "could not correct the time of the backup; retrying");
                }
                sleep(REVIEW_INTERVAL).await;
            }
            std::future::pending::<()>().await;
        };
        stop.run_until_cancelled(wait).await;
    }

    /// Ends the [wait for the clock](Self::clock_wait_reason), and returns whether there was one.
    pub(crate) async fn trust_clock(&self) -> io::Result<bool> {
        if self.clock_wait_reason().is_none() {
            return Ok(false);
        }
        self.save(|record| record.taken_ms = SystemClock::default().unix().0).await.map(|()| true)
    }

    async fn review(&self, members: &[(NodeId, bool)], clock_lag_secs: i64) -> io::Result<()> {
        self.progress.lock().clock_lag_secs = clock_lag_secs;
        let may_resume = self.progress.lock().observe(members, Instant::now());
        let was_admitted = self.progress.lock().record.was_admitted;
        if !was_admitted && members.iter().any(|(_, is_alive)| *is_alive) {
            self.save(|record| record.was_admitted = true).await?;
        }
        if may_resume {
            self.save(|record| record.has_resumed = true).await?;
            tracing::info!("no longer waiting for other members");
        }
        Ok(())
    }

    async fn save(&self, change: fn(&mut RestoreRecord)) -> io::Result<()> {
        let _saving = self.saving.lock().await;
        let mut record = self.record();
        change(&mut record);
        let directory = self.directory.clone();
        let record = spawn_blocking(move || record.write(&directory).map(|()| record)).await??;
        self.progress.lock().record = record;
        Ok(())
    }

    /// Records that the original and the absent members are gone. Returns whether the node was waiting for them.
    pub(crate) async fn confirm(&self) -> io::Result<bool> {
        if self.is_isolated {
            return Ok(false);
        }
        let was_waiting = !self.has_resumed();
        let confirm = |record: &mut RestoreRecord| {
            record.has_resumed = true;
            record.is_confirmed = true;
        };
        self.save(confirm).await.map(|()| was_waiting)
    }

    /// Returns the reason why the original may still be running, unless a member has admitted this node.
    pub(crate) fn copy_warning(&self) -> Option<String> {
        if self.progress.lock().record.was_admitted {
            return None;
        }
        self.member_wait_reason().map(|wait| format!("{wait}; {ADVICE}"))
    }
}

#[cfg(test)]
#[path = "restoration_test.rs"]
mod tests;
