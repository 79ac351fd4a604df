//! The commands in the replicated log: client requests and the leader's own decisions.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};

use super::change::LockMode;
use super::consumer::Handout;
use super::group_version::GroupVersion;
use super::names::{ConsumerName, ElectionName, LockName, LogName};
use super::position::{
    ConsumerId, Epoch, FencingToken, LogId, LogOffset, Nonce, RequestId, SessionId, WriterId, WriterSequence,
};

/// A command in the replicated log. The proposing leader has already resolved everything that depends on time
/// or randomness.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// A node's request. See [`Request`] for the answers.
    Asked {
        /// The requester, as authenticated by the transport.
        by: NodeId,
        /// The leader's wall clock, used only for the age of log entries.
        stamp: UnixMillis,
        /// The request.
        request: Request,
    },
    /// Ends sessions that the [`LeaseTable`](crate::lease::LeaseTable) has found expired. Unknown
    /// sessions are ignored. Answered with [`Done`](super::Answer::Done).
    Expire {
        /// At most [`EXPIRE_MAX`](super::limits::EXPIRE_MAX) sessions.
        sessions: Vec<SessionId>,
    },
    /// Removes log entries that exceed their retention age. Proposed when
    /// [`Objects::is_trim_due`](super::Objects::is_trim_due). Answered with [`Done`](super::Answer::Done).
    Trim {
        /// The leader's wall clock.
        stamp: UnixMillis,
    },
    /// Starts a new epoch after a quorum-loss recovery, which may have lost acknowledged commands.
    ///
    /// All sessions end, because lost grants are unknown, and none can be opened before
    /// [`Resume`](Self::Resume). Logs remain and record the offset from which entries may have been lost.
    /// Positions in the new epoch are larger than all earlier ones.
    ///
    /// This is the only command whose index may be lower than its predecessor's. Answered with
    /// [`Done`](super::Answer::Done).
    RaiseEpoch {
        /// The new epoch, which must be larger than the current one.
        epoch: Epoch,
    },
    /// Allows new sessions after a recovery.
    ///
    /// Propose it no sooner than [`TTL_MAX`](super::limits::TTL_MAX) after the old quorum could last have
    /// answered a keep-alive, so that all unknown leases have expired. Answered with
    /// [`Done`](super::Answer::Done).
    Resume {
        /// The epoch that the recovery started. The command has no effect in any other epoch.
        epoch: Epoch,
    },
    /// Raises the epoch above that of a rival group that is being abandoned, so that future tokens exceed all
    /// tokens of that group. Sessions and their grants are unaffected. Answered with
    /// [`Done`](super::Answer::Done).
    Outgrow {
        /// The rival group's last epoch.
        epoch: Epoch,
    },
    /// Records that an operator removed a node, so that no leader readmits it. Answered with
    /// [`Done`](super::Answer::Done).
    Dismiss {
        /// The node.
        node: NodeId,
    },
    /// Reverts a [`Dismiss`](Self::Dismiss). Answered with [`Done`](super::Answer::Done).
    Readmit {
        /// The node.
        node: NodeId,
    },
    /// Applies all later commands by the rules of a newer version.
    ///
    /// Propose it only after every member has confirmed that it supports the version, since any other member
    /// would diverge. A version that is not newer is ignored. Answered with [`Done`](super::Answer::Done).
    RaiseVersion {
        /// The new version.
        version: GroupVersion,
    },
}

/// A node's request to change the objects.
///
/// Requests within a session carry increasing ids. A duplicate has no effect, even long after its lock or
/// candidacy has ended, and is answered with the current status.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Opens a session. Repeating it with the same node and nonce returns the same session. Answered with
    /// [`SessionOpened`](super::Answer::SessionOpened).
    OpenSession {
        /// A random value that identifies this request.
        nonce: Nonce,
        /// Time to live without a keep-alive, from [`TTL_MIN`](super::limits::TTL_MIN) to
        /// [`TTL_MAX`](super::limits::TTL_MAX), in whole milliseconds.
        ttl: Duration,
    },
    /// Closes a session and ends its locks and candidacies. An unknown session is not an error. Answered with
    /// [`Ended`](super::Answer::Ended).
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Enters an election. The first candidate leads, and later ones queue in order. For an existing
    /// candidate, it only updates the value. Answered with [`Standing`](super::Answer::Standing).
    Campaign {
        /// The session that owns the candidacy.
        session: SessionId,
        /// The election.
        election: ElectionName,
        /// The id of this request.
        request: RequestId,
        /// A value for observers, such as an address, of at most
        /// [`VALUE_BYTES_MAX`](super::limits::VALUE_BYTES_MAX) bytes.
        value: Bytes,
    },
    /// Ends a candidacy. If it was leading, the next candidate takes over. Answered with
    /// [`Ended`](super::Answer::Ended).
    Resign {
        /// The candidate's session.
        session: SessionId,
        /// The election.
        election: ElectionName,
        /// The id of the last campaign request. A candidacy started or updated by a later request is
        /// unaffected.
        campaign: RequestId,
    },
    /// Acquires a lock or queues for it. Locks are not reentrant: a second request of the same session waits
    /// for the first unless both are shared. Answered with [`Standing`](super::Answer::Standing).
    Acquire {
        /// The session that owns the request.
        session: SessionId,
        /// The lock.
        lock: LockName,
        /// The id of this request.
        request: RequestId,
        /// Shared or exclusive.
        mode: LockMode,
        /// Whether to queue if the lock is not available.
        wait: bool,
    },
    /// Releases a lock or withdraws a queued request. Answered with [`Ended`](super::Answer::Ended).
    Release {
        /// The holder's session.
        session: SessionId,
        /// The lock.
        lock: LockName,
        /// The id of the acquiring request.
        acquired: RequestId,
    },
    /// Withdraws a queued request, and is answered with [`Ended`](super::Answer::Ended). A request that has
    /// already been granted keeps the lock, and the answer is [`Standing`](super::Answer::Standing).
    Withdraw {
        /// The waiter's session.
        session: SessionId,
        /// The lock.
        lock: LockName,
        /// The id of the queued request.
        acquired: RequestId,
    },
    /// Opens a writer, creating the log if necessary. Repeating it with the same node and nonce returns the
    /// same writer. Answered with [`WriterOpened`](super::Answer::WriterOpened).
    OpenWriter {
        /// The log.
        log: LogName,
        /// A random value that identifies this request.
        nonce: Nonce,
    },
    /// Appends entries, at most once per sequence number. A log tracks a bounded number of writers, and
    /// refuses evicted ones rather than risk duplicates. Answered with [`Appended`](super::Answer::Appended).
    Append {
        /// The log.
        log: LogName,
        /// The writer, which must belong to the requesting node.
        writer: WriterId,
        /// The writer's sequence number. Send an append only after the previous one has been answered.
        sequence: WriterSequence,
        /// From 1 to [`APPEND_ENTRIES_MAX`](super::limits::APPEND_ENTRIES_MAX) entries, totaling at most
        /// [`APPEND_BYTES_MAX`](super::limits::APPEND_BYTES_MAX) bytes.
        entries: Vec<Bytes>,
    },
    /// Sets a log's retention policy. Answered with [`Done`](super::Answer::Done).
    Retain {
        /// The log.
        log: LogName,
        /// The new policy.
        retention: Retention,
    },
    /// Deletes a log and all its entries. Answered with [`Ended`](super::Answer::Ended).
    DropLog {
        /// The log.
        log: LogName,
    },
    /// Like [`Append`](Self::Append), but refused if the log has seen a newer fencing token. Requires group
    /// version 2.
    AppendFenced {
        /// The fencing token of the writer's election or lock.
        token: FencingToken,
        /// As in [`Append`](Self::Append).
        log: LogName,
        /// As in [`Append`](Self::Append).
        writer: WriterId,
        /// As in [`Append`](Self::Append).
        sequence: WriterSequence,
        /// As in [`Append`](Self::Append).
        entries: Vec<Bytes>,
    },
    /// Operates on a log's capture or on one of its consumers. Requires group version 3.
    Queue {
        /// The log.
        log: LogName,
        /// The operation, which determines the answer.
        operation: QueueOperation,
    },
}

impl Request {
    /// Returns the first group version that supports this request.
    pub const fn version(&self) -> GroupVersion {
        match self {
            Self::AppendFenced { .. } => GroupVersion::SECOND,
            Self::Queue { operation, .. } if operation.is_for_shares() => GroupVersion::FOURTH,
            Self::Queue { .. } => GroupVersion::THIRD,
            _ => GroupVersion::FIRST,
        }
    }
}

/// A log's retention policy. An entry is removed once it exceeds any one limit. By default everything is
/// kept.
///
/// Entries are removed in chunks of a sixteenth of each limit, so a log may exceed a limit by one chunk plus
/// one append. Entries within all limits are never removed.
///
/// ```
/// use macula_consensus::Retention;
///
/// let newest = Retention { entries: 1_000, ..Retention::default() };
/// assert_eq!(newest.bytes, u64::MAX, "no size limit");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Retention {
    /// Number of newest entries to keep. Defaults to [`u64::MAX`], meaning no limit.
    pub entries: u64,
    /// Number of bytes of the newest entries to keep. Defaults to [`u64::MAX`], meaning no limit.
    pub bytes: u64,
    /// Maximum age of entries in whole milliseconds, or `None` for no limit.
    ///
    /// Age is measured by the leaders' clocks. A clock jump or an outage adds only a small amount to the age,
    /// so entries are never removed early.
    pub age: Option<Duration>,
}

impl Default for Retention {
    fn default() -> Self {
        Self { entries: u64::MAX, bytes: u64::MAX, age: None }
    }
}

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
    /// Divides the log's size limit among sites, unless it is divided already. This and the following operations require group
    /// version 4.
    ShareBySite {
        /// The levels of a topic that precede the name of its site.
        prefix: String,
    },
    /// Deletes a site's entries. Answered with [`Ended`](super::Answer::Ended), which is `Nothing` if the log is not shared.
    DeleteSite {
        /// The level of the topics that names the site.
        site: String,
    },
    /// Records the leader's measurement of a shared log, and deletes the entries that exceed its size limit.
    Evict {
        /// The measured log. The operation has no effect on a later one of the same name.
        id: LogId,
        /// The limit that the leader has applied. The operation has no effect if the log has another.
        limit: u64,
        /// The size of the remaining entries.
        bytes: u64,
        /// The offset below which no entry remains.
        first: LogOffset,
        /// Sites, each with the offset below which its entries are deleted.
        floors: Vec<(String, LogOffset)>,
    },
    /// Like [`Pull`](Self::Pull), for a log with gaps. The leader proposes it instead, because the state machine cannot read entries.
    PullAround {
        /// As in [`Pull`](Self::Pull).
        consumer: ConsumerId,
        /// As in [`Pull`](Self::Pull).
        session: SessionId,
        /// As in [`Pull`](Self::Pull).
        request: RequestId,
        /// As in [`Pull`](Self::Pull).
        count: u32,
        /// Ascending ranges of offsets whose entries are deleted. They count as missed.
        absent: Vec<Range<u64>>,
    },
}

impl QueueOperation {
    const fn is_for_shares(&self) -> bool {
        matches!(
            self,
            Self::ShareBySite { .. } | Self::DeleteSite { .. } | Self::Evict { .. } | Self::PullAround { .. }
        )
    }
}

/// Settings of a consumer. `None` leaves an existing consumer's setting unchanged, and selects the default
/// for a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ConsumerOptions {
    /// Time that a worker has to acknowledge an entry before it is redelivered. Defaults to 30 s.
    pub timeout: Option<Duration>,
    /// Delay before a failed entry is redelivered. Defaults to 1 s.
    pub retry_delay: Option<Duration>,
    /// Number of deliveries after which an entry moves to the dead-letter log. Defaults to 5.
    pub attempts: Option<u32>,
    /// First offset of a new consumer, limited to the end of the log. Defaults to the oldest entry.
    pub from: Option<LogOffset>,
}
