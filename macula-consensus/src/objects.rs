//! The replicated objects: sessions, elections, locks and logs.

mod admission;
mod age;
mod answer;
mod capture;
mod change;
pub(crate) mod codec;
mod command;
mod consumer;
mod duration_counts;
mod election;
#[cfg(test)]
mod first_version_test;
mod group_version;
pub mod limits;
mod lock;
mod log;
#[cfg(test)]
mod log_test;
mod machine;
#[cfg(test)]
mod model_test;
mod names;
mod query;
mod queue;
#[cfg(test)]
mod queue_test;
pub(crate) mod recovery;
mod session;
mod shares;
mod snapshot;
mod step;
mod usage;
mod version;
mod window;

use macula_consensus_store::position;
pub(crate) use macula_consensus_store::time_index;

pub use answer::{Answer, Ended, GrantStatus, Refusal};
pub use capture::CaptureInfo;
pub use change::{Change, Effects, Leader, LockChange, LockMode, LogWrite, SessionChange};
pub use codec::CodecError;
pub use command::{Command, ConsumerOptions, QueueOperation, Request, Retention};
pub(crate) use consumer::PullOutcome;
pub use consumer::{ConsumerInfo, Handout};
pub(crate) use duration_counts::DurationCounts;
pub use group_version::GroupVersion;
pub use machine::Objects;
pub use names::{ConsumerName, ElectionName, LockName, LogName};
#[doc(inline)]
pub use position::{
    ConsumerId, Epoch, FencingToken, LogId, LogIndex, LogOffset, Nonce, ParsePositionError, RequestId,
    SessionId, WriterId, WriterSequence,
};
pub use query::{CandidateInfo, Counts, ElectionInfo, LockInfo, LogInfo, RequestInfo, SessionInfo};
pub use recovery::LogRecovery;
pub(crate) use shares::rules_write;
pub use snapshot::SnapshotError;

#[deprecated(since = "0.2.0", note = "renamed to `GrantStatus`")]
#[doc(hidden)]
pub use GrantStatus as Standing;

#[deprecated(since = "0.2.0", note = "renamed to `ParsePositionError`")]
#[doc(hidden)]
pub type PlaceError = ParsePositionError;
