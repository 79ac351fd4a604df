//! Former names of public items.

use super::placement::{REPLICATION_FACTOR, ReplicaNode};

#[deprecated(since = "0.2.0", note = "renamed to `ReplicaNode`")]
#[doc(hidden)]
pub type Keeper = ReplicaNode;

#[deprecated(since = "0.2.0", note = "renamed to `REPLICATION_FACTOR`")]
#[doc(hidden)]
pub const KEEPERS: usize = REPLICATION_FACTOR;
