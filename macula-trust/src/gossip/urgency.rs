//! Decides how soon a change of the table is saved.

use std::time::Duration;

/// Time for which changes are collected.
const SAVE_DELAY: Duration = Duration::from_millis(250);

const RENEWAL_DELAY: Duration = Duration::from_hours(24);

/// The importance of a change to the table. Later variants are more important.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// A site has renewed its certificate with the same claims. The earlier one gives it the same status.
    Renewal,
    /// A site has its first certificate, without which it has no rights.
    NewSite,
    /// Any other change, which may take rights away.
    Urgent,
}

impl Urgency {
    /// Returns the delay before the table is saved. Only a site postpones that, since its server has the notices too.
    pub(super) fn save_delay(self, is_site: bool) -> Duration {
        match self {
            Self::Renewal if is_site => RENEWAL_DELAY,
            _ => SAVE_DELAY,
        }
    }
}
