//! Sessions that outlive the gateway, on the disk.
//!
//! ```text
//!   session ── changes ──► what is pending ── one thread, all that waits at once ──► gateway.redb
//!                              │                                                        │
//!                              └ the client confirms a message meanwhile: not written   └► publishers hear that it was taken
//! ```
//!
//! Nothing is acknowledged before the disk has it, or the client.

mod record;
mod tables;
mod writer;

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use macula::Message;

pub(crate) use record::{SavedSession, SavedSubscription, SavedWill};
pub(crate) use tables::{
    Done, LoadedSession, SavedDelivery, read_message, read_queued, write_message, write_queued,
};
use writer::{Queued, Shared};

use crate::session::{Delivery, Place, Session, SessionId, Wanted};

/// So many messages of each session are remembered that its client was done with.
pub(crate) const DONE_MAX: u64 = 1_024;

/// The file's name in the data directory.
const FILE: &str = "gateway.redb";

/// Where sessions outlive the gateway. The file is closed when this is dropped, or earlier by [`close`](Self::close).
pub(crate) struct Store(Arc<Shared>);

/// One session's part of the disk.
#[derive(Clone)]
pub(crate) struct Keeper {
    shared: Arc<Shared>,
    session: SessionId,
}

impl Store {
    /// In this data directory, with the sessions that are there. `None`, and a line in the log: the file cannot be used. It blocks.
    pub(crate) fn open(data_dir: &Path) -> Option<(Self, Vec<LoadedSession>)> {
        let path = data_dir.join(FILE);
        match writer::open(&path) {
            Ok((shared, sessions)) => Some((Self(shared), sessions)),
            Err(cause) => {
                tracing::error!(
                    file = %path.display(), %cause,
                    "clients' sessions cannot be kept on the disk: they will be lost when this node stops"
                );
                None
            }
        }
    }

    /// How long ago something was written there.
    pub(crate) fn age(data_dir: &Path) -> Option<Duration> {
        data_dir.join(FILE).metadata().ok()?.modified().ok()?.elapsed().ok()
    }

    /// Whether an earlier run has left one in this data directory.
    pub(crate) fn is_in(data_dir: &Path) -> bool {
        data_dir.join(FILE).exists()
    }

    /// For a session, which is written when it [changes](Keeper::changed) next.
    pub(crate) fn keeper(&self, session: SessionId) -> Keeper {
        Keeper { shared: self.0.clone(), session }
    }

    /// Writes what is pending, and closes the file.
    pub(crate) async fn close(&self) {
        self.0.close().await;
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.0.begin_to_close();
    }
}

impl Keeper {
    /// Options of the session have changed.
    pub(crate) fn changed(&self, session: &Arc<Session>) {
        let session = Some(Arc::downgrade(session));
        self.shared.change(|pending| pending.sessions.insert(self.session, session));
    }

    /// A subscription has begun or changed.
    pub(crate) fn subscribed(&self, wanted: &Arc<Wanted>) {
        self.subscription(wanted.place(), Some(wanted.clone()));
    }

    /// A subscription has ended.
    pub(crate) fn unsubscribed(&self, place: &Place) {
        self.subscription(place.clone(), None);
    }

    fn subscription(&self, place: Place, wanted: Option<Arc<Wanted>>) {
        self.shared
            .change(|pending| pending.subscriptions.entry(self.session).or_default().insert(place, wanted));
    }

    /// A message waits for the client. Its publisher hears that it was taken as soon as the disk has it. `then`: so does the session.
    pub(crate) fn queued(&self, delivery: Delivery, promised: Option<Message>, then: Option<Weak<Session>>) {
        let place = (self.session, delivery.number);
        let queued = Queued { delivery, is_received: false, promised, then };
        self.shared.change(|pending| pending.queues.insert(place, Some(queued)));
    }

    /// A delivery is in the queue that was somewhere else before.
    pub(crate) fn moved(&self, saved: SavedDelivery) {
        let SavedDelivery { delivery, is_received } = saved;
        let place = (self.session, delivery.number);
        let queued = Queued { delivery, is_received, promised: None, then: None };
        self.shared.change(|pending| pending.queues.insert(place, Some(queued)));
    }

    /// The client has received a delivery, and is not done with it.
    pub(crate) fn received(&self, number: u64) {
        self.shared.change(|pending| pending.receive((self.session, number)));
    }

    /// The client is done with a delivery.
    pub(crate) fn taken(&self, number: u64) {
        self.shared.change(|pending| pending.take((self.session, number)));
    }

    /// The same, and later runs of the gateway know it: the message must not come again.
    pub(crate) fn done(&self, number: u64, done: Done) {
        self.shared.change(|pending| {
            pending.done.insert((self.session, (done.count % DONE_MAX) as u16), done);
            pending.take((self.session, number))
        });
    }

    /// The publisher of this message hears that it was taken as soon as the disk has all that has changed until now.
    pub(crate) fn promise(&self, message: Message) {
        self.shared.change(|pending| pending.promised.push(message));
    }

    /// A message of the client that it may send again was published; or it will not come again.
    pub(crate) fn seen(&self, packet: u16, may_come_again: bool) {
        self.shared.change(|pending| pending.seen.insert((self.session, packet), may_come_again));
    }

    /// The session is over.
    pub(crate) fn end(&self) {
        let unwritten = self.shared.change(|pending| pending.end(self.session));
        unwritten.into_iter().for_each(Queued::decline);
    }

    /// Returns once the disk has all that has changed until now.
    pub(crate) async fn written(&self) {
        self.shared.written().await;
    }
}
