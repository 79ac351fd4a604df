//! Ordering of SRV records by priority and weight (RFC 2782).

use std::net::IpAddr;

use rand::{Rng, RngExt};

/// One SRV record from a DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SrvRecord {
    /// Targets with a lower priority value are tried first.
    pub(super) priority: u16,
    /// Relative chance of being tried first among targets of equal priority.
    pub(super) weight: u16,
    pub(super) port: u16,
    /// Host name without the trailing dot. An empty name means that the service is unavailable.
    pub(super) target: String,
    /// The target's addresses from the response's additional section, which servers may omit.
    pub(super) addrs: Vec<IpAddr>,
}

/// Sorts records by priority, and shuffles those of equal priority by weight to spread the load.
pub(super) fn order_records(mut records: Vec<SrvRecord>, rng: &mut impl Rng) -> Vec<SrvRecord> {
    // Records of weight 0 sort first, so they are selected only if the random number is 0.
    macula_proto::sort::by_key(&mut records, |record| (record.priority, record.weight));
    let mut ordered = Vec::with_capacity(records.len());
    while let Some(first) = records.first() {
        let priority = first.priority;
        let equals = records.partition_point(|record| record.priority == priority);
        let total: u64 = records[..equals].iter().map(|record| u64::from(record.weight)).sum();
        let drawn = rng.random_range(0..=total);
        let mut sum = 0;
        let is_drawn = |record: &SrvRecord| {
            sum += u64::from(record.weight);
            sum >= drawn
        };
        let at = records[..equals].iter().position(is_drawn).unwrap_or(0);
        ordered.push(records.remove(at));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    fn record(priority: u16, weight: u16, port: u16) -> SrvRecord {
        SrvRecord { priority, weight, port, target: "seed.example".into(), addrs: Vec::new() }
    }

    #[test]
    fn selection_is_proportional_to_weight() {
        let records = [record(1, 0, 0), record(1, 10, 1), record(1, 30, 2), record(0, 0, 3)];
        let mut rng = StdRng::seed_from_u64(1);
        let mut firsts = [0; 3];
        for _ in 0..4_100 {
            let order = order_records(records.to_vec(), &mut rng);
            assert_eq!(order[0].port, 3, "priority comes before weight");
            firsts[usize::from(order[1].port)] += 1;
        }
        let [none, ten, thirty] = firsts;
        assert!((50..=150).contains(&none), "one in 41 by chance: {none}");
        assert!((900..=1_100).contains(&ten) && (2_850..=3_150).contains(&thirty), "{ten} and {thirty}");
    }

    proptest! {
        #[test]
        fn ordering_keeps_all_records_sorted_by_priority(raw: Vec<(u16, u16, u16)>, seed: u64) {
            let records: Vec<_> = raw.iter().map(|(priority, weight, port)| record(*priority, *weight, *port)).collect();
            let order = order_records(records.clone(), &mut StdRng::seed_from_u64(seed));
            prop_assert!(order.is_sorted_by_key(|record| record.priority));
            let sorted = |mut records: Vec<SrvRecord>| {
                records.sort_by_key(|record| (record.priority, record.weight, record.port));
                records
            };
            prop_assert_eq!(sorted(order), sorted(records));
        }
    }
}
