//! Kademlia configuration.

use std::time::Duration;

/// Parameters of a Kademlia node. The defaults are suitable for production.
#[derive(Clone, Debug)]
pub struct KademliaConfig {
    /// Bucket size and replication factor. Must be at least 1. With the default of 20 (Maymounkov &
    /// Mazières), it is very unlikely that all holders of a record fail within one republish interval.
    pub k: usize,
    /// Initial number of concurrent requests per lookup. Defaults to 3.
    pub alpha: usize,
    /// Maximum number of concurrent requests per lookup, used once responses stop yielding closer nodes. At
    /// that point only the k closest nodes remain to be queried, and querying them in parallel saves round
    /// trips. Defaults to 10.
    pub alpha_max: usize,
    /// Maximum time that a lookup waits for a peer before also querying the next one. The delay is shorter if
    /// peers usually respond faster. Defaults to 500 ms.
    pub hedge_max: Duration,
    /// Timeout for a request, including dialling, after which the peer is considered failed. Defaults to 3 s,
    /// which is shorter than a publisher's lookup timeout.
    pub request_timeout: Duration,
    /// Timeout for a store request. It is shorter than other timeouts because the peer has just responded and
    /// the announcer is waiting. Defaults to 2 s.
    pub store_timeout: Duration,
    /// Number of disjoint lookup paths used to find, announce and watch, from 1 to 8. Each path contributes
    /// some of the k closest nodes, so a lookup succeeds even if an attacker controls some of the paths.
    /// Multiple paths cost about twice as much as a single one. Use 1 (the default) if nodes trust each
    /// other, and 4 otherwise.
    pub paths: usize,
    /// Time after which a lookup returns its partial result. Defaults to 15 s.
    pub lookup_timeout: Duration,
    /// Maximum number of requests per lookup. Defaults to 200.
    pub lookup_requests_max: usize,
    /// Maximum length of a referral chain. Longer chains are assumed to be fabricated. Defaults to 16.
    pub hops_max: u32,
    /// Number of identical, complete responses after which `find` returns without waiting for all k holders.
    /// Defaults to 3.
    pub agree: usize,
    /// Maximum number of concurrent background lookups (refresh, republish and watch renewal). Defaults to 8.
    pub background_max: usize,
    /// Time to live of a record that is not republished, up to 48 h. Defaults to 1 h.
    pub record_ttl: Duration,
    /// Interval at which a node republishes its records. Defaults to 20 min, a third of
    /// [`record_ttl`](Self::record_ttl), so that two consecutive failures are tolerated.
    pub republish_interval: Duration,
    /// Interval at which a watch repeats its lookup and renews its registration. Defaults to 30 s. A private member
    /// renews only every 8 min if its holders report the changes that it has missed.
    pub cache_ttl: Duration,
    /// Time after which a holder drops a watch that was not renewed. Defaults to 60 s, twice
    /// [`cache_ttl`](Self::cache_ttl).
    pub watch_lapse: Duration,
    /// Number of nodes closest to a key with which a watch is registered. This is lower than k because each
    /// of these nodes is queried once per [`cache_ttl`](Self::cache_ttl) and pushes every change. A change is
    /// missed only if all of them fail between two renewals. Defaults to 8.
    pub watch_holders: usize,
    /// How long a holder waits for watchers to acknowledge a change before responding to a store request.
    /// Defaults to 500 ms.
    pub notify_timeout: Duration,
    /// Time without a lookup after which a bucket is refreshed. Defaults to 15 min.
    pub refresh_interval: Duration,
    /// Idle time after which a contact may be probed. When a new contact arrives at a full bucket, the least
    /// recently seen contact is probed if it has been idle for at least this long. Defaults to 60 s.
    pub probe_after: Duration,
    /// Per-subnet limits for the routing table and for lookups.
    pub subnets: SubnetLimits,
    /// Limits on the records and watches held for other nodes.
    pub quotas: Quotas,
    /// Random identifier of this process instance, or 0 if unset. Records from earlier instances are
    /// discarded (see [`Kademlia::set_peer_instance`](super::Kademlia::set_peer_instance)).
    pub life: u64,
}

impl Default for KademliaConfig {
    fn default() -> Self {
        Self {
            k: 20,
            alpha: 3,
            alpha_max: 10,
            hedge_max: Duration::from_millis(500),
            request_timeout: Duration::from_secs(3),
            store_timeout: Duration::from_secs(2),
            paths: 1,
            lookup_timeout: Duration::from_secs(15),
            lookup_requests_max: 200,
            hops_max: 16,
            agree: 3,
            background_max: 8,
            record_ttl: Duration::from_hours(1),
            republish_interval: Duration::from_mins(20),
            cache_ttl: Duration::from_secs(30),
            watch_lapse: Duration::from_mins(1),
            watch_holders: 8,
            notify_timeout: Duration::from_millis(500),
            refresh_interval: Duration::from_mins(15),
            probe_after: Duration::from_mins(1),
            subnets: SubnetLimits::default(),
            quotas: Quotas::default(),
            life: 0,
        }
    }
}

/// Limits on the contacts from one subnet (IPv4 /24 or IPv6 /48) in the routing table and in a lookup.
///
/// Node ids are free to generate but addresses are not, so these limits keep the owner of one subnet from
/// mounting an eclipse attack. Loopback, private and link-local addresses are exempt by default, because all
/// nodes on a LAN share one subnet and these addresses are not routable on the internet.
#[derive(Clone, Copy, Debug)]
pub struct SubnetLimits {
    /// Maximum number of contacts per subnet in the whole table. Defaults to 10.
    pub table_max: usize,
    /// Maximum number of contacts per subnet in one bucket. Defaults to 2.
    pub bucket_max: usize,
    /// Maximum number of contacts per subnet that one lookup queries, not counting failed queries. The
    /// default of 4 ensures that Sybil nodes from one subnet make up only a small share of the k closest
    /// nodes.
    pub lookup_max: usize,
    /// Whether loopback addresses are exempt. Defaults to `true`.
    pub exempt_loopback: bool,
    /// Whether private and link-local addresses (RFC 1918, RFC 3927, RFC 4193, RFC 4291) are exempt. Defaults
    /// to `true`.
    pub exempt_private: bool,
}

impl SubnetLimits {
    /// Returns the default limits, scaled to allow `table_max` contacts per subnet in the table. For a mesh
    /// within one public subnet, pass its number of nodes.
    pub fn of_table(table_max: usize) -> Self {
        let part = |of_ten: usize| (table_max * of_ten).div_ceil(10).max(1);
        Self { table_max, bucket_max: part(2), lookup_max: part(4), ..Self::default() }
    }
}

impl Default for SubnetLimits {
    fn default() -> Self {
        Self { table_max: 10, bucket_max: 2, lookup_max: 4, exempt_loopback: true, exempt_private: true }
    }
}

/// Limits on the records and watches that a node holds for other nodes.
#[derive(Clone, Copy, Debug)]
pub struct Quotas {
    /// Maximum number of records per key. Defaults to 1,000.
    pub per_key: usize,
    /// Maximum number of records per announcer. A node announces one record for each procedure it serves and
    /// each topic it subscribes to. This quota does not stop an attacker, which can generate any number of
    /// ids; the subnet quotas do. Defaults to 50,000, a quarter of the store.
    pub per_announcer: usize,
    /// Maximum number of records per key from one subnet, as defined by [`SubnetLimits`]. Defaults to 200, a
    /// fifth of `per_key`.
    pub per_key_and_subnet: usize,
    /// Maximum number of records from one subnet. Defaults to 20,000, a tenth of the store.
    pub per_subnet: usize,
    /// Maximum total number of records. Defaults to 200,000.
    pub records: usize,
    /// Maximum total size of the records in bytes, including signatures. Defaults to 64 MiB.
    pub bytes: usize,
    /// Maximum number of records under one key for which a lookup returns the complete set. If a key has
    /// more, a random sample is returned. Defaults to 1,000, equal to `per_key`, so that a publisher sees
    /// every subscriber.
    pub answer_records: usize,
    /// Maximum number of watchers per key, extended by one per private member. Defaults to 512.
    pub watchers_per_key: usize,
    /// Maximum number of keys watched by one peer. Defaults to 32,768, since a publisher caches 10,000 topics
    /// and watches about three keys for each.
    pub watches_per_peer: usize,
    /// Maximum total number of watches, extended by 256 per private member. Defaults to 100,000.
    pub watches: usize,
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            per_key: 1_000,
            per_announcer: 50_000,
            per_key_and_subnet: 200,
            per_subnet: 20_000,
            records: 200_000,
            bytes: 64 << 20,
            answer_records: 1_000,
            watchers_per_key: 512,
            watches_per_peer: 32_768,
            watches: 100_000,
        }
    }
}
