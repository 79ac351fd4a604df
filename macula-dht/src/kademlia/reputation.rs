//! Tracks the quality of each node's referrals during a lookup.
//!
//! A node can invent any number of contacts that are closer to a key than all real ones, and each fake
//! contact costs a request and a timeout. A node is therefore distrusted once most of the contacts that it
//! referred fail to respond. Contacts referred only by distrusted nodes are queried last. Honest nodes refer
//! only contacts that responded to them, so they are rarely distrusted. If one is, other nodes usually refer
//! the same contacts.

use std::collections::BTreeMap;

use macula_proto::NodeId;

/// Minimum number of unresponsive referrals before a referrer can be distrusted.
const SILENT_MIN: u32 = 3;

/// Referral outcomes per referrer within one lookup.
#[derive(Debug, Default)]
pub(super) struct ReferrerReputation(BTreeMap<NodeId, Referrals>);

#[derive(Clone, Copy, Debug, Default)]
struct Referrals {
    answered: u32,
    silent: u32,
}

impl ReferrerReputation {
    /// Records that a contact referred by `referrers` is slow or has failed.
    pub(super) fn silent(&mut self, referrers: &[NodeId]) {
        for referrer in referrers {
            self.0.entry(*referrer).or_default().silent += 1;
        }
    }

    /// Records that a contact referred by `referrers` responded. If `was_silent` is set, also reverts the
    /// earlier call to [`silent`](Self::silent) for that contact.
    pub(super) fn answered(&mut self, referrers: &[NodeId], was_silent: bool) {
        for referrer in referrers {
            let tally = self.0.entry(*referrer).or_default();
            tally.answered += 1;
            tally.silent -= u32::from(was_silent && tally.silent > 0);
        }
    }

    /// Returns whether any of `referrers` is trusted. Contacts from the local routing table have no referrers
    /// and are always trusted.
    pub(super) fn is_good(&self, referrers: &[NodeId]) -> bool {
        let trusts = |referrer: &NodeId| {
            self.0
                .get(referrer)
                .is_none_or(|tally| tally.silent < SILENT_MIN || tally.silent < tally.answered)
        };
        referrers.is_empty() || referrers.iter().any(trusts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    #[test]
    fn referrer_loses_and_regains_trust() {
        let mut reputation = ReferrerReputation::default();
        let liar = id(1);
        let honest = id(2);
        assert!(reputation.is_good(&[]) && reputation.is_good(&[liar]));
        for _ in 0..SILENT_MIN {
            assert!(reputation.is_good(&[liar]));
            reputation.silent(&[liar]);
        }
        assert!(!reputation.is_good(&[liar]));
        assert!(reputation.is_good(&[liar, honest]), "one trusted referrer is enough");
        reputation.answered(&[liar], true);
        assert!(reputation.is_good(&[liar]), "a late response should restore trust");
    }

    #[test]
    fn occasional_dead_referrals_keep_trust() {
        let mut reputation = ReferrerReputation::default();
        for _ in 0..20 {
            reputation.answered(&[id(1)], false);
            reputation.answered(&[id(1)], false);
            reputation.silent(&[id(1)]);
            assert!(reputation.is_good(&[id(1)]));
        }
    }
}
