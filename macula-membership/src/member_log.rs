//! Logs membership changes, with a rate limit so that a partition or its healing does not flood the log.

use std::time::Duration;

use macula_proto::{Events, LayerEvent, Severity};
use tokio::time::Instant;

use crate::Event;

/// Maximum number of changes logged at level info per [`WINDOW`].
const LINES_MAX: u32 = 20;

/// Length of the rate limit's window.
const WINDOW: Duration = Duration::from_secs(10);

/// Reports membership changes as node events. Deaths, departures and returns are logged at level info, and
/// other changes at level debug.
#[derive(Debug, Default)]
pub struct MemberLog {
    events: Events,
    window_start: Option<Instant>,
    lines: u32,
}

/// The rate limiter's decision for one log line.
#[derive(Debug, PartialEq, Eq)]
enum LogDecision {
    Info,
    /// The last line before the limit takes effect.
    Last,
    Suppressed,
}

impl MemberLog {
    /// Creates a log that also reports every change to `events`.
    pub fn new(events: Events) -> Self {
        Self { events, ..Self::default() }
    }

    /// Reports a change. `was_gone` distinguishes a returning member from a new one.
    pub fn report(&mut self, event: &Event, was_gone: bool) {
        use Severity::{Debug, Info, Warn};
        let member = event.member();
        let id = member.id();
        let address = member.contact.addrs.first().map(ToString::to_string);
        let member = id.short();
        let address = address.unwrap_or_default();
        let (severity, name, message) = match event {
            Event::Confirmed(_) => (Warn, "member_dead", "member is dead"),
            Event::Left(_) => (Info, "member_left", "member has left"),
            Event::Joined(_) if was_gone => (Info, "member_back", "member is back"),
            Event::Joined(_) => (Debug, "member_joined", "member joined"),
            Event::Suspected(_) => (Debug, "member_suspected", "member is suspected to be dead"),
            Event::Refuted(_) => (Debug, "member_refuted", "member refuted the suspicion"),
            _ => return,
        };
        self.events.emit(|| {
            let fields = vec![("member", id.to_string()), ("address", address.clone())];
            LayerEvent::new(severity, name, message, fields)
        });
        if severity == Debug {
            return tracing::debug!(%member, %address, "{message}");
        }
        match self.line(Instant::now()) {
            LogDecision::Info => tracing::info!(%member, %address, "{message}"),
            LogDecision::Last => {
                tracing::info!(%member, %address, "{message}; further membership changes are logged at level debug for a few seconds");
            }
            LogDecision::Suppressed => tracing::debug!(%member, %address, "{message}"),
        }
    }

    fn line(&mut self, now: Instant) -> LogDecision {
        if self.window_start.is_none_or(|window_start| now - window_start >= WINDOW) {
            self.window_start = Some(now);
            self.lines = 0;
        }
        self.lines = self.lines.saturating_add(1);
        match self.lines {
            ..LINES_MAX => LogDecision::Info,
            LINES_MAX => LogDecision::Last,
            _ => LogDecision::Suppressed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_changes_is_rate_limited() {
        let mut log = MemberLog::default();
        let now = Instant::now();
        let lines: Vec<LogDecision> = (0..100).map(|_| log.line(now)).collect();
        let count = |line: &LogDecision| lines.iter().filter(|other| *other == line).count();
        assert_eq!((count(&LogDecision::Info), count(&LogDecision::Last)), (LINES_MAX as usize - 1, 1));
        assert_eq!(log.line(now + WINDOW), LogDecision::Info, "the limit should reset after the window");
    }
}
