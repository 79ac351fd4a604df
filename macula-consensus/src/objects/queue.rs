//! The operations on a log's capture and consumers.

use bytes::Bytes;
use macula_proto::UnixMillis;

use super::answer::Answered;
use super::consumer::{ConsumerOptions, Handout, Worker};
use super::log::Logs;
use super::machine::Step;
use super::names::{ConsumerName, LogName};
use super::position::{ConsumerId, LogOffset, Nonce, RequestId, SessionId};

/// An operation on a log's capture or consumers. Each is safe to repeat, and is answered with
/// [`Done`](super::Answer::Done) unless stated otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum QueueOperation {
    /// Starts or resumes the requester's capture. Refused if another node has the capture.
    OpenCapture {
        /// A random value that changes with each start of the node, and with each new subscription.
        nonce: Nonce,
        /// Highest sequence number that the subscription had at the node's first start since it last opened the
        /// capture. Higher numbers belong to new messages, even if the log has seen them before the node's disk
        /// was restored.
        floor: u64,
        /// The pattern of a new or changed capture, which creates the log if necessary. `None` resumes an
        /// existing capture.
        pattern: Option<String>,
    },
    /// Appends the messages that the log does not have yet. Answered with
    /// [`Appended`](super::Answer::Appended).
    Capture {
        /// The nonce with which the capture was opened.
        nonce: Nonce,
        /// Sequence number of the first entry. The others follow without gaps.
        first: u64,
        /// Number of messages that were lost just before the first entry.
        missed: u64,
        /// The entries, within the limits of [`Append`](super::Request::Append).
        entries: Vec<Bytes>,
    },
    /// Ends the capture. Answered with [`Ended`](super::Answer::Ended).
    CloseCapture {
        /// Whether to leave another node's capture in place.
        own_only: bool,
    },
    /// Creates a consumer, and its log if necessary, or changes its settings.
    OpenConsumer {
        /// The consumer's name.
        name: ConsumerName,
        /// The settings to change.
        options: ConsumerOptions,
    },
    /// Deletes a consumer. Answered with [`Ended`](super::Answer::Ended).
    DropConsumer {
        /// The consumer's name.
        name: ConsumerName,
    },
    /// Hands out entries to a worker, redeliveries first. Answered with [`Done`](super::Answer::Done),
    /// after which the worker queries the entries that its request holds.
    Pull {
        /// The consumer.
        consumer: ConsumerId,
        /// The worker's session. The entries are redelivered if it ends.
        session: SessionId,
        /// The id of this request.
        request: RequestId,
        /// Maximum number of entries.
        count: u32,
    },
    /// Records the outcome of attempts.
    Settle {
        /// The consumer.
        consumer: ConsumerId,
        /// Whether the entries were processed. Otherwise they are redelivered after the retry delay.
        is_done: bool,
        /// At most [`OPEN_ENTRIES_MAX`](super::limits::OPEN_ENTRIES_MAX) attempts.
        handouts: Vec<Handout>,
    },
    /// Finishes an entry that has no attempts left, and appends it to another log. Answered with
    /// [`Appended`](super::Answer::Appended) if the entry was still open.
    DeadLetter {
        /// The consumer.
        consumer: ConsumerId,
        /// The entry's offset.
        offset: LogOffset,
        /// The dead-letter log, which is created if necessary.
        target: LogName,
        /// The entry's content. The worker supplies it, because the state machine cannot read entries.
        entry: Bytes,
    },
}

impl Logs {
    pub(super) fn operate(
        &mut self,
        step: &mut Step<'_>,
        now: UnixMillis,
        log: &LogName,
        operation: QueueOperation,
    ) -> Answered {
        match operation {
            QueueOperation::OpenCapture { nonce, floor, pattern } => {
                self.open_capture(step, log, nonce, floor, pattern)
            }
            QueueOperation::Capture { nonce, first, missed, entries } => {
                self.capture(step, log, nonce, first, missed, entries)
            }
            QueueOperation::CloseCapture { own_only } => Ok(self.close_capture(step.by, log, own_only)),
            QueueOperation::OpenConsumer { name, options } => self.open_consumer(step, log, name, options),
            QueueOperation::DropConsumer { name } => Ok(self.drop_consumer(step, log, &name)),
            QueueOperation::Pull { consumer, session, request, count } => {
                self.pull(step, now, log, consumer, Worker { session, request }, count)
            }
            QueueOperation::Settle { consumer, is_done, handouts } => {
                self.settle(now, log, consumer, is_done, &handouts)
            }
            QueueOperation::DeadLetter { consumer, offset, target, entry } => {
                self.dead_letter(step, log, consumer, offset, &target, entry)
            }
        }
    }
}
