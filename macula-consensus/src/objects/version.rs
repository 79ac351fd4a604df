//! Group versions, which select the rules for applying commands.
//!
//! ```text
//! version 1 ── all members support version 2, and a feature needs it ──▶ version 2 ── likewise ──▶ version 3 …
//! ```
//!
//! All members must compute the same results, even while some run an older release. The rules therefore
//! change at a specific command in the log. After that command, nodes that do not support the new rules are
//! no longer admitted.

use super::answer::Refusal;
use super::command::{Request, Retention};
use super::group_version::GroupVersion;
use super::log::{Log, UNLIMITED};
use super::machine::Objects;
use super::names::LogName;

/// Larger stand-in limits, for a long log in a group that cannot be upgraded. These are the largest values at
/// which several logs still fit within version 1's limits.
const UNLIMITED_LONG: Retention = Retention { entries: 100_000_000, bytes: (4 << 30) - 1, age: None };

/// An unlimited log counts as long once it reaches `1 / LONG_LOG_DIVISOR` of its stand-in limits.
const LONG_LOG_DIVISOR: u64 = 4;

impl Retention {
    /// Converts the stand-in limits of version 1 to "unlimited".
    pub(super) fn without_stand_ins(self) -> Self {
        let read = |bound, unlimited: [u64; 2]| if unlimited.contains(&bound) { u64::MAX } else { bound };
        Self {
            entries: read(self.entries, [UNLIMITED.entries, UNLIMITED_LONG.entries]),
            bytes: read(self.bytes, [UNLIMITED.bytes, UNLIMITED_LONG.bytes]),
            age: self.age,
        }
    }

    /// Converts to a policy that a version 1 group accepts.
    pub(crate) fn for_first(self) -> Self {
        self.to_first(UNLIMITED)
    }

    /// Replaces "unlimited" with stand-in limits. An explicit limit that equals a stand-in is reduced by one,
    /// so that it is not read back as unlimited.
    fn to_first(self, unlimited: Self) -> Self {
        let written = |bound: u64, unlimited: u64, reserved: [u64; 2]| match bound {
            u64::MAX => unlimited,
            bound => bound - u64::from(reserved.contains(&bound)),
        };
        Self {
            entries: written(self.entries, unlimited.entries, [UNLIMITED.entries, UNLIMITED_LONG.entries]),
            bytes: written(self.bytes, unlimited.bytes, [UNLIMITED.bytes, UNLIMITED_LONG.bytes]),
            age: self.age,
        }
    }
}

impl Objects {
    /// Returns the group's current version.
    pub const fn version(&self) -> GroupVersion {
        self.version
    }

    /// Checks that the group's version supports `request`.
    ///
    /// # Errors
    /// [`Refusal::Version`]. The request must then not be proposed, since older members would skip it.
    pub(crate) fn check_version(&self, request: &Request) -> Result<(), Refusal> {
        let needed = request.version();
        let present = self.version;
        if needed <= present { Ok(()) } else { Err(Refusal::Version { needed, present }) }
    }

    pub(super) fn raise_version(&mut self, version: GroupVersion) {
        if version > self.version && version <= GroupVersion::NEWEST {
            if self.version == GroupVersion::FIRST {
                // Turn the stand-in limits into truly unlimited ones.
                for log in self.logs.by_name.values_mut() {
                    log.retention = log.retention.without_stand_ins();
                }
            }
            self.version = version;
        }
    }

    /// Returns whether a log would benefit from version 2, because it has an age limit or is unlimited and
    /// long.
    pub(crate) fn wants_version(&self) -> bool {
        self.version == GroupVersion::FIRST
            && self.logs.by_name.iter().any(|(name, log)| log.retention.age.is_some() || self.is_long(name))
    }

    /// Returns whether version 1 would soon trim a log that is meant to be unlimited.
    fn is_long(&self, log: &LogName) -> bool {
        let Some(log) = self.logs.by_name.get(log).filter(|_| self.version == GroupVersion::FIRST) else {
            return false;
        };
        let Retention { entries, bytes, .. } = log.retention;
        let meant = log.retention.without_stand_ins();
        let retained = log.next.0 - log.first.0;
        (meant.entries == u64::MAX && retained >= entries / LONG_LOG_DIVISOR)
            || (meant.bytes == u64::MAX && log.bytes >= bytes / LONG_LOG_DIVISOR)
    }

    /// Returns whether the group must be upgraded, or `request` adapted to the group's version, before it is
    /// proposed.
    pub(crate) fn needs_preparation(&self, request: &Request) -> bool {
        match request {
            Request::Append { log, .. } => self.version == GroupVersion::FIRST && self.is_long(log),
            Request::Retain { .. } => self.version == GroupVersion::FIRST,
            other => other.version() > self.version,
        }
    }

    /// Adapts `request` to the group's current version.
    pub(crate) fn adapt(&self, request: Request) -> Request {
        match request {
            Request::Retain { log, retention } if self.version == GroupVersion::FIRST => {
                let is_short = |log: &Log| {
                    log.next.0 - log.first.0 < UNLIMITED.entries / LONG_LOG_DIVISOR
                        && log.bytes < UNLIMITED.bytes / LONG_LOG_DIVISOR
                };
                let is_short = self.logs.by_name.get(&log).is_none_or(is_short);
                let unlimited = if is_short { UNLIMITED } else { UNLIMITED_LONG };
                Request::Retain { log, retention: retention.to_first(unlimited) }
            }
            other => other,
        }
    }

    /// Returns the request that raises a long log's stand-in limits, unless they are already raised.
    pub(crate) fn lengthened(&self, log: &LogName) -> Option<Request> {
        let present = self.logs.by_name.get(log)?.retention;
        let retention = present.without_stand_ins().to_first(UNLIMITED_LONG);
        (retention != present).then(|| Request::Retain { log: log.clone(), retention })
    }
}
