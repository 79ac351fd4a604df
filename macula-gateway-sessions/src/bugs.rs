//! Deliberate bugs, to verify that the simulation of sessions detects them.

/// A bug that a test can plant in all gateways of its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionBug {
    /// Completed messages are not recognized, so other copies bring them back.
    ForgetCompleted,
    /// A transfer leaves out the holder's messages on disk, but claims to have them.
    SkipSpill,
    /// Subscriptions that another gateway has accepted during a partition are dropped.
    DropSubscriptions,
    /// An outdated replica reuses the ids of a client's QoS 2 messages.
    ReuseIds,
    /// A new owner sends unfinished QoS 2 deliveries under new packet identifiers.
    Renumber,
}

#[cfg(feature = "testing")]
static PLANTED: std::sync::OnceLock<SessionBug> = std::sync::OnceLock::new();

impl SessionBug {
    /// Plants the bug, unless the process already has one.
    #[cfg(feature = "testing")]
    pub fn plant(self) {
        PLANTED.get_or_init(|| self);
    }

    #[cfg(feature = "testing")]
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(&self)
    }

    #[cfg(not(feature = "testing"))]
    pub(crate) const fn is_planted(self) -> bool {
        false
    }
}
