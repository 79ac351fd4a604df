//! Which referrals a lookup follows first.
//!
//! Any node can invent any number of contacts that are closer to a key than all real ones, and each of them costs a
//! request and a timeout. If most referrals of a node do not answer, it loses its credit: contacts that only such nodes
//! refer to are asked last. An honest node refers to contacts that answered it, so this seldom happens to it; and if it
//! does, others refer to the same contacts.

use std::collections::BTreeMap;

use macula_proto::NodeId;

/// Number of silent referrals before a referrer can lose its credit.
const SILENT_MIN: u32 = 3;

/// The results of each node's referrals, within one lookup.
#[derive(Debug, Default)]
pub(super) struct Credit(BTreeMap<NodeId, Referrals>);

#[derive(Clone, Copy, Debug, Default)]
struct Referrals {
    answered: u32,
    silent: u32,
}

impl Credit {
    /// Notes that a contact to which these nodes referred is slow or has failed.
    pub(super) fn silent(&mut self, referrers: &[NodeId]) {
        for referrer in referrers {
            self.0.entry(*referrer).or_default().silent += 1;
        }
    }

    /// Notes that a contact to which these nodes referred has answered, perhaps after it had counted as silent.
    pub(super) fn answered(&mut self, referrers: &[NodeId], was_silent: bool) {
        for referrer in referrers {
            let tally = self.0.entry(*referrer).or_default();
            tally.answered += 1;
            tally.silent -= u32::from(was_silent && tally.silent > 0);
        }
    }

    /// Whether one of these referrers has credit, so that the contact is asked early. A contact from this node's own
    /// table needs no referrer.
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
    fn whose_referrals_are_silent_loses_credit_and_gets_it_back() {
        let mut credit = Credit::default();
        let liar = id(1);
        let honest = id(2);
        assert!(credit.is_good(&[]) && credit.is_good(&[liar]));
        for _ in 0..SILENT_MIN {
            assert!(credit.is_good(&[liar]));
            credit.silent(&[liar]);
        }
        assert!(!credit.is_good(&[liar]));
        assert!(credit.is_good(&[liar, honest]), "one good word is enough");
        credit.answered(&[liar], true);
        assert!(credit.is_good(&[liar]), "it was only slow");
    }

    #[test]
    fn some_dead_contacts_cost_nobody_its_credit() {
        let mut credit = Credit::default();
        for _ in 0..20 {
            credit.answered(&[id(1)], false);
            credit.answered(&[id(1)], false);
            credit.silent(&[id(1)]);
            assert!(credit.is_good(&[id(1)]));
        }
    }
}
