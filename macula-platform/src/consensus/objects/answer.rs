//! What comes of a command.

use std::time::Duration;

use super::limits::{Bounded, TTL_MAX, TTL_MIN};
use super::place::{Epoch, FencingToken, LogId, LogOffset, RequestId, SessionId, WriterId, WriterSequence};
use super::version::GroupVersion;

/// What came of a [`Command`](super::Command).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The session is open.
    SessionOpened {
        /// Which one it is.
        session: SessionId,
        /// How long it lives without a keep-alive.
        ttl: Duration,
    },
    /// It is over, and this is what it was.
    Ended(Ended),
    /// How the candidate or the request for a lock stands.
    Standing(Standing),
    /// The writer is open.
    WriterOpened {
        /// The log.
        log: LogId,
        /// Which writer it is.
        writer: WriterId,
    },
    /// The entries are in the log.
    Appended {
        /// The offset of the first one.
        first: LogOffset,
        /// The offset behind the last one.
        next: LogOffset,
        /// Whether they had been appended before, by the same request.
        repeated: bool,
    },
    /// Done; there is nothing to say about it.
    Done,
    /// Nothing has changed.
    Refused(Refusal),
}

/// What comes of a request.
pub(super) type Answered = Result<Answer, Refusal>;

impl Answer {
    /// Refusals as errors.
    ///
    /// # Errors
    /// The [`Refusal`], where the answer is one.
    pub fn granted(self) -> Result<Self, Refusal> {
        if let Self::Refused(refusal) = self { Err(refusal) } else { Ok(self) }
    }
}

impl From<Refusal> for Answer {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// The position of a candidate, or of a request for a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// It leads, or holds the lock, under this fencing token.
    Granted(FencingToken),
    /// It waits in line.
    Waiting {
        /// How many will be served before it: waiters, not holders.
        ahead: u64,
    },
    /// Somebody else has it, and the request did not want to wait.
    Busy,
}

/// What something was before it ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// Not there, or already over.
    Nothing,
    /// It waited in line.
    Waited,
    /// It was there, or was held.
    Held,
}

/// Why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The session was closed or has expired, or never was.
    #[error("session {0} is not open: it was closed, or no keep-alive came in time")]
    SessionUnknown(SessionId),
    /// The session is another node's.
    #[error("session {0} belongs to another node")]
    SessionForeign(SessionId),
    /// A time to live outside of what is allowed.
    #[error("a session lives for {TTL_MIN:?} to {TTL_MAX:?} without a keep-alive, not for {0:?}")]
    Ttl(Duration),
    /// The request was made before, and what it began is over.
    #[error("request {0} of this session was made before, and what it began is over")]
    RequestOver(RequestId),
    /// A number so far below others of the session that it is not known whether it was made. If it was, what it began is
    /// over; if not, it will never be: ask again with a new number.
    #[error("request {0} of this session is too old: later ones have been answered")]
    RequestLate(RequestId),
    /// One more than there may be.
    #[error("the limit of {bound} {of} is reached")]
    Full {
        /// Which limit it is; that also gives the unit.
        of: Bounded,
        /// How many, or how much, is allowed.
        bound: u64,
    },
    /// Larger than allowed.
    #[error("{given} {of}: at most {bound} are allowed")]
    TooLarge {
        /// Which limit it is; that also gives the unit.
        of: Bounded,
        /// The amount that was requested.
        given: u64,
        /// The largest amount allowed.
        bound: u64,
    },
    /// An append without entries.
    #[error("an append without entries")]
    Empty,
    /// A retention that keeps nothing.
    #[error("a retention that keeps nothing: entries, bytes and age are each at least 1")]
    KeepsNothing,
    /// No log of that name.
    #[error("there is no such log")]
    LogUnknown,
    /// The log had to forget this writer, or has been dropped since. Whether its last append was made is not known.
    #[error(
        "the log has forgotten writer {0}, whose last append may or may not have been made: read the log's end, and open a new writer"
    )]
    WriterUnknown(WriterId),
    /// The writer is another node's.
    #[error("writer {0} belongs to another node")]
    WriterForeign(WriterId),
    /// An append before the one in front of it.
    #[error("the writer's next append is number {}, not a later one", .expected.0)]
    SequenceGap {
        /// The number that comes next.
        expected: WriterSequence,
    },
    /// An append that was made, and followed by others; where its entries are is not remembered.
    #[error("the append was made before; since then the writer has made others, the last is number {}", .last.0)]
    SequenceOver {
        /// The writer's last number.
        last: WriterSequence,
    },
    /// An entry of somebody whose election or lock was granted to another one since.
    #[error(
        "token {given} is older than {seen}, which an earlier entry had: somebody else has the election or the lock"
    )]
    Fenced {
        /// The token that came with the entry.
        given: FencingToken,
        /// The newest one that came before.
        seen: FencingToken,
    },
    /// Not all members of the group know what is asked for.
    #[error(
        "the group uses version {present}, and this needs version {needed}: update all members of the group, and it switches by itself"
    )]
    Version {
        /// The first version that has it.
        needed: GroupVersion,
        /// The version that the group runs.
        present: GroupVersion,
    },
    /// The epoch does not grow.
    #[error("the epoch is {0} already, and only grows")]
    EpochPast(Epoch),
    /// The command comes at an index that is not larger than the last one's, in the same epoch.
    #[error("a command at index {given}, after the one at index {last}: raise the epoch first")]
    IndexPast {
        /// The index it came at.
        given: super::LogIndex,
        /// The index of the last one.
        last: super::LogIndex,
    },
    /// The disks of a majority of the voters have no room for more entries. What there is can be read and shortened.
    #[error(
        "the disks of the group have no room for more entries: free some space there, or delete entries with `log retain` or `log delete`"
    )]
    DiskFull,
    /// Leases of before a recovery may still be valid somewhere.
    #[error(
        "the group was recovered from a lost quorum. It grants elections and locks once all earlier leases have expired, which takes \
         {TTL_MAX:?}"
    )]
    Recovering,
}
