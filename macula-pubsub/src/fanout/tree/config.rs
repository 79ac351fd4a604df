//! Limits and timeouts for trees.

use std::time::Duration;

/// Parameters for a node's membership in one tree. The defaults are tuned for 1,000 nodes and 5 % loss
/// (`cargo xtask sim --scenario fanout`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeConfig {
    /// Target number of neighbours (the active view). Defaults to 7. With only 5, paths in a lossy network of
    /// 1,000 nodes exceed 12 hops.
    pub links_wanted: usize,
    /// Maximum number of neighbours. Exceeds the target to leave room for joining nodes, and also limits how
    /// many copies of a message a node forwards. Defaults to 8.
    pub links_max: usize,
    /// Maximum number of known peers (the passive view) from which lost neighbours are replaced. Defaults to
    /// 32.
    pub known_max: usize,
    /// Time to wait for the answer to a link request before trying another node. Defaults to 2 s.
    pub ask_timeout: Duration,
    /// Keep-alive interval for idle links. Defaults to 3 s.
    pub keep_alive: Duration,
    /// Idle timeout after which a link is dropped. Defaults to 16 s, or five lost keep-alives.
    pub silence_max: Duration,
    /// Interval at which known peers are exchanged with a neighbour. Defaults to 20 s.
    pub shuffle_interval: Duration,
    /// Time for which announcements (`IHAVE`) are batched into one frame. Defaults to 30 ms.
    pub batch: Duration,
    /// Time to wait for an announced message before requesting it. Should exceed the time by which a pushed
    /// copy can trail its announcement, including a few retransmissions. Defaults to 600 ms.
    pub patience: Duration,
    /// Time spent requesting a missing message from successive neighbours before it is counted as lost and
    /// skipped. Defaults to 5 s.
    pub give_up: Duration,
    /// Interval at which recent messages are announced again, in case earlier announcements were lost.
    /// Defaults to 1 s.
    pub repeat_interval: Duration,
    /// How long to hold back the first tree messages of a publisher that has just switched to the tree, since
    /// its earlier direct messages may still be in flight. Defaults to 500 ms.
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
