//! Deliberate misbehaviour, to verify that each kind of fault and check can reveal a bug.
//!
//! These change a node's settings, files or operator behind the checker's back, so the product needs no code for them.

use clap::ValueEnum;

use super::plan::DeploymentFault;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum PlantedBug {
    /// Sites export all their topics
    LeakTopics,
    /// Sites drop their backlog for a server that they cannot reach
    DropBacklog,
    /// Acknowledgements cross the uplink
    WaitForUplink,
    /// Nodes are certain of a wrong clock
    TrustClock,
    /// Messages never expire
    IgnoreExpiry,
    /// Wills are not published
    ForgetWill,
    /// A node that starts on a full disk deletes its outbox
    EraseOutbox,
    /// New boards do not enforce the policy
    SkipPolicy,
    /// A replacement board gets another site's scope
    WrongScope,
    /// Retiring a site revokes another one
    RetireOther,
    /// A restored node does not report its losses
    HideLosses,
    /// Gateways delete a delivered backlog only after later messages
    DeleteLate,
}

impl PlantedBug {
    pub(super) const fn revealing_faults(self) -> &'static [DeploymentFault] {
        use DeploymentFault::*;
        match self {
            Self::LeakTopics | Self::ForgetWill | Self::IgnoreExpiry => &[Cut],
            Self::DropBacklog => &[Flap],
            Self::WaitForUplink => &[Slow, Lossy],
            Self::TrustClock => &[Clock, ClockAtStart],
            Self::EraseOutbox => &[FullAtStart, Cut],
            Self::SkipPolicy => &[Join],
            Self::WrongScope => &[Replace],
            Self::RetireOther => &[Retire],
            Self::HideLosses => &[Restore],
            Self::DeleteLate => &[CrashAfterBacklog],
        }
    }
}
