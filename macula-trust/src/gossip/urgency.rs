//! Decides how soon a change of the table is saved, so that a site's disk writes do not grow with the square of its fleet.

use std::time::Duration;

/// Delay after an urgent change.
const SAVE_DELAY: Duration = Duration::from_millis(250);

/// Further delay after a new site's certificate, for each notice that has to be written with it.
const DELAY_PER_NOTICE: Duration = Duration::from_millis(30);

const RENEWAL_DELAY: Duration = Duration::from_hours(24);

/// The importance of a change to the table. Later variants are saved sooner.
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
    /// Returns the delay before a table of `notices` is saved. Only a site postpones that, since its server has the notices too.
    pub(super) fn save_delay(self, is_site: bool, notices: usize) -> Duration {
        match self {
            Self::Renewal if is_site => RENEWAL_DELAY,
            Self::NewSite if is_site => SAVE_DELAY + DELAY_PER_NOTICE * notices as u32,
            _ => SAVE_DELAY,
        }
    }
}
