//! Deliberate bugs that verify that the checker detects violations.

use clap::ValueEnum;

use crate::faults::Fault;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Bug {
    /// Writes are reported as synced at once, and reach the disk within a second
    SkipFsync,
    /// The resource accepts every token
    IgnoreFence,
    /// A lease starts when the keep-alive is answered, not when it is sent
    LeaseFromReply,
    /// A leader answers reads without confirming its leadership
    ReadWithoutRound,
    /// A leader answers keep-alives without confirming its leadership
    KeepWithoutRound,
}

impl Bug {
    /// Returns the fault that exposes this bug.
    pub(crate) const fn exposed_by(self) -> Fault {
        match self {
            Self::SkipFsync => Fault::Kill,
            Self::IgnoreFence => Fault::Stop,
            Self::LeaseFromReply => Fault::Late,
            Self::ReadWithoutRound | Self::KeepWithoutRound => Fault::Partition,
        }
    }

    /// Returns the corresponding switch in the library, unless the bug is implemented in this harness.
    pub(crate) const fn in_product(self) -> Option<macula_platform::CoordinationBug> {
        match self {
            Self::SkipFsync | Self::IgnoreFence => None,
            Self::LeaseFromReply => Some(macula_platform::CoordinationBug::LeaseFromReply),
            Self::ReadWithoutRound => Some(macula_platform::CoordinationBug::ReadWithoutRound),
            Self::KeepWithoutRound => Some(macula_platform::CoordinationBug::KeepWithoutRound),
        }
    }
}
