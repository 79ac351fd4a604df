//! A measured value and its target.

use std::fmt::{self, Display};
use std::time::Duration;

/// One line of a scenario's result.
pub(crate) struct Figure {
    what: String,
    value: String,
    target: Option<String>,
    is_met: bool,
}

impl Figure {
    /// Creates a figure whose target is evaluated by the caller.
    pub(crate) fn new(what: impl Display, value: impl Display, target: impl Display, is_met: bool) -> Self {
        Self { what: what.to_string(), value: value.to_string(), target: Some(target.to_string()), is_met }
    }

    /// Creates a figure that has no target.
    pub(crate) fn measured(what: impl Display, value: impl Display) -> Self {
        Self { what: what.to_string(), value: value.to_string(), target: None, is_met: true }
    }

    pub(crate) fn at_least(what: impl Display, count: u64, least: u64) -> Self {
        Self::new(what, count, format!("at least {least}"), count >= least)
    }

    /// Creates a figure that requires `count == total` and at least one attempt.
    pub(crate) fn all(what: impl Display, count: usize, total: usize) -> Self {
        Self::new(what, format!("{count} of {total}"), "all", count == total && total > 0)
    }

    /// Creates a figure that requires `count == 0` and at least one attempt.
    pub(crate) fn none(what: impl Display, count: usize, total: usize) -> Self {
        Self::new(what, format!("{count} of {total}"), "none", count == 0 && total > 0)
    }

    pub(crate) fn within(what: impl Display, took: Duration, limit: Duration) -> Self {
        Self::new(what, seconds(took), format!("at most {limit:?}"), took <= limit)
    }

    pub(crate) fn is_met(&self) -> bool {
        self.is_met
    }
}

impl Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, value, target, is_met } = self;
        let Some(target) = target else { return write!(f, "{:<7} {what:<60} {value:>18}", "") };
        let verdict = if *is_met { "ok" } else { "MISSED" };
        write!(f, "{verdict:<7} {what:<60} {value:>18}   target: {target}")
    }
}

pub(crate) fn seconds(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_attempts_miss_the_target() {
        assert!(Figure::all("calls", 3, 3).is_met() && Figure::none("writes", 0, 3).is_met());
        assert!(!Figure::all("calls", 2, 3).is_met() && !Figure::none("writes", 1, 3).is_met());
        assert!(!Figure::all("calls", 0, 0).is_met() && !Figure::none("writes", 0, 0).is_met());
    }
}
