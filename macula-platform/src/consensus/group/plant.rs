//! What tests plant: bugs, to see that they would notice, and a release that knows less.

/// What is wrong with a node's coordination.
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub))]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plant {
    /// A lease is counted from the answer to a keep-alive, not from before it was sent.
    LeaseFromReply,
    /// A leader answers questions without making sure that it still leads.
    ReadWithoutRound,
    /// A leader answers keep-alives without making sure that it still leads.
    KeepWithoutRound,
    /// The node knows no version of a group but the first, as the first release.
    FirstVersion,
}
