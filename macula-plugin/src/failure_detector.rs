//! Decides whether a running plugin is failing, as opposed to having an occasional error.
//!
//! Each change of the verdict is reported to the mesh. A plugin that keeps relapsing therefore counts as failing for
//! longer each time, which limits it to a few dozen reports a day.

use std::time::Duration;

use tokio::time::Instant;

use crate::sandbox::Handler;

/// Number of consecutive failures that make an activity failing.
const CONSECUTIVE_FAILURES: u32 = 3;

/// Number of failures among the last eight results that make an activity failing.
const RECENT_FAILURES: u32 = 4;

/// Minimum time from an activity's last failure to its recovery. It doubles with each relapse.
const HOLD: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_hours(1);

/// Time without a relapse after which the hold time starts over.
const RELAPSE_PERIOD: Duration = Duration::from_hours(24);

/// A kind of work whose results are judged separately, so that a working timer does not hide failing messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Handler(Handler),
    Output,
}

/// The recent results of one version of a plugin.
#[derive(Default)]
pub(crate) struct FailureDetector {
    histories: Vec<(Activity, History)>,
}

#[derive(Default)]
struct History {
    /// One bit for each of the last results, set for a failure. The lowest is the latest.
    recent: u8,
    has_ever_succeeded: bool,
    episode: Option<Episode>,
}

/// The current or latest period in which an activity was failing.
struct Episode {
    /// The kind of the error that started it. Later kinds would cause further reports.
    kind: &'static str,
    failed_at: Instant,
    hold: Duration,
    has_succeeded_since: bool,
}

impl FailureDetector {
    pub(crate) fn record_success(&mut self, activity: Activity) {
        let history = self.history(activity);
        history.recent <<= 1;
        history.has_ever_succeeded = true;
        if let Some(episode) = &mut history.episode {
            episode.has_succeeded_since = true;
        }
    }

    /// Records a failure, and returns whether the activity has just started failing.
    pub(crate) fn record_failure(&mut self, activity: Activity, kind: &'static str, now: Instant) -> bool {
        let history = self.history(activity);
        history.recent = history.recent << 1 | 1;
        let is_failing = !history.has_ever_succeeded
            || history.recent.trailing_ones() >= CONSECUTIVE_FAILURES
            || history.recent.count_ones() >= RECENT_FAILURES;
        if !is_failing {
            return false;
        }
        let hold = match &mut history.episode {
            Some(episode) if episode.lasts(now) => {
                episode.failed_at = now;
                episode.has_succeeded_since = false;
                return false;
            }
            Some(episode) if now - episode.failed_at < RELAPSE_PERIOD => HOLD_MAX.min(episode.hold * 2),
            _ => HOLD,
        };
        history.episode = Some(Episode { kind, failed_at: now, hold, has_succeeded_since: false });
        true
    }

    /// Describes the activity that is failing, if any. Other nodes read the text, so it has no topics or payloads.
    pub(crate) fn verdict(&self, now: Instant) -> Option<String> {
        self.histories.iter().find_map(|(activity, history)| {
            let Episode { kind, .. } = history.episode.as_ref().filter(|episode| episode.lasts(now))?;
            Some(match activity {
                Activity::Handler(handler) => format!("`{}` keeps failing ({kind})", handler.export()),
                Activity::Output => format!("its outputs keep failing ({kind})"),
            })
        })
    }

    fn history(&mut self, activity: Activity) -> &mut History {
        let known = self.histories.iter().position(|(known, _)| *known == activity);
        let index = known.unwrap_or_else(|| {
            self.histories.push((activity, History::default()));
            self.histories.len() - 1
        });
        &mut self.histories[index].1
    }
}

impl Episode {
    fn lasts(&self, now: Instant) -> bool {
        !self.has_succeeded_since || now - self.failed_at < self.hold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGE: Activity = Activity::Handler(Handler::Message);

    /// Records a result for each character: `x` for a failure, and `.` for a success.
    fn record(detector: &mut FailureDetector, results: &str, now: Instant) {
        for result in results.chars() {
            match result {
                'x' => _ = detector.record_failure(MESSAGE, "trap", now),
                _ => detector.record_success(MESSAGE),
            }
        }
    }

    #[test]
    fn occasional_errors_are_not_a_failure() {
        let now = Instant::now();
        for (results, is_failing) in [
            ("", false),
            ("x", true),
            (".xx", false),
            (".xxx", true),
            (".x.x.x.x", true),
            (".x..x..x..x", false),
        ] {
            let mut detector = FailureDetector::default();
            record(&mut detector, results, now);
            assert_eq!(detector.verdict(now).is_some(), is_failing, "{results}");
        }
    }

    #[test]
    fn recovery_needs_a_success_of_the_same_activity() {
        let now = Instant::now();
        let mut detector = FailureDetector::default();
        record(&mut detector, "xxx", now);
        detector.record_success(Activity::Handler(Handler::Tick));
        assert_eq!(detector.verdict(now + RELAPSE_PERIOD).unwrap(), "`on_message` keeps failing (trap)");
        record(&mut detector, ".", now);
        assert!(detector.verdict(now).is_some() && detector.verdict(now + HOLD).is_none());
    }

    #[test]
    fn no_rhythm_of_relapses_causes_many_changes() {
        for period_secs in [10, 60, 600, 3_700] {
            let start = Instant::now();
            let mut detector = FailureDetector::default();
            let mut verdicts = Vec::new();
            for second in 0..24 * 3_600 {
                let now = start + Duration::from_secs(second);
                record(&mut detector, if second % period_secs == 0 { "xxx" } else { "." }, now);
                verdicts.push(detector.verdict(now).is_some());
            }
            verdicts.dedup();
            assert!(verdicts.len() < 50, "{} changes with a period of {period_secs} s", verdicts.len());
        }
    }
}
