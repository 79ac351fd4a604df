//! Remembers the topics that follow a page of retained values, so that the next page need not look up all values again.

use std::collections::VecDeque;
use std::time::Duration;

use macula::Name;
use macula_gateway_core::hub::Service;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time within which a client must ask for the next page to continue its listing.
const LIFETIME: Duration = Duration::from_secs(30);

// Beyond either limit, the oldest listings are forgotten. The newest is always kept.
const LISTINGS_MAX: usize = 64;
const TOPICS_MAX: usize = 200_000;

/// The topics that matched a pattern and have not been returned yet.
pub(super) struct Listing {
    /// Sorted by topic.
    pub(super) entries: VecDeque<ListedTopic>,
    /// Whether the lookup reached all replicas.
    pub(super) is_complete: bool,
}

pub(super) struct ListedTopic {
    pub(super) topic: Name,
    /// Estimated size of the payload.
    pub(super) bytes: usize,
}

/// The listings that clients may continue, oldest first. They are the same for all users who may read the pattern.
#[derive(Default)]
pub(crate) struct RetainedListings(Mutex<VecDeque<PausedListing>>);

struct PausedListing {
    pattern: String,
    after: String,
    since: Instant,
    listing: Listing,
}

impl Service for RetainedListings {}

impl RetainedListings {
    /// Removes and returns the newest listing of `pattern` whose last page ended with the topic `after`.
    pub(super) fn take(&self, pattern: &str, after: &str) -> Option<Listing> {
        let mut all = self.0.lock();
        all.retain(|paused| paused.since.elapsed() < LIFETIME);
        let index = all.iter().rposition(|paused| paused.pattern == pattern && paused.after == after)?;
        all.remove(index).map(|paused| paused.listing)
    }

    /// Keeps a listing for the page that follows the topic `after`.
    pub(super) fn insert(&self, pattern: &str, after: &str, listing: Listing) {
        let mut all = self.0.lock();
        all.retain(|paused| paused.since.elapsed() < LIFETIME);
        let topics = |all: &VecDeque<PausedListing>| -> usize {
            all.iter().map(|paused| paused.listing.entries.capacity()).sum()
        };
        while all.len() >= LISTINGS_MAX || topics(&all) + listing.entries.capacity() > TOPICS_MAX {
            if all.pop_front().is_none() {
                break;
            }
        }
        all.push_back(PausedListing {
            pattern: pattern.into(),
            after: after.into(),
            since: Instant::now(),
            listing,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(capacity: usize) -> Listing {
        Listing { entries: VecDeque::with_capacity(capacity), is_complete: true }
    }

    #[tokio::test(start_paused = true)]
    async fn listings_are_used_once_and_are_bounded() {
        let listings = RetainedListings::default();
        listings.insert("#", "a", listing(1));
        assert!(listings.take("#", "b").is_none() && listings.take("*", "a").is_none());
        assert!(listings.take("#", "a").is_some() && listings.take("#", "a").is_none());

        listings.insert("#", "a", listing(1));
        tokio::time::advance(LIFETIME).await;
        assert!(listings.take("#", "a").is_none());

        (0..2 * LISTINGS_MAX).for_each(|_| listings.insert("#", "a", listing(1)));
        assert_eq!(listings.0.lock().len(), LISTINGS_MAX);
        listings.insert("#", "b", listing(TOPICS_MAX + 1));
        assert!(listings.take("#", "a").is_none() && listings.take("#", "b").is_some());
    }
}
