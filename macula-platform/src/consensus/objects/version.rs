//! The version of a group: by which rules its members apply commands.
//!
//! ```text
//!   version 1 ── every member has said that it knows version 2, and something needs it ──▶ version 2
//! ```
//!
//! All members have to come to the same result, also while some of them run an older release. So a command decides when the rules
//! change, and members that do not know the new ones are let in no more.

use std::fmt;

use super::answer::Refusal;
use super::command::{Request, Retention};
use super::log::Log;
use super::machine::Objects;
use super::names::LogName;

/// By which rules a group's members apply commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupVersion(pub u32);

impl GroupVersion {
    /// Where every group begins.
    pub const FIRST: Self = Self(1);

    /// What this release knows: logs without a limit, or with an exact number of entries, ages that no leap of a clock adds to, and appends
    /// with a fencing token.
    pub const NEWEST: Self = Self(2);
}

impl Default for GroupVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for GroupVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Version 1 knows no log without limits: there these bounds stand for none.
pub(super) const UNLIMITED: Retention = Retention { entries: 1_000_000, bytes: 64 << 20, age: None };

/// And these, for a log that gets long while some member cannot go on to the next version: the largest that several logs may have.
const UNLIMITED_LONG: Retention = Retention { entries: 100_000_000, bytes: (4 << 30) - 1, age: None };

/// A log without limits is long once it has this part of what version 1 keeps of it.
const PART_OF_LONG: u64 = 4;

impl Retention {
    /// What a bound of version 1 means.
    pub(super) fn meant_in_first(self) -> Self {
        let read = |bound, unlimited: [u64; 2]| if unlimited.contains(&bound) { u64::MAX } else { bound };
        Self {
            entries: read(self.entries, [UNLIMITED.entries, UNLIMITED_LONG.entries]),
            bytes: read(self.bytes, [UNLIMITED.bytes, UNLIMITED_LONG.bytes]),
            age: self.age,
        }
    }

    /// The same for a group that may be of version 1.
    pub(crate) fn for_first(self) -> Self {
        self.to_first(UNLIMITED)
    }

    /// The same for a group of version 1. What is given and stands for no limit there is one less.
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
    /// By which rules commands are applied.
    pub const fn version(&self) -> GroupVersion {
        self.version
    }

    /// Whether the members know a request.
    ///
    /// # Errors
    /// [`Refusal::Version`]. It must not get into the log then, as some would pass over it.
    pub(crate) fn check_version(&self, request: &Request) -> Result<(), Refusal> {
        let needed = request.version();
        let present = self.version;
        if needed <= present { Ok(()) } else { Err(Refusal::Version { needed, present }) }
    }

    pub(super) fn raise_version(&mut self, version: GroupVersion) {
        if version > self.version && version <= GroupVersion::NEWEST {
            self.version = version;
            // The bounds that stood for no limit are none from now on.
            for log in self.logs.by_name.values_mut() {
                log.retention = log.retention.meant_in_first();
            }
        }
    }

    /// Whether there is something that the next version does better: entries that get old, or a log without limits that gets long.
    pub(crate) fn wants_version(&self) -> bool {
        self.version < GroupVersion::NEWEST
            && self.logs.by_name.iter().any(|(name, log)| log.retention.age.is_some() || self.is_long(name))
    }

    /// Whether version 1 would soon remove entries of a log that nobody limited.
    fn is_long(&self, log: &LogName) -> bool {
        let Some(log) = self.logs.by_name.get(log).filter(|_| self.version == GroupVersion::FIRST) else {
            return false;
        };
        let Retention { entries, bytes, .. } = log.retention;
        let meant = log.retention.meant_in_first();
        let kept = log.next.0 - log.first.0;
        (meant.entries == u64::MAX && kept >= entries / PART_OF_LONG)
            || (meant.bytes == u64::MAX && log.bytes >= bytes / PART_OF_LONG)
    }

    /// Whether the next version does a request better, or this one cannot do it as it is.
    pub(crate) fn has_to_prepare(&self, request: &Request) -> bool {
        self.version < GroupVersion::NEWEST
            && match request {
                Request::Append { log, .. } => self.is_long(log),
                Request::Retain { .. } => true,
                other => other.version() > self.version,
            }
    }

    /// A request as the present version has it.
    pub(crate) fn adapt(&self, request: Request) -> Request {
        match request {
            Request::Retain { log, retention } if self.version == GroupVersion::FIRST => {
                let is_short = |log: &Log| {
                    log.next.0 - log.first.0 < UNLIMITED.entries / PART_OF_LONG
                        && log.bytes < UNLIMITED.bytes / PART_OF_LONG
                };
                let is_short = self.logs.by_name.get(&log).is_none_or(is_short);
                let unlimited = if is_short { UNLIMITED } else { UNLIMITED_LONG };
                Request::Retain { log, retention: retention.to_first(unlimited) }
            }
            other => other,
        }
    }

    /// Has the members keep more of a log that gets long, as far as version 1 can.
    pub(crate) fn lengthened(&self, log: &LogName) -> Option<Request> {
        let present = self.logs.by_name.get(log)?.retention;
        let retention = present.meant_in_first().to_first(UNLIMITED_LONG);
        (retention != present).then(|| Request::Retain { log: log.clone(), retention })
    }
}
