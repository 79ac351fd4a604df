//! The thread that writes: all that waits at once, with one sync of the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{mem, thread};

use macula::Message;
use parking_lot::{Condvar, Mutex};
use redb::{Database, Error, ReadableTable as _, Table, WriteTransaction};
use tokio::sync::watch;

use super::tables::{
    Counts, DONE, Done, LoadedSession, MESSAGES, OpenError, QUEUES, RECEIVED, SEEN, SESSIONS, SUBSCRIPTIONS,
    message_of, open as open_tables, put_subscription, sound, write_message, write_queued,
};
use crate::session::{self, Delivery, Session, SessionId, Wanted};

/// So long more is gathered. What clients confirm meanwhile need not be written.
const GATHERED: Duration = Duration::from_millis(2);

/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Says that the file is closed.
const CLOSED: u64 = u64::MAX;

/// A session and the number of a delivery.
type Place = (SessionId, u64);

/// What sessions and the writer share.
pub(super) struct Shared {
    pending: Mutex<Pending>,
    filled: Condvar,
    /// The number of the last batch on the disk.
    done: watch::Sender<u64>,
}

/// What has changed since the last batch.
#[derive(Default)]
pub(super) struct Pending {
    /// The number that it will have as a batch.
    number: u64,
    /// `None`: it is over.
    pub(super) sessions: BTreeMap<SessionId, Option<Weak<Session>>>,
    /// `None`: it has ended.
    pub(super) subscriptions: BTreeMap<SessionId, BTreeMap<session::Place, Option<Arc<Wanted>>>>,
    /// `None`: the client is done with it.
    pub(super) queues: BTreeMap<Place, Option<Queued>>,
    received: BTreeSet<Place>,
    /// Whether messages of the client may come again.
    pub(super) seen: BTreeMap<(SessionId, u16), bool>,
    /// By their places in the ring.
    pub(super) done: BTreeMap<(SessionId, u16), Done>,
    /// Messages whose publishers wait until these are dropped.
    pub(super) promised: Vec<Message>,
    is_closing: bool,
}

/// A message in a queue.
pub(super) struct Queued {
    pub(super) delivery: Delivery,
    pub(super) is_received: bool,
    /// Its publisher waits until this is dropped.
    pub(super) promised: Option<Message>,
    /// Is told that the disk has it.
    pub(super) then: Option<Weak<Session>>,
}

struct Writer {
    path: PathBuf,
    database: Option<Database>,
    counts: Counts,
    last_message: u64,
    /// The disk did not take the last batch, and the log has said so.
    is_failing: bool,
}

/// Opens the file and starts the thread.
pub(super) fn open(path: &Path) -> Result<(Arc<Shared>, Vec<LoadedSession>), OpenError> {
    let (database, sessions, counts) = open_tables(path)?;
    let last_message = counts.keys().copied().max().unwrap_or(0);
    let path = path.to_owned();
    let database = Some(database);
    let shared = Shared::start(Writer { path, database, counts, last_message, is_failing: false })?;
    Ok((shared, sessions))
}

impl Shared {
    fn start(mut writer: Writer) -> Result<Arc<Self>, Error> {
        let pending = Mutex::new(Pending { number: 1, ..Pending::default() });
        let shared = Arc::new(Self { pending, filled: Condvar::new(), done: watch::Sender::new(0) });
        let served = shared.clone();
        let body = move || {
            while let Some(batch) = served.next() {
                served.put(&mut writer, batch);
            }
            drop(writer);
            served.done.send_replace(CLOSED);
        };
        thread::Builder::new().name("macula-sessions".into()).spawn(body)?;
        Ok(shared)
    }

    pub(super) fn change<R>(&self, change: impl FnOnce(&mut Pending) -> R) -> R {
        let changed = change(&mut self.pending.lock());
        self.filled.notify_one();
        changed
    }

    /// Returns once the disk has all that has changed until now, or does not take it.
    pub(super) async fn written(&self) {
        let number = {
            let pending = self.pending.lock();
            pending.number - u64::from(pending.is_empty())
        };
        // The thread does not end before it is closed.
        let _ = self.done.subscribe().wait_for(|done| *done >= number).await;
    }

    /// Writes what is pending, and closes the file.
    pub(super) async fn close(&self) {
        self.begin_to_close();
        let _ = self.done.subscribe().wait_for(|done| *done == CLOSED).await;
    }

    pub(super) fn begin_to_close(&self) {
        self.change(|pending| pending.is_closing = true);
    }

    /// What is to be written next; `None`: the file is to be closed.
    fn next(&self) -> Option<Pending> {
        let mut pending = self.pending.lock();
        loop {
            while pending.is_empty() {
                if pending.is_closing {
                    return None;
                }
                self.filled.wait(&mut pending);
            }
            if !pending.is_closing {
                drop(pending);
                thread::sleep(GATHERED);
                pending = self.pending.lock();
            }
            let number = pending.number;
            let is_closing = pending.is_closing;
            if !pending.is_empty() {
                let next = Pending { number: number + 1, is_closing, ..Pending::default() };
                return Some(mem::replace(&mut *pending, next));
            }
            // All of it was confirmed meanwhile.
            pending.number += 1;
            self.done.send_replace(number);
        }
    }

    /// Writes a batch, and then keeps its promises. While the disk takes nothing, publishers hear so, and clients go on without it.
    fn put(&self, writer: &mut Writer, mut batch: Pending) {
        let number = batch.number;
        let told = batch.take_told();
        let written = sound(|| writer.write(&batch));
        writer.tell(written.as_ref().err());
        match &written {
            Ok(()) => drop(batch),
            Err(_) => self.take_back(batch),
        }
        self.done.send_replace(number);
        for (number, session) in told {
            if let Some(session) = session.upgrade() {
                session.written(number);
            }
        }
        if written.is_err() && !self.pending.lock().is_closing {
            thread::sleep(RETRY);
        }
    }

    /// Keeps what could not be written for the next time, if there is one.
    fn take_back(&self, mut batch: Pending) {
        batch.promised.drain(..).for_each(|mut message| message.decline());
        let mut pending = self.pending.lock();
        let given_up = match pending.is_closing {
            true => batch.queues.into_values().flatten().collect(),
            false => pending.go_behind(batch),
        };
        drop(pending);
        given_up.into_iter().for_each(Queued::decline);
    }
}

impl Queued {
    /// Its publisher hears that it was not taken.
    pub(super) fn decline(self) {
        if let Some(mut message) = self.promised {
            message.decline();
        }
    }
}

impl Pending {
    fn is_empty(&self) -> bool {
        let Self { sessions, subscriptions, queues, received, seen, done, promised, .. } = self;
        let has_same_sessions = sessions.is_empty() && subscriptions.is_empty();
        let has_same_queues = queues.is_empty() && received.is_empty();
        has_same_sessions && has_same_queues && seen.is_empty() && done.is_empty() && promised.is_empty()
    }

    /// Takes out the sessions that wait until the disk has a delivery of theirs, each with its number.
    fn take_told(&mut self) -> Vec<(u64, Weak<Session>)> {
        let queued =
            self.queues.iter_mut().filter_map(|((_, number), queued)| Some((*number, queued.as_mut()?)));
        queued.filter_map(|(number, queued)| Some((number, queued.then.take()?))).collect()
    }

    /// The client has received a delivery.
    pub(super) fn receive(&mut self, place: Place) {
        match self.queues.get_mut(&place) {
            Some(Some(queued)) => queued.is_received = true,
            Some(None) => {}
            None => _ = self.received.insert(place),
        }
    }

    /// The client is done with a delivery. Returns it if it need not be written.
    pub(super) fn take(&mut self, place: Place) -> Option<Queued> {
        self.received.remove(&place);
        match self.queues.remove(&place) {
            Some(Some(queued)) => Some(queued),
            Some(None) | None => {
                self.queues.insert(place, None);
                None
            }
        }
    }

    /// A session is over. Returns what need not be written.
    pub(super) fn end(&mut self, session: SessionId) -> Vec<Queued> {
        self.sessions.insert(session, None);
        self.subscriptions.remove(&session);
        self.received.retain(|(of, _)| *of != session);
        self.seen.retain(|(of, _), _| *of != session);
        self.done.retain(|(of, _), _| *of != session);
        let queued = self.queues.extract_if((session, 0)..=(session, u64::MAX), |_, _| true);
        queued.filter_map(|(_, queued)| queued).collect()
    }

    /// Takes back an earlier batch that could not be written: what has changed since counts. Returns what need not be written.
    fn go_behind(&mut self, earlier: Self) -> Vec<Queued> {
        for (session, saved) in earlier.sessions {
            self.sessions.entry(session).or_insert(saved);
        }
        for (session, mut subscriptions) in earlier.subscriptions {
            subscriptions.extend(self.subscriptions.remove(&session).unwrap_or_default());
            self.subscriptions.insert(session, subscriptions);
        }
        for (place, queued) in earlier.queues {
            self.queues.entry(place).or_insert(queued);
        }
        for place in earlier.received {
            if !self.queues.contains_key(&place) {
                self.received.insert(place);
            }
        }
        for (place, may_come_again) in earlier.seen {
            self.seen.entry(place).or_insert(may_come_again);
        }
        for (place, done) in earlier.done {
            self.done.entry(place).or_insert(done);
        }
        let ended: Vec<SessionId> =
            self.sessions.iter().filter(|(_, saved)| saved.is_none()).map(|(session, _)| *session).collect();
        ended.into_iter().flat_map(|session| self.end(session)).collect()
    }
}

impl Writer {
    /// Says when the disk begins to refuse what is written, and when that is over.
    fn tell(&mut self, failure: Option<&OpenError>) {
        let file = self.path.display();
        match failure {
            Some(cause) if !self.is_failing => tracing::warn!(
                %file, %cause,
                "clients' sessions cannot be written, and would be lost with this node; will keep trying silently. Until then, publishers \
                 hear that their messages were not taken"
            ),
            None if self.is_failing => tracing::info!(%file, "clients' sessions are written again"),
            _ => {}
        }
        self.is_failing = failure.is_some();
    }

    fn write(&mut self, batch: &Pending) -> Result<(), OpenError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => {
                // After a failure it refuses everything until it is opened anew.
                let (database, _, counts) = open_tables(&self.path)?;
                self.counts = counts;
                database
            }
        };
        let transaction = database.begin_write().map_err(Error::from)?;
        Self::write_subscriptions(&transaction, batch)?;
        self.write_sessions(&transaction, batch)?;
        self.write_queues(&transaction, batch)?;
        transaction.commit().map_err(Error::from)?;
        self.database = Some(database);
        Ok(())
    }

    fn write_sessions(&mut self, transaction: &WriteTransaction, batch: &Pending) -> Result<(), Error> {
        let mut sessions = transaction.open_table(SESSIONS)?;
        let mut subscriptions = transaction.open_table(SUBSCRIPTIONS)?;
        let mut seen = transaction.open_table(SEEN)?;
        let mut done = transaction.open_table(DONE)?;
        let mut queues = transaction.open_table(QUEUES)?;
        let mut messages = transaction.open_table(MESSAGES)?;
        for (SessionId(id), session) in &batch.sessions {
            match session {
                Some(session) => {
                    let Some(session) = session.upgrade() else { continue };
                    let Some(record) = session.record() else { continue };
                    let record = serde_json::to_vec(&record).expect("it has text keys alone");
                    // It is new, or the file is: the one before was damaged.
                    if sessions.insert(id, record.as_slice())?.is_none() {
                        for subscription in session.subscriptions() {
                            put_subscription(&mut subscriptions, *id, &subscription)?;
                        }
                    }
                }
                None => {
                    sessions.remove(id)?;
                    subscriptions.retain_in((*id, "", None)..(id + 1, "", None), |_, _| false)?;
                    seen.retain_in((*id, 0)..=(*id, u16::MAX), |_, ()| false)?;
                    done.retain_in((*id, 0)..=(*id, u16::MAX), |_, _| false)?;
                    let numbers = queues.range((*id, 0)..=(*id, u64::MAX))?;
                    let numbers = numbers.map(|entry| Ok::<_, Error>(entry?.0.value().1));
                    for number in numbers.collect::<Result<Vec<u64>, _>>()? {
                        self.remove(&mut queues, &mut messages, (*id, number))?;
                    }
                }
            }
        }
        for ((SessionId(session), packet), may_come_again) in &batch.seen {
            match may_come_again {
                true => _ = seen.insert((*session, *packet), ())?,
                false => _ = seen.remove((*session, *packet))?,
            }
        }
        for ((SessionId(session), place), Done { count, message }) in &batch.done {
            done.insert((*session, *place), (*count, *message))?;
        }
        Ok(())
    }

    fn write_subscriptions(transaction: &WriteTransaction, batch: &Pending) -> Result<(), Error> {
        let mut table = transaction.open_table(SUBSCRIPTIONS)?;
        for (SessionId(id), subscriptions) in &batch.subscriptions {
            for ((pattern, group), wanted) in subscriptions {
                match wanted {
                    Some(wanted) => put_subscription(&mut table, *id, &(&**wanted).into())?,
                    None => _ = table.remove((*id, pattern.as_str(), group.as_deref()))?,
                }
            }
        }
        Ok(())
    }

    fn write_queues(&mut self, transaction: &WriteTransaction, batch: &Pending) -> Result<(), Error> {
        let mut queues = transaction.open_table(QUEUES)?;
        let mut messages = transaction.open_table(MESSAGES)?;
        for ((SessionId(session), number), queued) in &batch.queues {
            let place = (*session, *number);
            let Some(Queued { delivery, is_received, .. }) = queued else {
                self.remove(&mut queues, &mut messages, place)?;
                continue;
            };
            let stored = &delivery.message.stored;
            if stored.load(Relaxed) == 0 {
                self.last_message += 1;
                stored.store(self.last_message, Relaxed);
            }
            let message = stored.load(Relaxed);
            if !self.counts.contains_key(&message) {
                messages.insert(message, write_message(&delivery.message).as_slice())?;
            }
            let entry = write_queued(delivery, *is_received, message);
            let replaced =
                queues.insert(place, entry.as_slice())?.and_then(|entry| message_of(entry.value()));
            if replaced != Some(message) {
                *self.counts.entry(message).or_default() += 1;
                self.release(&mut messages, replaced)?;
            }
        }
        for (SessionId(session), number) in &batch.received {
            let place = (*session, *number);
            let Some(mut entry) = queues.get(place)?.map(|entry| entry.value().to_vec()) else { continue };
            entry[0] |= RECEIVED;
            queues.insert(place, entry.as_slice())?;
        }
        Ok(())
    }

    /// Takes a delivery out.
    fn remove(
        &mut self,
        queues: &mut Table<'_, (u64, u64), &'static [u8]>,
        messages: &mut Table<'_, u64, &'static [u8]>,
        place: (u64, u64),
    ) -> Result<(), Error> {
        let removed = queues.remove(place)?.and_then(|entry| message_of(entry.value()));
        self.release(messages, removed)
    }

    /// A queue has a message no longer: it goes if no other one has it.
    fn release(
        &mut self,
        messages: &mut Table<'_, u64, &'static [u8]>,
        message: Option<u64>,
    ) -> Result<(), Error> {
        let Some(message) = message else { return Ok(()) };
        let count = self.counts.entry(message).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            self.counts.remove(&message);
            messages.remove(message)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use redb::{Builder, ReadableDatabase as _, ReadableTableMetadata as _};

    use super::*;

    #[tokio::test]
    async fn a_file_that_the_disk_damages_is_put_aside_and_the_next_one_written() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("gateway.redb");
        drop(open_tables(&path).unwrap());
        let database = Some(Builder::new().set_cache_size(0).create(&path).unwrap());
        let writer = Writer {
            path: path.clone(),
            database,
            counts: Counts::new(),
            last_message: 0,
            is_failing: false,
        };
        let mut pages = fs::read(&path).unwrap();
        pages[4096..].fill(0xff);
        fs::write(&path, pages).unwrap();

        let shared = Shared::start(writer).unwrap();
        shared.change(|pending| pending.seen.insert((SessionId(1), 7), true));
        tokio::time::timeout(Duration::from_secs(20), shared.written()).await.expect("the thread lives");
        shared.close().await;
        let database = Database::open(&path).unwrap();
        let seen = database.begin_read().unwrap().open_table(SEEN).unwrap();
        assert_eq!(seen.len().unwrap(), 1);
    }

    #[tokio::test]
    async fn nobody_waits_for_a_disk_that_takes_nothing_and_it_gets_all_once_it_does() {
        let place = tempfile::tempdir().unwrap();
        let folder = place.path().join("missing");
        let path = folder.join("gateway.redb");
        let database = None;
        let counts = Counts::new();
        let writer = Writer { path: path.clone(), database, counts, last_message: 0, is_failing: false };
        let shared = Shared::start(writer).unwrap();
        shared.change(|pending| pending.seen.insert((SessionId(1), 7), true));
        tokio::time::timeout(Duration::from_secs(20), shared.written()).await.expect("it goes on");

        fs::create_dir(folder).unwrap();
        while !path.exists() {
            // tidy: allow(sleep): nothing tells of it, so the test looks again
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        shared.change(|pending| pending.seen.insert((SessionId(1), 8), true));
        shared.close().await;
        let database = Database::open(&path).unwrap();
        let seen = database.begin_read().unwrap().open_table(SEEN).unwrap();
        assert_eq!(seen.len().unwrap(), 2);
    }
}
