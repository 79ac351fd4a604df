//! Copies the unrouted messages into the backlogs of the subscriptions that the node has learnt.

use std::collections::BTreeMap;

use macula_proto::{NodeId, Realm};
use tokio::time::{Duration, sleep};

use super::{caught_up, first_queue, is_queue_for};
use crate::boundary::Side;
use crate::groups::message_id;
use crate::message::Content;
use crate::publish::Recorder;
use crate::store::{CAUGHT_UP_KEY, Entry, Ledger, Position, ReaderId};
use crate::timeline::Recipient;
use crate::{DropReason, DurableError, Outgoing};

/// Target size of each read from a queue.
const READ_BYTES: usize = 256 * 1024;

/// Delay before the next attempt after a disk error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Selects the nodes for which messages are copied.
type Recipients<'a> = &'a (dyn Fn(&NodeId) -> bool + Sync);

impl Recorder {
    /// Empties the queues once the subscriptions are known. Never returns.
    pub(crate) async fn replay_unrouted(&self) {
        let mut progress = self.unrouted.progress.subscribe();
        loop {
            let due = self.unrouted.due_side(&progress.borrow_and_update());
            if let Some(side) = due {
                self.drain_side(side).await;
            } else {
                for side in Side::ALL {
                    self.catch_up(side, &self.nodes_behind(side)).await;
                }
                let _ = progress.changed().await;
            }
        }
    }

    /// Moves one batch from a side's queues to its nodes.
    async fn drain_side(&self, side: Side) {
        let Some((queue, realm)) = self.next_unrouted_queue(side) else { return };
        let served = caught_up(&self.context.store.ledger());
        let recipients =
            |node: &NodeId| self.context.matcher.boundary.side_of(node) == side && !served.contains(node);
        let mut on_copied = |ledger: &mut Ledger, entry: &Entry| dequeue(ledger, queue, entry);
        let copied = self.copy_batch(Position::front(queue), &realm, &recipients, &mut on_copied).await;
        pause_after_error(copied).await;
    }

    /// Returns a side's nodes whose subscriptions are known, and that have yet to catch up.
    fn nodes_behind(&self, side: Side) -> Vec<NodeId> {
        let ledger = self.context.store.ledger();
        let progress = self.unrouted.progress.borrow();
        let has_joined = progress.has_joined && !progress.is_joining && !progress.sources.0.is_empty();
        if !has_joined || !self.unrouted.is_active_for(side) {
            return Vec::new();
        }
        let served = caught_up(&ledger);
        let owners = ledger.readers().filter_map(|(_, reader)| reader.destination.remote_owner());
        let mut behind = Vec::new();
        for node in owners.chain(progress.sources.nodes()) {
            let is_known = match side {
                Side::Scope => self.context.matcher.boundary.side_of(&node) == Side::Scope,
                Side::Mesh => progress.outside.contains(&node),
            };
            if is_known && !served.contains(&node) && !behind.contains(&node) {
                behind.push(node);
            }
        }
        behind
    }

    /// Copies a side's queues for `nodes`, and keeps the entries for further ones.
    async fn catch_up(&self, side: Side, nodes: &[NodeId]) {
        let mut copied = BTreeMap::new();
        while let Some((queue, realm)) = self.next_queue_for(side, nodes, &copied) {
            let last = copied.entry(queue).or_default();
            let position = Position::after(queue, *last);
            let mut on_copied = |_: &mut Ledger, entry: &Entry| *last = entry.index;
            let batch = self.copy_batch(position, &realm, &|node| nodes.contains(node), &mut on_copied).await;
            pause_after_error(batch).await;
        }
    }

    /// Returns a queue with entries beyond the `copied` index, or else records that `nodes` have caught up.
    fn next_queue_for(
        &self,
        side: Side,
        nodes: &[NodeId],
        copied: &BTreeMap<ReaderId, u64>,
    ) -> Option<(ReaderId, Realm)> {
        if nodes.is_empty() {
            return None;
        }
        let mut ledger = self.context.store.ledger();
        for (id, reader) in ledger.readers() {
            if is_queue_for(reader, side)
                && !reader.is_drained()
                && copied.get(&id) < Some(&reader.tail.index)
            {
                return Some((id, Realm::from_wire(&reader.destination.realm).unwrap_or_default()));
            }
        }
        let mut served = ledger.metadata_at(CAUGHT_UP_KEY).to_vec();
        nodes.iter().for_each(|node| served.extend_from_slice(node.as_bytes()));
        ledger.set_metadata(CAUGHT_UP_KEY, served);
        ledger.request_sync();
        self.context.store.wake_writer();
        None
    }

    /// Returns a queue with entries, or else removes the queues and lets later messages bypass them.
    fn next_unrouted_queue(&self, side: Side) -> Option<(ReaderId, Realm)> {
        let mut ledger = self.context.store.ledger();
        while let Some((queue, realm)) = first_queue(&ledger, side) {
            if ledger.reader(queue).is_some_and(|reader| !reader.is_drained()) {
                return Some((queue, realm));
            }
            ledger.remove_reader(queue, DropReason::Deleted);
        }
        self.unrouted.finish_if_empty(&ledger);
        None
    }

    async fn copy_batch(
        &self,
        mut position: Position,
        realm: &Realm,
        recipients: Recipients<'_>,
        on_copied: &mut (dyn FnMut(&mut Ledger, &Entry) + Send),
    ) -> Result<(), DurableError> {
        // Only the entries that are on disk can be read.
        self.context.store.sync().await?;
        for entry in self.context.store.read(&mut position, READ_BYTES).await? {
            let mut readers = match Content::decode(&entry.message) {
                Some(content) => self.route_late(realm, recipients, &entry, &content)?,
                None => Vec::new(),
            };
            let mut ledger = self.context.store.ledger();
            if let Some(cause) = ledger.disk_refusal(entry.message.len()) {
                return Err(DurableError::Storage(cause));
            }
            // Local subscriptions got the message when it was published.
            readers.retain(|id| ledger.remote_owner(*id).is_some_and(|owner| recipients(&owner)));
            // The copy is logged first, so that a power cut can only repeat it.
            ledger.republish(&readers, &entry);
            on_copied(&mut ledger, &entry);
            readers.into_iter().for_each(|reader| self.context.wake_forwarder(reader));
            ledger.request_sync();
            self.context.store.wake_writer();
        }
        Ok(())
    }

    /// Stores a message for the queue groups of `recipients`, and returns its matching readers.
    fn route_late(
        &self,
        realm: &Realm,
        recipients: Recipients<'_>,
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
        let groups = self.context.groups_at(&message, recipients);
        if !groups.is_empty() {
            // The publisher may have found a group in the directory, and has then used the same id.
            let payload = &content.payload.clone().or_id(&message_id(entry.run, entry.index));
            let time =
                content.time.unwrap_or_else(|| self.context.message_clock.date(entry, Recipient::Local));
            self.group_backlogs.append(Outgoing { payload, ..message }, Some(time), &groups)?;
        }
        Ok(self.context.matcher.readers(&message, self.context.me, &*self.context.gate).readers)
    }
}

async fn pause_after_error(result: Result<(), DurableError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "could not route the messages from before the first join; retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Removes an entry from a queue, and counts the messages before it that a damaged disk has lost.
fn dequeue(ledger: &mut Ledger, queue: ReaderId, entry: &Entry) {
    let removed = ledger.advance(queue, entry.offset(queue).unwrap_or_default(), entry.stored_at);
    ledger.count_dropped(queue, removed.saturating_sub(entry.has_message().into()), DropReason::Disk);
}
