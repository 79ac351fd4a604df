//! Checks that leases never overlap.

use serde::{Deserialize, Serialize};

use super::model::Token;

/// A period during which a node considered itself the leader or lock holder. Times are nanoseconds on a
/// shared monotonic clock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Interval {
    /// The election or lock.
    pub key: String,
    /// The node that held the lease.
    pub node: String,
    /// The fencing token of the grant.
    pub token: Token,
    /// First instant at which the node observed a valid lease.
    pub from: u64,
    /// Last instant at which the node observed a valid lease.
    pub until: u64,
}

/// A pair of intervals that violates mutual exclusion or token order.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Overlap {
    /// Two nodes held the same lease at the same time.
    #[error("leases overlap: {0:?} and {1:?}")]
    Both(Interval, Interval),
    /// The later interval does not have a larger token.
    #[error("fencing token did not increase: {0:?} is followed by {1:?}")]
    Token(Interval, Interval),
}

/// Returns all adjacent intervals that overlap or whose tokens do not increase. Intervals with the same node
/// and token count as one.
pub fn overlaps(mut intervals: Vec<Interval>) -> Vec<Overlap> {
    intervals.sort_by(|a, b| (&a.key, a.from, a.until).cmp(&(&b.key, b.from, b.until)));
    let mut found = Vec::new();
    let mut last: Option<Interval> = None;
    for interval in intervals {
        let Some(before) = last.take_if(|before| before.key == interval.key) else {
            last = Some(interval);
            continue;
        };
        let same = (&before.node, before.token) == (&interval.node, interval.token);
        if !same && interval.from <= before.until {
            found.push(Overlap::Both(before.clone(), interval.clone()));
        }
        if !same && interval.token <= before.token {
            found.push(Overlap::Token(before.clone(), interval.clone()));
        }
        // Keep the interval that ends later, to compare it with the next one.
        last = Some(if before.until > interval.until { before } else { interval });
    }
    found
}
