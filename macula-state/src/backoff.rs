//! The schedule of periodic repair.

use std::time::Duration;

use macula_proto::Timestamp;

/// Returns whether a check that last ran at `last` is due, if its interval is `base` doubled `doublings` times.
///
/// Checks run at multiples of their interval. Those of all objects therefore coincide, whenever the objects have
/// changed, and share packets and connections.
pub(super) fn is_due(now: Timestamp, last: Timestamp, base: Duration, doublings: u32) -> bool {
    let period = |at: Timestamp| at.since(Timestamp::ZERO).as_secs() / (base.as_secs() << doublings);
    now.since(last) >= base && period(now) > period(last)
}
