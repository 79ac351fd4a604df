//! Protocol versions and capabilities, which peers exchange in the handshake.

use std::fmt;

/// Application-layer protocol name in the TLS handshake (RFC 7301).
pub const ALPN: &str = "macula/1";

/// A protocol version. Major versions are incompatible, and minor versions only add features.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Version {
    /// The major version, incremented on breaking changes.
    pub major: u32,
    /// The minor version, incremented on backward-compatible additions.
    pub minor: u32,
}

impl Version {
    /// The version that this crate implements.
    pub const CURRENT: Self = Self { major: 1, minor: 0 };
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// The range of minor versions that a node supports within one major version.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct VersionRange {
    /// The major version.
    pub major: u32,
    /// Oldest supported minor version.
    pub minor_min: u32,
    /// Newest supported minor version.
    pub minor_max: u32,
}

impl VersionRange {
    /// The range that this crate supports.
    pub const CURRENT: Self =
        Self { major: Version::CURRENT.major, minor_min: 0, minor_max: Version::CURRENT.minor };

    /// Returns the newest version that both sides support, if any.
    ///
    /// ```
    /// use macula_proto::{Version, VersionRange};
    /// let newer = VersionRange { major: 1, minor_min: 0, minor_max: 7 };
    /// assert_eq!(VersionRange::CURRENT.agree(newer), Some(Version { major: 1, minor: 0 }));
    /// ```
    pub fn agree(self, other: Self) -> Option<Version> {
        let minor = self.minor_max.min(other.minor_max);
        let common = self.major == other.major && minor >= self.minor_min && minor >= other.minor_min;
        common.then_some(Version { major: self.major, minor })
    }
}

/// A set of optional features. Unknown bits are preserved and ignored.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Capabilities(pub u64);

impl Capabilities {
    /// The node takes part in the directory, so it stores records and answers lookups.
    pub const DIRECTORY: Self = Self(1);
    /// The node serves small calls on a multiplexed stream.
    pub const NUMBERED_CALLS: Self = Self(2);
    /// The node supports topic aliases, which replace a message header with a number.
    pub const NUMBERED_TOPICS: Self = Self(4);

    /// The node gossips certificates and signed CA statements.
    pub const NOTICES: Self = Self(8);

    /// The node can use relays, hole punching and tunnels.
    pub const PATHS: Self = Self(16);
    /// The node forwards packets between its peers.
    pub const RELAY: Self = Self(32);
    /// The node gossips durable subscriptions and stores its messages for them.
    pub const DURABLE: Self = Self(64);
    /// The node receives topics beyond [`BASE_NAME_BYTES_MAX`](crate::limits::BASE_NAME_BYTES_MAX) and
    /// [`BASE_NAME_SEGMENTS_MAX`](crate::limits::BASE_NAME_SEGMENTS_MAX), and messages beyond
    /// [`PAYLOAD_BYTES_MAX`](crate::limits::PAYLOAD_BYTES_MAX). It also stores such retained values.
    pub const LARGE_MESSAGES: Self = Self(128);
    /// The node applies amendments to lists of durable subscriptions.
    pub const DURABLE_AMENDMENTS: Self = Self(256);
    /// The node reports which shards of shared state a search can skip.
    pub const SHARD_SURVEYS: Self = Self(512);
    /// The node takes a retained value from the message that sets it.
    pub const ATTACHED_VALUES: Self = Self(1024);
    /// The node takes compressed messages, and messages that only carry an outbox entry or a retained value.
    pub const UPLINK_MESSAGES: Self = Self(2048);
    /// All capabilities that this version supports.
    pub const CURRENT: Self = Self::DIRECTORY
        .with(Self::NUMBERED_CALLS)
        .with(Self::NUMBERED_TOPICS)
        .with(Self::NOTICES)
        .with(Self::PATHS)
        .with(Self::RELAY)
        .with(Self::DURABLE)
        .with(Self::LARGE_MESSAGES)
        .with(Self::DURABLE_AMENDMENTS)
        .with(Self::SHARD_SURVEYS)
        .with(Self::ATTACHED_VALUES)
        .with(Self::UPLINK_MESSAGES);

    /// Returns the union of both sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the capabilities of `self` that are not in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether `self` includes every capability in `other`.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_agree_on_the_newest_common_minor() {
        let range = |major, minor_min, minor_max| VersionRange { major, minor_min, minor_max };
        assert_eq!(range(1, 0, 3).agree(range(1, 2, 9)), Some(Version { major: 1, minor: 3 }));
        assert_eq!(range(1, 0, 3).agree(range(1, 4, 9)), None);
        assert_eq!(range(1, 0, 3).agree(range(2, 0, 3)), None);
    }
}
