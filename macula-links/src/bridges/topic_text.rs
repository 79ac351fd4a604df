//! Topics in log lines and health reports.

/// Maximum number of characters of a topic to log.
pub(super) const SHOWN_MAX: usize = 80;

/// Shortens and escapes a topic for a log line.
pub(super) fn shown(topic: &str) -> String {
    topic.chars().take(SHOWN_MAX).collect::<String>().escape_debug().to_string()
}
