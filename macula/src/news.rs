//! Logs membership changes, with a rate limit so that a partition or its healing does not flood the log.

use std::time::Duration;

use macula_membership::Event;
use macula_proto::{Events, LayerEvent, Severity};
use tokio::time::Instant;

/// Maximum number of changes logged at level info per [`SPAN`].
const LINES_MAX: u32 = 20;

/// Length of the rate limit's window.
const SPAN: Duration = Duration::from_secs(10);

/// Reports membership changes as node events. Deaths, departures and returns are logged at level info, and
/// other changes at level debug.
#[derive(Debug, Default)]
pub(crate) struct News {
    events: Events,
    began: Option<Instant>,
    lines: u32,
}

/// The rate limiter's decision for one log line.
#[derive(Debug, PartialEq, Eq)]
enum Line {
    Written,
    /// The last line before the limit takes effect.
    Last,
    Left,
}

impl News {
    /// Creates a log that also reports every change to `events`.
    pub(crate) fn telling(events: Events) -> Self {
        Self { events, ..Self::default() }
    }

    /// Reports a change. `was_gone` distinguishes a returning member from a new one.
    pub(crate) fn tell(&mut self, event: &Event, was_gone: bool) {
        use Severity::{Debug, Info, Warn};
        let member = event.member();
        let id = member.id();
        let address = member.contact.addrs.first().map(ToString::to_string);
        let member = id.short();
        let address = address.unwrap_or_default();
        let (severity, name, what) = match event {
            Event::Confirmed(_) => (Warn, "member_dead", "member is dead"),
            Event::Left(_) => (Info, "member_left", "member has left"),
            Event::Joined(_) if was_gone => (Info, "member_back", "member is back"),
            Event::Joined(_) => (Debug, "member_joined", "member joined"),
            Event::Suspected(_) => (Debug, "member_suspected", "member is suspected to be dead"),
            Event::Refuted(_) => (Debug, "member_refuted", "member is alive after all"),
            _ => return,
        };
        self.events.tell(|| {
            let fields = vec![("member", id.to_string()), ("address", address.clone())];
            LayerEvent::new(severity, name, what, fields)
        });
        if severity == Debug {
            return tracing::debug!(%member, %address, "{what}");
        }
        match self.line(Instant::now()) {
            Line::Written => tracing::info!(%member, %address, "{what}"),
            Line::Last => {
                tracing::info!(%member, %address, "{what}; further membership changes are logged at level debug for a few seconds");
            }
            Line::Left => tracing::debug!(%member, %address, "{what}"),
        }
    }

    fn line(&mut self, now: Instant) -> Line {
        if self.began.is_none_or(|began| now - began >= SPAN) {
            (self.began, self.lines) = (Some(now), 0);
        }
        self.lines = self.lines.saturating_add(1);
        match self.lines {
            ..LINES_MAX => Line::Written,
            LINES_MAX => Line::Last,
            _ => Line::Left,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mesh_that_falls_apart_gets_a_few_lines() {
        let mut news = News::default();
        let now = Instant::now();
        let lines: Vec<Line> = (0..100).map(|_| news.line(now)).collect();
        let count = |line: &Line| lines.iter().filter(|other| *other == line).count();
        assert_eq!((count(&Line::Written), count(&Line::Last)), (LINES_MAX as usize - 1, 1));
        assert_eq!(news.line(now + SPAN), Line::Written, "the limit should reset after the window");
    }
}
