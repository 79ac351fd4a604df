//! The send path, from `publish` to the lane of each subscribing node.
//!
//! ```text
//!   publish.rs, publisher.rs   check permissions and find the topic's route
//!     └ plan.rs                lists the remote (`interest/`) and local recipients
//!         └ dispatch.rs        numbers the message and hands it to the recipients
//!             ├ link.rs        lane and send queue of one peer
//!             └ selective.rs   filters, trees, group.rs, acknowledged.rs, attachments.rs, traced.rs
//!   scope_first.rs, uplink.rs  serve a scope at once, and the rest of the mesh in the background
//!   ../compression.rs          compresses the frames that leave a scope
//!   outdated.rs                peers that cannot receive long topics or large payloads
//!   progress.rs, pause.rs      wait for queued copies and yield to the sending tasks
//!   sequence.rs                holds a message back until earlier ones on other topics are sent
//! ```

pub(crate) mod acknowledged;
mod attachments;
mod batch;
pub(crate) mod context;
pub(crate) mod dispatch;
pub(crate) mod group;
pub(crate) mod link;
pub(crate) mod outcome;
pub(crate) mod outdated;
mod pause;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod publish;
pub(crate) mod publisher;
pub(crate) mod recent;
mod repeat;
mod scope_first;
mod selective;
pub(crate) mod sequence;
pub(crate) mod traced;
pub(crate) mod uplink;
