//! Stores a server's copies of sessions, and delivers them to the new boards.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use futures_util::future::join_all;
use macula::data_dir::file::{load_or_quarantine, replace_own};
use macula::gateway::{HandoverStep, SessionHandover};
use macula::rpc::CallError;
use macula::tasks::spawn_blocking;
use macula::{Error, NodeId};
use macula_gateway_clients::clock::unix_millis;
use macula_gateway_clients::hash::hash;
use macula_proto::erase::boxed;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::message::{
    CHUNK_BYTES, Request, SESSIONS_MAX, SessionCopy, SessionList, TIMEOUT, WantedSessions, send_copy,
};
use super::records::{BoardRecord, StoredCopy};
use crate::session::host::Host;

/// Name of the directory within the data directory. It has `ID.json` for each board, and `ID.CHECKSUM` for each copy.
const DIRECTORY: &str = "handovers";

const RECORD_BYTES_MAX: u64 = 8 << 20;

/// Maximum number of copies that are delivered concurrently.
const BATCH_SESSIONS_MAX: usize = 32;

pub(super) const REVIEW_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a replacement proceeds without a board that keeps failing although it is a member.
const FAILURE_TIMEOUT: Duration = Duration::from_mins(3);

pub(super) struct Keeper {
    host: Arc<Host>,
    directory: Option<PathBuf>,
    boards: Mutex<Vec<Board>>,
    /// Locked while the files change.
    saving: tokio::sync::Mutex<()>,
    /// Locked during a delivery, since a board assembles one copy at a time.
    delivering: tokio::sync::Mutex<()>,
}

struct Board {
    id: NodeId,
    record: BoardRecord,
    /// The process that was last asked for updates, and the time at which to repeat that if it has not confirmed.
    watch: Option<(u64, Option<Instant>)>,
    /// The time until which the board counts as marked, because its retirement has begun.
    finishing_until: Option<Instant>,
    /// The member to which requests keep failing, with the times of the first and the last failure.
    failures: Option<(NodeId, Instant, Instant)>,
}

impl Keeper {
    /// Loads the records. Blocks on disk I/O.
    pub(super) fn open(host: Arc<Host>) -> Self {
        let directory = host.node().operator().data_dir().map(|path| path.join(DIRECTORY));
        let mut boards = Vec::new();
        if let Some(Ok(mut entries)) = directory.as_ref().map(fs::read_dir) {
            while let Some(Ok(entry)) = entries.next() {
                let name = entry.file_name();
                if let Some(id) = name.to_str().and_then(|name| name.strip_suffix(".json")?.parse().ok())
                    && let Some(record) =
                        load_or_quarantine(&entry.path(), "a board's sessions", RECORD_BYTES_MAX, |it| {
                            serde_json::from_slice(it)
                        })
                {
                    boards.push(Board { record, ..Board::new(id) });
                }
            }
        }
        let saving = tokio::sync::Mutex::default();
        Self { host, directory, boards: boards.into(), saving, delivering: tokio::sync::Mutex::default() }
    }

    /// Asks the marked boards for their sessions, and deletes what is no longer needed. Never returns.
    pub(super) async fn run(self: &Arc<Self>) {
        loop {
            let marked = self.host.node().operator().mesh().replaced_boards();
            for (id, _) in &marked {
                self.watch(*id);
            }
            for id in self.prune(&marked) {
                if let Err(error) = self.save(id, None).await {
                    tracing::warn!(%error, "could not delete the copies of a board's sessions");
                }
            }
            sleep(REVIEW_INTERVAL).await;
        }
    }

    pub(super) async fn hand_over(
        &self,
        id: NodeId,
        step: HandoverStep,
    ) -> Result<Option<SessionHandover>, Error> {
        match step {
            HandoverStep::Collect { includes_private } => {
                if includes_private {
                    self.with_board(id, |board| board.record.include_private());
                    self.save(id, None).await.map_err(macula::pubsub::durable::DurableError::Storage)?;
                }
                // The summary shows what is missing, and the board's own updates continue.
                let _ = self.synchronize(id, false).await;
            }
            HandoverStep::Deliver { successor } => self.deliver(id, successor).await?,
            HandoverStep::Finish { successor } => {
                self.with_board(id, |board| board.finishing_until = Some(Instant::now() + FAILURE_TIMEOUT));
                match self.synchronize(id, true).await {
                    Err(error) if !is_refusal(&error) && !self.gives_up(id, id) => return Err(error),
                    _ => self.deliver(id, successor).await?,
                }
                let successor = successor.to_string();
                return Ok(self.with_board(id, |board| {
                    let mut delivered = board.record.clone();
                    for session in &mut delivered.sessions {
                        session.stored.take_if(|stored| stored.delivered_to != successor);
                    }
                    delivered.summary()
                }));
            }
            _ => {}
        }
        Ok(self.with_board(id, |board| board.record.summary()))
    }

    pub(super) async fn on_list(
        &self,
        id: NodeId,
        list: SessionList,
    ) -> Result<Option<WantedSessions>, String> {
        let instance = self.instance_of(&id).ok_or("the board is not a member yet")?;
        if list.sessions.len() > SESSIONS_MAX {
            return Err("the list is too long".into());
        }
        let are_wanted = self.check_wanted(&id).is_ok();
        let wanted = self.with_board(id, |board| {
            board.record.on_list(instance, list, are_wanted).map(|()| board.record.wanted())
        })?;
        self.save(id, None).await?;
        Ok(are_wanted.then_some(wanted))
    }

    pub(super) async fn on_copy(&self, id: NodeId, copy: SessionCopy, content: Bytes) -> Result<(), String> {
        let stored = StoredCopy {
            copy,
            checksum: hash(&[&content]),
            bytes: content.len() as u64,
            stored_at_ms: unix_millis(),
            delivered_to: String::new(),
        };
        self.save(id, Some((stored, content))).await
    }

    /// Checks that a board is being replaced, and that this node can store its sessions.
    pub(super) fn check_wanted(&self, id: &NodeId) -> Result<(), String> {
        let marked = self.host.node().operator().mesh().replaced_boards();
        let is_finishing = self.boards.lock().iter().any(|board| board.id == *id && board.is_finishing());
        match self.directory.is_some() && (is_finishing || marked.iter().any(|(marked, _)| marked == id)) {
            true => Ok(()),
            false => Err("the board is not being replaced".into()),
        }
    }

    fn instance_of(&self, id: &NodeId) -> Option<u64> {
        self.host.node().members().iter().find(|member| member.id() == *id).map(|member| member.instance)
    }

    fn with_board<T>(&self, id: NodeId, access: impl FnOnce(&mut Board) -> T) -> T {
        let mut boards = self.boards.lock();
        let at = boards.iter().position(|board| board.id == id).unwrap_or_else(|| {
            boards.push(Board::new(id));
            boards.len() - 1
        });
        access(&mut boards[at])
    }

    /// Asks a board for updates, unless its current process has confirmed that.
    fn watch(self: &Arc<Self>, id: NodeId) {
        let Some(instance) = self.instance_of(&id) else { return };
        let is_due = self.with_board(id, |board| {
            let is_due = board.watch.is_none_or(|(asked, retry)| {
                asked != instance || retry.is_some_and(|at| at <= Instant::now())
            });
            if is_due {
                board.watch = Some((instance, Some(Instant::now() + TIMEOUT)));
            }
            is_due
        });
        if is_due {
            let keeper = self.clone();
            self.host.spawn_until_closed(boxed(async move {
                if Request::Watch.send(keeper.host.node(), id, &[]).await.is_ok() {
                    keeper.with_board(id, |board| board.watch = Some((instance, None)));
                }
            }));
        }
    }

    /// Forgets the retired boards, the copies of those that are not `marked`, and the lists from before a restart. Returns the
    /// boards whose files have to change.
    fn prune(&self, marked: &[(NodeId, String)]) -> Vec<NodeId> {
        let mesh = self.host.node().operator().mesh();
        let mut changed = Vec::new();
        self.boards.lock().retain_mut(|board| {
            let is_marked = marked.iter().any(|(id, _)| *id == board.id) || board.is_finishing();
            let has_restarted =
                board.record.instance.zip(self.instance_of(&board.id)).is_some_and(|(a, b)| a != b);
            if mesh.is_retired(&board.id) || has_restarted && !is_marked {
                changed.push(board.id);
                return false;
            }
            if has_restarted && std::mem::take(&mut board.record.is_final) {
                changed.push(board.id);
            }
            if !is_marked {
                board.watch = None;
                if board.record.has_copies() {
                    board.record.discard_copies();
                    changed.push(board.id);
                }
            }
            true
        });
        changed
    }

    /// Makes a board update its copies, if it is a member.
    async fn synchronize(&self, id: NodeId, is_final: bool) -> Result<(), Error> {
        if self.instance_of(&id).is_some() {
            Request::Synchronize { is_final }.send(self.host.node(), id, &[]).await?;
        }
        Ok(())
    }

    /// Sends `successor` the copies that it lacks. Succeeds without that once it has been failing for too long.
    async fn deliver(&self, id: NodeId, successor: NodeId) -> Result<(), Error> {
        let _delivering = self.delivering.lock().await;
        let name = successor.to_string();
        let sessions = self.with_board(id, |board| board.record.sessions.clone());
        let mut due = Vec::from_iter(sessions.into_iter().filter_map(|session| session.stored));
        due.retain(|stored| stored.delivered_to != name);
        while !due.is_empty() {
            // A round trip for each session would keep the devices waiting.
            let mut bytes = 0;
            let fitting = due.iter().take(BATCH_SESSIONS_MAX).take_while(|stored| {
                bytes += stored.bytes;
                bytes <= CHUNK_BYTES as u64
            });
            let batch = Vec::from_iter(due.drain(..fitting.count().max(1)));
            let sent = join_all(batch.iter().map(|stored| self.deliver_copy(id, successor, stored))).await;
            if sent.iter().any(Result::is_ok) {
                // After a restart, a repeated delivery is recognized.
                let _ = self.save(id, None).await;
            }
            if let Some(error) = sent.into_iter().find_map(Result::err) {
                return if self.gives_up(id, successor) { Ok(()) } else { Err(error) };
            }
        }
        Ok(())
    }

    /// Sends a copy and records that, or forgets it if it is damaged.
    async fn deliver_copy(&self, id: NodeId, successor: NodeId, stored: &StoredCopy) -> Result<(), Error> {
        let content = self.read_copy(id, stored.checksum).await;
        if let Some(content) = &content {
            let age = Duration::from_millis(unix_millis().saturating_sub(stored.stored_at_ms));
            send_copy(self.host.node(), successor, content, &|chunk| Request::Import { age, chunk }).await?;
        }
        self.with_board(id, |board| {
            board.failures = None;
            for session in &mut board.record.sessions {
                let copy = session.stored.take_if(|it| it.checksum == stored.checksum);
                if let Some(copy) = copy.filter(|_| content.is_some()) {
                    session.stored = Some(StoredCopy { delivered_to: successor.to_string(), ..copy });
                }
            }
        });
        Ok(())
    }

    /// Records a failed request to `peer` about the board `id`, and returns whether the replacement should proceed anyway.
    fn gives_up(&self, id: NodeId, peer: NodeId) -> bool {
        let is_member = self.instance_of(&peer).is_some();
        self.with_board(id, |board| {
            let now = Instant::now();
            let earlier =
                board.failures.filter(|(failed, _, last)| *failed == peer && last.elapsed() < 2 * TIMEOUT);
            let first = earlier.filter(|_| is_member).map_or(now, |(_, first, _)| first);
            board.failures = Some((peer, first, now));
            first.elapsed() >= FAILURE_TIMEOUT
        })
    }

    /// Returns the content of a copy, or `None` if its file is missing or damaged.
    async fn read_copy(&self, id: NodeId, checksum: u64) -> Option<Bytes> {
        let path = self.directory.as_ref()?.join(copy_name(&id, checksum));
        let content = spawn_blocking(move || fs::read(path).ok()).await.ok().flatten();
        let content = content.filter(|content| hash(&[content]) == checksum);
        if content.is_none() {
            tracing::warn!(board = %id.short(), "the copy of a session is missing or damaged");
        }
        content.map(Bytes::from)
    }

    /// Writes a board's record, preceded by a `new` copy, and deletes the files that it no longer lists.
    async fn save(&self, id: NodeId, new: Option<(StoredCopy, Bytes)>) -> Result<(), String> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let _saving = self.saving.lock().await;
        if let Some((stored, content)) = new {
            let directory = directory.clone();
            let name = copy_name(&id, stored.checksum);
            run(Box::new(move || write(&directory, &name, &content))).await?;
            self.with_board(id, |board| board.record.on_copy(stored))?;
        }
        let record = self.boards.lock().iter().find(|board| board.id == id).map(|board| board.record.clone());
        run(Box::new(move || write_record(&directory, &id, record.as_ref()))).await
    }
}

impl Board {
    fn new(id: NodeId) -> Self {
        Self { id, record: BoardRecord::default(), watch: None, finishing_until: None, failures: None }
    }

    fn is_finishing(&self) -> bool {
        self.finishing_until.is_some_and(|until| Instant::now() < until)
    }
}

/// Returns whether a board has answered that it cannot hand its sessions over, as one of an older release does.
const fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Call(CallError::UnknownProcedure { .. } | CallError::Forbidden { .. }))
}

fn copy_name(id: &NodeId, checksum: u64) -> String {
    format!("{id}.{checksum:016x}")
}

async fn run(work: Box<dyn FnOnce() -> io::Result<()> + Send>) -> Result<(), String> {
    spawn_blocking(work).await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

fn write(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    replace_own(&directory.join(name), content)
}

fn write_record(directory: &Path, id: &NodeId, record: Option<&BoardRecord>) -> io::Result<()> {
    let mut kept = Vec::new();
    if let Some(record) = record {
        let name = format!("{id}.json");
        write(directory, &name, &serde_json::to_vec(record)?)?;
        kept.push(name);
        kept.extend(
            record.sessions.iter().filter_map(|it| Some(copy_name(id, it.stored.as_ref()?.checksum))),
        );
    }
    let prefix = format!("{id}.");
    for entry in fs::read_dir(directory).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(&prefix) && !kept.contains(&name) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
