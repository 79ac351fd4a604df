//! How changes get to the disk.
//!
//! ```text
//!   what changed, the oldest first ──▶ one transaction ──▶ those who wait are told
//!        ▲                                  │ the disk refuses
//!        └──── put back ◀───────────────────┘ those who wait are told why; it is tried again
//! ```
//!
//! What is being written belongs to the node, not to the task that waits for it: if that one is restarted, the next one goes on waiting.
//!
//! A disk that may have lost something gets everything anew, in a file that takes the place of the old one once all is there. What changes
//! meanwhile follows as usual.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::{Realm, report};
use macula_transport::Transport;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::holdings::SaveNumber;
use super::object::ObjectId;
use super::replica::Replica;
use super::service::{Part, SharedState, StateError};
use super::store::{Loaded, Saved, StateStoreError};

/// The disk is tried again after this, as it may have room then; after each try it is left alone for twice as long, up to the second one.
const DISK_PAUSE: Duration = Duration::from_secs(1);
const DISK_PAUSE_MAX: Duration = Duration::from_secs(16);

/// How long a change may take to get to the disk, before whoever made it is told that it is not there.
const SAVED_MAX: Duration = Duration::from_secs(10);

/// The same while it is known that the disk refuses changes: it may have just been tried in vain.
const REFUSED_MAX: Duration = Duration::from_secs(2);

/// How far the disk is.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// The last change up to which all are on the disk.
    saved: SaveNumber,
    /// The disk has refused all up to this one.
    refused: SaveNumber,
    /// Why it does not get further.
    pub(super) trouble: Option<Arc<str>>,
}

/// What is written at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Changes,
    /// Changes that leave less than there was.
    Removals,
    /// A part of all objects, into a new file.
    Everything {
        is_last: bool,
    },
}

type Changes = Vec<(Realm, Vec<Saved>)>;

/// What is taken of a replica to be written, and up to where all is on the disk then.
type Taken = Option<(SaveNumber, Vec<Saved>)>;

/// Up to where realms are on the disk.
type Until = Vec<(Realm, SaveNumber)>;

/// What the task that saves is about.
#[derive(Default)]
pub(super) struct Saving {
    under_way: Option<Writing>,
    anew: Option<Anew>,
}

/// Changes that are being written.
struct Writing {
    changes: Arc<Changes>,
    until: Until,
    what: What,
    task: JoinHandle<Result<(), StateStoreError>>,
}

/// How far a new file is.
struct Anew {
    /// The realms that are not in it as a whole; of the first one, objects up to this one are.
    missing: VecDeque<(Realm, Option<ObjectId>)>,
    until: Until,
}

impl Anew {
    fn begin(realms: &BTreeMap<Realm, Part>) -> Self {
        let skip =
            |(realm, part): (&Realm, &Part)| (realm.clone(), part.replica.lock().holdings.skip_unsaved());
        let missing = realms.keys().map(|realm| (realm.clone(), None)).collect();
        Self { missing, until: realms.iter().map(skip).collect() }
    }

    /// What is written next; nothing once all is there.
    fn next(&mut self, realms: &BTreeMap<Realm, Part>) -> Changes {
        while let Some((realm, last)) = self.missing.front_mut() {
            let objects =
                realms.get(realm).map(|part| part.replica.lock().holdings.copy_behind(last.as_ref()));
            let objects = objects.unwrap_or_default();
            if let Some(object) = objects.last() {
                *last = Some(object.id.clone());
                return vec![(realm.clone(), objects)];
            }
            self.missing.pop_front();
        }
        Vec::new()
    }
}

impl Part {
    /// Waits until a change is on the disk.
    pub(super) async fn until_saved(&self, change: SaveNumber) -> Result<(), StateError> {
        let mut progress = self.saved.subscribe();
        let is_over = |progress: &Progress| progress.saved >= change || progress.refused >= change;
        let patience = if self.saved.borrow().trouble.is_some() { REFUSED_MAX } else { SAVED_MAX };
        if let Ok(Ok(progress)) = timeout(patience, progress.wait_for(is_over)).await
            && progress.saved >= change
        {
            return Ok(());
        }
        let slow = || format!("the disk has not answered for {patience:?}").into();
        Err(StateError::Unsaved(self.saved.borrow().trouble.clone().unwrap_or_else(slow)))
    }

    fn refuse(&self, until: SaveNumber, trouble: &str) {
        self.saved.send_modify(|progress| {
            (progress.refused, progress.trouble) = (until, Some(trouble.into()));
        });
    }
}

impl<T: Transport> SharedState<T> {
    /// Writes what changes, for ever.
    pub(super) async fn save(&self) {
        loop {
            self.inner.to_save.notified().await;
            let mut pause = DISK_PAUSE;
            while !self.save_all().await {
                sleep(pause).await;
                pause = DISK_PAUSE_MAX.min(2 * pause);
            }
        }
    }

    /// Writes all that has changed. `false` if the disk refuses it.
    pub(super) async fn save_all(&self) -> bool {
        let inner = &self.inner;
        if !inner.store.is_durable() {
            inner.realms.values().for_each(Part::skip_disk);
            inner.to_send.notify_one();
            return true;
        }
        let mut saving = inner.saving.lock().await;
        let Saving { under_way, anew } = &mut *saving;
        if !self.read_late().await {
            return false;
        }
        loop {
            if under_way.is_none() {
                *under_way = self.begin_writing(anew);
            }
            let Some(writing) = under_way else { break };
            let outcome = (&mut writing.task).await.map_err(|cause| cause.to_string());
            let outcome = outcome.and_then(|written| written.map_err(|cause| cause.to_string()));
            if outcome.is_err() || writing.what == (What::Everything { is_last: true }) {
                *anew = None;
            }
            if let Some(done) = under_way.take()
                && !self.on_written(&done, outcome)
            {
                return false;
            }
        }
        for part in inner.realms.values() {
            let is_well_again = |progress: &mut Progress| progress.trouble.take().is_some();
            if part.saved.send_if_modified(is_well_again) {
                report!(inner.events, Info, "state_saved_again", "shared state gets to the disk again");
            }
        }
        true
    }

    fn begin_writing(&self, anew: &mut Option<Anew>) -> Option<Writing> {
        let store = self.inner.store.clone();
        let realms = &self.inner.realms;
        let (what, until, changes) = if store.is_lost() {
            let anew = anew.get_or_insert_with(|| Anew::begin(realms));
            let changes = anew.next(realms);
            let is_last = changes.is_empty();
            let until = if is_last { std::mem::take(&mut anew.until) } else { Vec::new() };
            (What::Everything { is_last }, until, changes)
        } else {
            // They may make room for the others.
            let removals = store.is_full().then(|| self.take_changes(What::Removals, Replica::take_removals));
            let removals = removals.filter(|(.., changes)| !changes.is_empty());
            removals.unwrap_or_else(|| self.take_changes(What::Changes, Replica::take_unsaved))
        };
        if changes.is_empty() && until.is_empty() {
            return None;
        }
        let changes = Arc::new(changes);
        let written = changes.clone();
        let write = move || match what {
            What::Changes => store.save(&written),
            What::Removals => store.save_removals(&written),
            What::Everything { is_last } => store.replace(&written, is_last),
        };
        Some(Writing { changes, until, what, task: spawn_blocking(write) })
    }

    /// What there is to be written of each realm, and up to where all is on the disk then.
    fn take_changes(&self, what: What, take: fn(&mut Replica) -> Taken) -> (What, Until, Changes) {
        let taken = self.inner.realms.iter().filter_map(|(realm, part)| {
            let (until, saved) = take(&mut part.replica.lock())?;
            Some(((realm.clone(), until), (realm.clone(), saved)))
        });
        let (until, changes) = taken.unzip();
        (what, until, changes)
    }

    /// Returns whether to go on.
    fn on_written(&self, done: &Writing, outcome: Result<(), String>) -> bool {
        let of = |realm: &Realm| self.inner.realms.get(realm).expect("changes are taken from these realms");
        let Err(cause) = outcome else {
            self.inner.metrics.saves.inc();
            for (realm, until) in &done.until {
                let part = of(realm);
                part.replica.lock().saved(*until);
                part.saved.send_modify(|progress| progress.saved = progress.saved.max(*until));
            }
            self.inner.to_send.notify_one();
            return true;
        };
        self.inner.metrics.failures.inc();
        // Of a new file, all is taken once more.
        if !matches!(done.what, What::Everything { .. }) {
            for (realm, saved) in done.changes.iter() {
                of(realm).replica.lock().holdings.put_back(saved);
            }
            if self.inner.store.is_lost() {
                report!(
                    self.inner.events,
                    Warn,
                    "state_written_anew",
                    "the file of shared state may lack something; writing all of it anew",
                    cause = cause
                );
                return true;
            }
        }
        self.on_trouble(&cause);
        false
    }

    /// The disk refuses: whoever waits for it is told.
    fn on_trouble(&self, cause: &str) {
        let is_news = |part: &Part| part.saved.borrow().trouble.is_none();
        if self.inner.realms.values().any(is_news) {
            report!(
                self.inner.events,
                Error,
                "state_not_saved",
                "shared state does not get to the disk; will keep retrying silently",
                cause = cause
            );
        }
        for part in self.inner.realms.values() {
            let last = part.replica.lock().holdings.last_save();
            part.refuse(last, cause);
        }
    }

    /// Takes in what is on a disk that could not be read when the node started.
    async fn read_late(&self) -> bool {
        for (realm, part) in &self.inner.realms {
            if part.is_read.load(Relaxed) {
                continue;
            }
            let store = self.inner.store.clone();
            let of = realm.clone();
            let read = spawn_blocking(move || store.load(&of)).await.map_err(|cause| cause.to_string());
            match read.and_then(|objects| objects.map_err(|cause| cause.to_string())) {
                Ok(loaded) => part.restore(loaded),
                Err(cause) => {
                    self.on_trouble(&cause);
                    return false;
                }
            }
        }
        true
    }

    /// Closes the file, so that another node can open it. [`run`](Self::run) does this itself unless it is aborted or times out.
    pub async fn close_store(&self) {
        let store = self.inner.store.clone();
        // If that fails, the next one who opens it puts it in order.
        let _ = spawn_blocking(move || store.close()).await;
    }

    /// Nothing is written any more.
    pub(super) fn end_saving(&self) {
        for part in self.inner.realms.values() {
            part.refuse(SaveNumber::MAX, "this node is shut down");
        }
    }
}

impl Part {
    /// Without a disk, nobody has to wait.
    fn skip_disk(&self) {
        let mut replica = self.replica.lock();
        let last = replica.holdings.skip_unsaved();
        replica.saved(last);
    }

    /// Takes in what was on the disk.
    pub(super) fn restore(&self, loaded: Loaded) {
        let mut replica = self.replica.lock();
        loaded.objects.into_iter().for_each(|(id, object)| replica.restore(id, object));
        loaded.damaged.keys().for_each(|id| replica.holdings.replace_saved(id));
        drop(replica);
        self.is_read.store(true, Relaxed);
        for watcher in self.watched.lock().values() {
            watcher.send_replace(());
        }
    }
}
