//! Metrics for trees.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Counters aggregated over all of a node's trees.
#[derive(Clone, Debug, Default)]
pub struct TreeMetrics {
    /// Copies forwarded by eager push.
    pub pushed: Counter,
    /// Copies sent in response to a request.
    pub answered: Counter,
    /// Duplicate copies received.
    pub duplicates: Counter,
    /// Requests for messages that were announced but did not arrive.
    pub wanted: Counter,
    /// Announced messages that never arrived and were skipped.
    pub lost: Counter,
    /// Links switched to eager push because a message did not arrive otherwise.
    pub grafts: Counter,
    /// Links switched to lazy push after a duplicate.
    pub prunes: Counter,
    /// Links established.
    pub links_made: Counter,
    /// Links that failed, timed out or were too slow.
    pub links_lost: Counter,
    /// Link requests refused.
    pub links_refused: Counter,
}

impl TreeMetrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let all = [
            ("pushed", "Copies forwarded in trees", &self.pushed),
            ("answered", "Copies sent in trees on request", &self.answered),
            ("duplicates", "Duplicates received in trees", &self.duplicates),
            (
                "wanted",
                "Requests for messages that were announced in a tree but did not arrive",
                &self.wanted,
            ),
            ("lost", "Messages that were announced in a tree but never arrived", &self.lost),
            ("grafts", "Links of trees switched from announcing to pushing", &self.grafts),
            ("prunes", "Links of trees switched from pushing to announcing", &self.prunes),
            ("links_made", "Links made in trees", &self.links_made),
            ("links_lost", "Links of trees that failed, fell silent or were too slow", &self.links_lost),
            ("links_refused", "Requests for a link in a tree that were refused", &self.links_refused),
        ];
        for (name, help, counter) in all {
            registry.register(format!("tree_{name}"), help, counter.clone());
        }
    }
}
