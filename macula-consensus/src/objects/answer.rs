//! Results of commands.

use std::time::Duration;

use super::group_version::GroupVersion;
use super::limits::{Bounded, TTL_MAX, TTL_MIN};
use super::position::{
    Epoch, FencingToken, LogId, LogOffset, RequestId, SessionId, WriterId, WriterSequence,
};

/// The result of a [`Command`](super::Command).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The session is open.
    SessionOpened {
        /// The session's id.
        session: SessionId,
        /// The session's time to live.
        ttl: Duration,
    },
    /// The session, candidacy, lock request or log has ended. Carries its previous state.
    Ended(Ended),
    /// The status of a candidacy or lock request.
    Standing(GrantStatus),
    /// The writer is open.
    WriterOpened {
        /// The log's id.
        log: LogId,
        /// The writer's id.
        writer: WriterId,
    },
    /// The entries are in the log.
    Appended {
        /// Offset of the first entry.
        first: LogOffset,
        /// Offset after the last entry.
        next: LogOffset,
        /// Whether this was a duplicate of an earlier append.
        repeated: bool,
    },
    /// The command succeeded and has no result.
    Done,
    /// The command was refused and had no effect.
    Refused(Refusal),
}

/// The result of a request.
pub(super) type Answered = Result<Answer, Refusal>;

impl Answer {
    /// Converts a refusal into an error.
    ///
    /// # Errors
    /// The [`Refusal`], if the answer is one.
    pub fn granted(self) -> Result<Self, Refusal> {
        if let Self::Refused(refusal) = self { Err(refusal) } else { Ok(self) }
    }
}

impl From<Refusal> for Answer {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// The status of a candidacy or lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GrantStatus {
    /// Granted with this fencing token.
    Granted(FencingToken),
    /// Queued.
    Waiting {
        /// Number of waiters ahead in the queue, not counting holders.
        ahead: u64,
    },
    /// The lock is held, and the request did not ask to wait.
    Busy,
}

/// The state of an object before a command ended it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The object did not exist or had already ended.
    Nothing,
    /// The candidacy or lock request was still queued.
    Waited,
    /// The session or log existed, or the election or lock was held.
    Held,
}

/// The reason why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The session was closed, has expired or never existed.
    #[error("session {0} is not open: it was closed, or no keep-alive arrived in time")]
    SessionUnknown(SessionId),
    /// The session belongs to another node.
    #[error("session {0} belongs to another node")]
    SessionForeign(SessionId),
    /// The time to live is out of range.
    #[error("a session's time to live must be between {TTL_MIN:?} and {TTL_MAX:?}, not {0:?}")]
    Ttl(Duration),
    /// A duplicate of a request whose candidacy or lock has since ended.
    #[error("request {0} of this session is a duplicate, and its lock or candidacy has ended")]
    RequestOver(RequestId),
    /// The request id is too old for duplicate detection. The request is not in effect and never will be, so
    /// retry with a new id.
    #[error("request {0} of this session is too old: later ones have been answered")]
    RequestLate(RequestId),
    /// A limit has been reached.
    #[error("the limit of {bound} {of} is reached")]
    Full {
        /// The limit that was reached. It also determines the unit of `bound`.
        of: Bounded,
        /// The limit's value.
        bound: u64,
    },
    /// The request exceeds a size limit.
    #[error("{given} {of}: at most {bound} are allowed")]
    TooLarge {
        /// The limit that was exceeded. It also determines the unit of `given` and `bound`.
        of: Bounded,
        /// The amount that was requested.
        given: u64,
        /// The largest amount allowed.
        bound: u64,
    },
    /// The append has no entries.
    #[error("an append needs at least one entry")]
    Empty,
    /// The retention policy would retain nothing.
    #[error("the retention would keep nothing: entries, bytes and age must each be at least 1")]
    KeepsNothing,
    /// The log does not exist.
    #[error("there is no such log")]
    LogUnknown,
    /// The writer was evicted or its log was deleted. The outcome of its last append is unknown.
    #[error(
        "the log no longer tracks writer {0}, and the outcome of its last append is unknown: read the end \
         of the log and open a new writer"
    )]
    WriterUnknown(WriterId),
    /// The writer belongs to another node.
    #[error("writer {0} belongs to another node")]
    WriterForeign(WriterId),
    /// The append skips a sequence number.
    #[error("sequence gap: the writer's next append must be number {}", .expected.0)]
    SequenceGap {
        /// The next valid sequence number.
        expected: WriterSequence,
    },
    /// The append duplicates an earlier one. Offsets are retained only for the writer's latest append.
    #[error("the append is a duplicate: the writer's latest append is number {}", .last.0)]
    SequenceOver {
        /// The writer's latest sequence number.
        last: WriterSequence,
    },
    /// The fencing token is stale, because the election or lock has been granted again.
    #[error(
        "token {given} is older than {seen}, which the log has already seen: the election or lock has a new holder"
    )]
    Fenced {
        /// The rejected token.
        given: FencingToken,
        /// The newest token that the log has seen.
        seen: FencingToken,
    },
    /// Not all members support the request.
    #[error(
        "the group uses version {present}, but this request needs version {needed}: update all members of \
         the group, and it will upgrade automatically"
    )]
    Version {
        /// The first group version that supports the request.
        needed: GroupVersion,
        /// The group's current version.
        present: GroupVersion,
    },
    /// The new epoch is not larger than the current one.
    #[error("the new epoch must be greater than the current epoch {0}")]
    EpochPast(Epoch),
    /// The command's index is not larger than the previous one in this epoch.
    #[error("command index {given} is not greater than the last index {last}: raise the epoch first")]
    IndexPast {
        /// The command's index.
        given: super::LogIndex,
        /// The previous command's index.
        last: super::LogIndex,
    },
    /// The disks of a majority of the voters are full. Logs can still be read and trimmed.
    #[error(
        "the disks of the group have no room for more entries: free some space there, or delete entries with `log retain` or `log delete`"
    )]
    DiskFull,
    /// Leases from before a recovery may still be valid.
    #[error(
        "the group was recovered from a lost quorum or a backup. It grants elections and locks once all earlier leases have \
         expired, which takes {TTL_MAX:?}"
    )]
    Recovering,
    /// The log has no capture.
    #[error("the log has no capture")]
    CaptureUnknown,
    /// Another node captures into the log.
    #[error("another node already captures messages into this log: stop that capture first")]
    CaptureTaken,
    /// The capture was opened with another nonce since, and must be opened again.
    #[error("the capture has been opened again since this request was sent")]
    CaptureReopened,
    /// The consumer does not exist.
    #[error("the log has no such consumer")]
    ConsumerUnknown,
    /// A consumer's setting is out of range.
    #[error(
        "a consumer needs a timeout from 100 ms to 7 days, a retry delay of at most 7 days, and 1 to \
         1,000,000 attempts"
    )]
    ConsumerOptions,
    /// The fencing token was never issued, or its grant has ended while that of the log's last writer continues.
    #[error(
        "no lock or election of this realm is held with token {0}: pass the token that came with the grant"
    )]
    TokenUnknown(FencingToken),
    /// The logs of a scoped or metered site fill its share of the leader's disk. Other nodes can still append.
    #[error(
        "this site's logs fill its share of the server's disk: delete entries with `log retain` or `log delete`, or free some space there"
    )]
    ShareFull,
}
