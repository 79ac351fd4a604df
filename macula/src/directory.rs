//! The distributed directory in which subscriptions and procedures are announced.
//!
//! Nodes use it automatically. [`Operator::lookup`](crate::Operator::lookup) and
//! [`Operator::routing_table`](crate::Operator::routing_table) inspect it.

pub use macula_dht::kademlia::{BucketSnapshot, LookupTrace, StepOutcome, TableEntry, TableSnapshot};
pub use macula_dht::{DirectoryError, Found, Record};
pub use macula_proto::Key;
