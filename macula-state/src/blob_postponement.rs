//! Decides when a blob crosses a site's uplink by itself. It performs no I/O.
//!
//! The message that has set a value usually brings its blob to the server, but may be behind a backlog or on a slow link. The site
//! therefore offers the blob only once its uplink is quiet, and the server leaves that decision to it. A reader does not wait.

/// Traffic in one tick from which an uplink may be carrying a message with a blob.
const BUSY_BYTES_MIN: u64 = 2 << 10;

/// Number of consecutive quiet ticks after which the site's messages have arrived.
const QUIET_TICKS: u32 = 3;

/// Maximum number of ticks that a blob waits for its message, apart from outages.
const TICKS_MAX: u32 = 300;

/// The state of a site's uplink at one tick.
#[derive(Clone, Copy)]
pub(super) struct UplinkSample {
    /// The total that has been sent to the blob's holders.
    pub(super) sent_bytes: u64,
    /// Whether any of them acknowledges its packets.
    pub(super) is_responsive: bool,
}

/// The wait of one blob for its message.
#[derive(Default)]
pub(super) struct Postponement {
    request_ticks: u32,
    offer_ticks: u32,
    quiet_ticks: u32,
    sent_bytes: u64,
}

impl Postponement {
    /// Counts a tick at the site, and returns whether it has yet to offer the blob.
    pub(super) fn holds_offer(&mut self, uplink: UplinkSample) -> bool {
        let sent = std::mem::replace(&mut self.sent_bytes, uplink.sent_bytes).abs_diff(uplink.sent_bytes);
        let is_quiet = uplink.is_responsive && sent < BUSY_BYTES_MIN;
        self.quiet_ticks = if is_quiet { self.quiet_ticks.saturating_add(1) } else { 0 };
        self.offer_ticks = self.offer_ticks.saturating_add(uplink.is_responsive.into());
        self.quiet_ticks < QUIET_TICKS && self.offer_ticks < TICKS_MAX
    }

    /// Makes the next offer wait for a quiet uplink again.
    pub(super) const fn restart_offer(&mut self) {
        self.quiet_ticks = 0;
        self.offer_ticks = 0;
    }

    /// Counts a tick at the server, and returns whether it still leaves the transfer to the site.
    pub(super) const fn holds_request(&mut self) -> bool {
        self.request_ticks = self.request_ticks.saturating_add(1);
        self.request_ticks < TICKS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of ticks before the offer. Each period has its ticks, and the bytes in each unless it is an outage.
    fn ticks_held(periods: &[(usize, Option<u64>)]) -> usize {
        let mut postponement = Postponement::default();
        let mut sent_bytes = 0;
        let ticks = periods.iter().flat_map(|(ticks, bytes)| std::iter::repeat_n(*bytes, *ticks));
        let held = ticks.take_while(|bytes| {
            sent_bytes += bytes.unwrap_or(0);
            postponement.holds_offer(UplinkSample { sent_bytes, is_responsive: bytes.is_some() })
        });
        held.count()
    }

    #[test]
    fn an_offer_follows_the_traffic_of_a_slow_link_or_a_backlog() {
        assert_eq!(ticks_held(&[(999, Some(700))]), 2);
        assert_eq!(ticks_held(&[(40, Some(4_000)), (999, Some(700))]), 42);
        assert_eq!(ticks_held(&[(900, None), (1, Some(700)), (40, Some(4_000)), (999, Some(0))]), 943);
    }

    #[test]
    fn an_uplink_that_is_never_quiet_gets_the_offer_too() {
        assert_eq!(ticks_held(&[(999, Some(4_000))]), 299);
    }
}
