//! Copies the unrouted messages into the backlogs of the subscriptions that the node has learnt.

use macula_proto::Realm;
use tokio::time::{Duration, sleep};

use super::first_queue;
use crate::boundary::Side;
use crate::groups::message_id;
use crate::message::Content;
use crate::service::Shared;
use crate::store::{Entry, Ledger, Position, ReaderId};
use crate::timeline::Recipient;
use crate::{DropReason, DurableError, Outgoing};

/// Target size of each read from a queue.
const READ_BYTES: usize = 256 * 1024;

/// Delay before the next attempt after a disk error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Shared {
    /// Empties the queues once the subscriptions are known. Never returns.
    pub(crate) async fn replay_unrouted(&self) {
        loop {
            self.unrouted.wait_for(&|progress| self.unrouted.due_side(progress).is_some()).await;
            let Some(side) = self.unrouted.due_side(&self.unrouted.progress.borrow()) else { continue };
            if let Some((queue, realm)) = self.next_unrouted_queue(side)
                && let Err(error) = self.replay_batch(queue, &realm, side).await
            {
                tracing::debug!(%error, "could not route the messages from before the first join; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns a queue with entries, or else removes the queues and lets later messages bypass them.
    fn next_unrouted_queue(&self, side: Side) -> Option<(ReaderId, Realm)> {
        let mut ledger = self.store.ledger();
        while let Some((queue, realm)) = first_queue(&ledger, side) {
            if ledger.reader(queue).is_some_and(|reader| !reader.is_drained()) {
                return Some((queue, realm));
            }
            ledger.remove_reader(queue, DropReason::Deleted);
        }
        self.unrouted.finish_if_empty(&ledger);
        None
    }

    async fn replay_batch(&self, queue: ReaderId, realm: &Realm, side: Side) -> Result<(), DurableError> {
        // Only the entries that are on disk can be read.
        self.store.sync().await?;
        for entry in self.store.read(&mut Position::front(queue), READ_BYTES).await? {
            let mut readers = match Content::decode(&entry.message) {
                Some(content) => self.route_late(realm, side, &entry, &content)?,
                None => Vec::new(),
            };
            let mut ledger = self.store.ledger();
            if let Some(cause) = ledger.disk_refusal(entry.message.len()) {
                return Err(DurableError::Storage(cause));
            }
            // Local subscriptions got the message when it was published.
            readers.retain(|id| self.side_of_reader(&ledger, *id) == Some(side));
            // The copy is logged first, so that a power cut can only repeat it.
            ledger.republish(&readers, &entry);
            dequeue(&mut ledger, queue, &entry);
            readers.into_iter().for_each(|reader| self.wake_forwarder(reader));
            ledger.request_sync();
            self.store.wake_writer();
        }
        Ok(())
    }

    /// Stores a message for the queue groups on one side, and returns its matching readers.
    fn route_late(
        &self,
        realm: &Realm,
        side: Side,
        entry: &Entry,
        content: &Content,
    ) -> Result<Vec<ReaderId>, DurableError> {
        let message = Outgoing {
            realm,
            topic: &content.topic,
            payload: &content.payload,
            is_retained: content.is_retained,
            is_acknowledged: content.is_acknowledged,
            exemption: None,
        };
        let groups = self.groups_on(&message, &[side]);
        if !groups.is_empty() {
            // The publisher may have found a group in the directory, and has then used the same id.
            let payload = &content.payload.clone().or_id(&message_id(entry.run, entry.index));
            let time = content.time.unwrap_or_else(|| self.message_clock.date(entry, Recipient::Local));
            self.append_for_groups(Outgoing { payload, ..message }, Some(time), &groups)?;
        }
        Ok(self.matcher.readers(&message, self.me, &*self.gate).readers)
    }
}

/// Removes an entry from a queue, and counts the messages before it that a damaged disk has lost.
fn dequeue(ledger: &mut Ledger, queue: ReaderId, entry: &Entry) {
    let removed = ledger.advance(queue, entry.offset(queue).unwrap_or_default(), entry.stored_at);
    ledger.count_dropped(queue, removed.saturating_sub(entry.has_message().into()), DropReason::Disk);
}
