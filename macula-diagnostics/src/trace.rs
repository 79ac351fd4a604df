//! Tracing of a single message or call, to explain why it does not arrive.
//!
//! A trace checks the local policy, looks the name up in the directory, and queries other nodes for
//! subscriptions and procedures (*entries*) with a matching or similar name. Unless it is a dry run, it then
//! sends the message or makes the call. The result is a [`Trace`].
//!
//! [`TraceService`] runs traces and answers the queries of other nodes. A query does not contain the payload,
//! so filters are evaluated by the tracing node. A response contains only the entries that the policy lets
//! the requester see. A *survey* uses the same queries to list all entries in a realm.

mod call;
mod durable;
mod evaluate;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod message;
mod query;
mod reasons;
mod report;
mod service;
mod similarity;
mod tracer;

pub use durable::TracedDurable;
pub use message::TracedMessage;
pub use report::{
    Trace, TraceCause, TraceFinding, TraceOptions, TraceOutcome, TraceReason, TraceStage, TraceStep,
    TraceSubject, TracedAnswer, TracedEntry, TracedNode,
};
pub use service::TraceService;
pub use tracer::MeshView;
