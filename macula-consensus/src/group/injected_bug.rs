//! Deliberate bugs, used to check that the tests detect them, and emulation of an older release.

/// A bug that a test injects into a node's coordination.
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub))]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinationBug {
    /// The lease is counted from the keep-alive's reply instead of from its send time.
    LeaseFromReply,
    /// The leader serves reads without confirming its leadership.
    ReadWithoutRound,
    /// The leader answers keep-alives without confirming its leadership.
    KeepWithoutRound,
    /// The node supports only the first group version, like the first release.
    FirstVersion,
}
