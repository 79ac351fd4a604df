//! The health check for the wear of an SD card.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::HealthFinding;
use super::name::DISK;
use crate::Finding;

/// Daily writes above which a card is at risk. They make 1.8 TB a year, which a card multiplies if the writes are small.
const DAILY_BYTES_MAX: u64 = 5_000_000_000;

/// Daily writes of a file system that commits its journal every five seconds. The kernel attributes them to no process.
const JOURNAL_BYTES_MAX: u64 = 400_000_000;

/// Size of such a commit, in pages, which each page can cause while writes are rare.
const JOURNAL_FACTOR: u64 = 4;

/// Minimum length of the measurement, so that a single burst does not stand for the whole day.
const PERIOD_MIN: Duration = Duration::from_mins(30);

/// Warns if `data_dir` is on a card, and the bytes per day that were written by purpose over `period` wear it out.
pub fn card_wear(
    data_dir: &Path,
    daily_bytes: &BTreeMap<&'static str, u64>,
    period: Duration,
) -> Option<HealthFinding> {
    excessive_writes(daily_bytes, period).filter(|_| crate::sys::is_on_card(data_dir))
}

fn excessive_writes(daily_bytes: &BTreeMap<&'static str, u64>, period: Duration) -> Option<HealthFinding> {
    let written: u64 = daily_bytes.values().sum();
    let total = written + JOURNAL_BYTES_MAX.min(written.saturating_mul(JOURNAL_FACTOR));
    if total <= DAILY_BYTES_MAX || period < PERIOD_MIN {
        return None;
    }
    let (purpose, bytes) = daily_bytes.iter().max_by_key(|(_, bytes)| **bytes)?;
    let (cause, relief) = match *purpose {
        "sessions" => (
            "persistent sessions",
            "look for slow or offline clients with `macula_ctl clients`, publish frequent readings at QoS 0",
        ),
        "state" => (
            "retained values and shared state",
            "publish frequent readings at QoS 0 or without retaining them",
        ),
        "durable" => ("durable messages", "look for slow or absent destinations with `macula_ctl outbox`"),
        "groups" => ("logs, locks and elections", "move this node's votes to a server"),
        _ => ("other files of this process", "lower the log level"),
    };
    let [total, part] = [total, *bytes].map(|bytes| bytes as f64 / 1e9);
    let message = format!(
        "this node writes {total:.1} GB a day, which wears out its card; {part:.1} GB are for {cause}"
    );
    Some(Finding::warning(DISK, message, format!("{relief}, or move the data directory to an SSD")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sustained_writes_are_reported_with_their_main_purpose() {
        let daily = |sessions| BTreeMap::from([("sessions", sessions), ("state", 1_000_000_000)]);
        assert!(excessive_writes(&daily(3_000_000_000), PERIOD_MIN).is_none());
        assert!(excessive_writes(&daily(3_700_000_000), PERIOD_MIN).is_some());
        assert!(excessive_writes(&daily(9_000_000_000), PERIOD_MIN / 2).is_none());
        assert_eq!(
            excessive_writes(&daily(9_000_000_000), PERIOD_MIN).unwrap().message,
            "this node writes 10.4 GB a day, which wears out its card; 9.0 GB are for persistent sessions"
        );
    }
}
