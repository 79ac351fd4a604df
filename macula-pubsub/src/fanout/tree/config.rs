//! Limits and timeouts for trees.

use std::time::Duration;

/// Parameters for a node's membership in one tree. The defaults are tuned for 1,000 nodes and 5 % loss
/// (`cargo xtask sim --scenario fanout`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeConfig {
    /// Target size of the active view. Defaults to 7; with 5, paths among 1,000 nodes exceed 12 hops under
    /// loss.
    pub links_wanted: usize,
    /// Maximum size of the active view, which leaves room for newcomers. Also limits how many copies of a
    /// message a node forwards. Defaults to 8.
    pub links_max: usize,
    /// Maximum size of the passive view, from which lost links are replaced. Defaults to 32.
    pub known_max: usize,
    /// Time to wait for the answer to a link request before trying another node. Defaults to 2 s.
    pub ask_timeout: Duration,
    /// Keep-alive interval for idle links. Defaults to 3 s.
    pub keep_alive: Duration,
    /// Idle timeout after which a link is dropped. Defaults to 16 s, or five lost keep-alives.
    pub silence_max: Duration,
    /// Interval between passive view shuffles with a neighbour. Defaults to 20 s.
    pub shuffle_interval: Duration,
    /// Time for which announcements (`IHAVE`) are batched into one frame. Defaults to 30 ms.
    pub batch: Duration,
    /// Time to wait for an announced message before requesting it. Should exceed the delay of the eager path
    /// relative to the announcement, including a few retransmissions. Defaults to 600 ms.
    pub patience: Duration,
    /// Time spent requesting a missing message from successive neighbours before it is counted as lost and
    /// skipped. Defaults to 5 s.
    pub give_up: Duration,
    /// Interval at which recent messages are announced again, in case announcements were lost. Defaults to 1
    /// s.
    pub repeat_interval: Duration,
    /// Delivery delay for a stream whose publisher has just switched to the tree, since earlier direct
    /// messages may still be in flight. Defaults to 500 ms.
    pub opening: Duration,
    /// Maximum number of publishers tracked. The least recently active is evicted first. Defaults to 1,024.
    pub streams_max: usize,
    /// Maximum number of out-of-order messages buffered per publisher. Defaults to 256.
    pub held_max: usize,
    /// Maximum number of messages cached for neighbours' requests. Defaults to 4,096.
    pub cache_messages: usize,
    /// Maximum total size of the cached messages, in bytes. Defaults to 4 MiB.
    pub cache_bytes: usize,
    /// Time for which messages stay cached. Defaults to 15 s.
    pub cache_ttl: Duration,
}

impl Default for TreeConfig {
    fn default() -> Self {
        Self {
            links_wanted: 7,
            links_max: 8,
            known_max: 32,
            ask_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_secs(3),
            silence_max: Duration::from_secs(16),
            shuffle_interval: Duration::from_secs(20),
            batch: Duration::from_millis(30),
            patience: Duration::from_millis(600),
            give_up: Duration::from_secs(5),
            repeat_interval: Duration::from_secs(1),
            opening: Duration::from_millis(500),
            streams_max: 1_024,
            held_max: 256,
            cache_messages: 4_096,
            cache_bytes: 4 * 1024 * 1024,
            cache_ttl: Duration::from_secs(15),
        }
    }
}
