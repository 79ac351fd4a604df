//! Polls files for changes. New contents are used only after two consecutive polls agree, because the writer
//! may not have finished.

use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior, interval};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A poll timer, and the contents seen at the last poll.
#[derive(Debug)]
pub(crate) struct FileWatch<T> {
    polls: Interval,
    seen: Option<T>,
}

impl<T: PartialEq> FileWatch<T> {
    pub(crate) fn new() -> Self {
        let mut polls = interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { polls, seen: None }
    }

    /// Waits for the next poll.
    pub(crate) async fn pause(&mut self) {
        self.polls.tick().await;
    }

    /// Records the current contents, and returns whether they match the previous poll.
    pub(crate) fn is_settled(&mut self, now: &T) -> bool
    where
        T: Clone,
    {
        let is_settled = self.seen.as_ref() == Some(now);
        if !is_settled {
            self.seen = Some(now.clone());
        }
        is_settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn contents_must_be_stable_for_two_polls() {
        let mut file = FileWatch::new();
        let mut seen = Vec::new();
        for content in ["a", "ab", "abc", "abc", "abc", "x"] {
            file.pause().await;
            seen.push(file.is_settled(&content));
        }
        assert_eq!(seen, [false, false, false, true, true, false]);
    }
}
