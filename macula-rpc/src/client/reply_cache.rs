//! A node's reply cache, which adds locking, metrics and policy invalidation to [`Cache`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use macula_proto::{Clock, Gate, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use crate::client::cache::{Cache, CacheKey, Capacity};
use crate::{Caching, CallRequest, Reply, RpcConfig, RpcMetrics};

/// The reply cache of one node.
pub(crate) struct ReplyCache {
    cache: Mutex<Cache>,
    /// Number of entries, so that calls can skip the lock when the cache is empty.
    count: AtomicUsize,
    age_max: Duration,
    default_mode: Caching,
    clock: Arc<dyn Clock>,
    metrics: Arc<RpcMetrics>,
    gate: Arc<dyn Gate>,
    /// The gate generation under which the cached replies were obtained.
    generation: AtomicU64,
}

/// The state at the start of a call, which is needed to cache its reply.
pub(crate) struct CacheTicket {
    at: Timestamp,
    /// The gate generation at the start of the call.
    generation: u64,
}

impl ReplyCache {
    pub(crate) fn new(
        config: &RpcConfig,
        clock: Arc<dyn Clock>,
        metrics: Arc<RpcMetrics>,
        gate: Arc<dyn Gate>,
    ) -> Self {
        let capacity = Capacity { entries: config.answers_max, bytes: config.answers_bytes_max };
        Self {
            cache: Mutex::new(Cache::new(capacity)),
            count: AtomicUsize::new(0),
            age_max: config.answers_age_max,
            default_mode: config.caching,
            clock,
            metrics,
            generation: AtomicU64::new(gate.generation()),
            gate,
        }
    }

    /// Returns the cache mode. Calls to a specific node bypass the cache, which may hold another node's
    /// reply.
    fn caching(&self, request: &CallRequest) -> Caching {
        let mode = request.caching.unwrap_or(self.default_mode);
        if request.target.is_some() { Caching::Off } else { mode }
    }

    /// Returns whether the cache could contain a reply for this request.
    pub(crate) fn may_answer(&self, request: &CallRequest) -> bool {
        self.caching(request) == Caching::On && self.count.load(Ordering::Relaxed) > 0
    }

    /// Returns the ticket for a call that starts at `now`, or `None` if its reply must not be cached.
    pub(crate) fn ticket(&self, request: &CallRequest, now: Timestamp) -> Option<CacheTicket> {
        (self.caching(request) != Caching::Off)
            .then(|| CacheTicket { at: now, generation: self.gate.generation() })
    }

    /// Returns the cached reply, or on a miss the ticket for caching the new one. `now` is the start of the
    /// call.
    pub(crate) fn look_up(
        &self,
        request: &CallRequest,
        now: Timestamp,
    ) -> Result<Reply, Option<CacheTicket>> {
        if self.may_answer(request) {
            let (mut cache, _) = self.lock_current();
            let cached = cache.get(&CacheKey::of(request), now);
            self.update_gauges(&cache);
            if let Some(reply) = cached {
                self.metrics.cache_hits.inc();
                return Ok(reply);
            }
        }
        Err(self.ticket(request, now))
    }

    /// Caches a reply for the duration that its provider allows, capped by the node's own limit.
    pub(crate) fn store(
        &self,
        request: &CallRequest,
        ticket: Option<CacheTicket>,
        reply: &Reply,
        ttl: Option<Duration>,
    ) {
        let (Some(ticket), Some(ttl)) = (ticket, ttl) else { return };
        let (mut cache, generation) = self.lock_current();
        let ttl = ttl.min(self.age_max);
        if ticket.generation == generation
            && let Some(evicted) = cache.put(CacheKey::of(request), reply, ticket.at, ttl, self.clock.now())
        {
            self.metrics.cache_stored.inc();
            self.metrics.cache_evicted.inc_by(evicted);
        }
        self.update_gauges(&cache);
    }

    /// Locks the cache and returns it with the current gate generation. Clears it first if the policy has
    /// changed, because the caller or the provider may no longer be authorized.
    fn lock_current(&self) -> (MutexGuard<'_, Cache>, u64) {
        let mut cache = self.cache.lock();
        let generation = self.gate.generation();
        if self.generation.swap(generation, Ordering::Relaxed) != generation {
            cache.clear();
        }
        (cache, generation)
    }

    /// Removes expired entries.
    pub(crate) fn expire(&self) {
        let mut cache = self.cache.lock();
        cache.expire(self.clock.now());
        self.update_gauges(&cache);
    }

    fn update_gauges(&self, cache: &Cache) {
        self.count.store(cache.len(), Ordering::Relaxed);
        self.metrics.cache_entries.set(cache.len() as i64);
        self.metrics.cache_bytes.set(cache.bytes() as i64);
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Access, Forbidden, SystemClock};

    use super::*;

    struct Rules(AtomicU64);

    impl Gate for Rules {
        fn check(&self, _: Access<'_>) -> Result<(), Forbidden> {
            Ok(())
        }

        fn generation(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn policy_change_clears_the_cache() {
        let rules = Arc::new(Rules(AtomicU64::new(1)));
        let clock = Arc::new(SystemClock::default());
        let reply_cache =
            ReplyCache::new(&RpcConfig::default(), clock.clone(), Arc::default(), rules.clone());
        let request = CallRequest::new("text.echo".parse().unwrap()).caching(Caching::On);
        let call = |meanwhile: &dyn Fn()| match reply_cache.look_up(&request, clock.now()) {
            Ok(_) => true,
            Err(ticket) => {
                meanwhile();
                reply_cache.store(&request, ticket, &"hi".into(), Some(Duration::from_secs(60)));
                false
            }
        };
        let change = || _ = rules.0.fetch_add(1, Ordering::Relaxed);
        change();
        assert_eq!([call(&|| ()), call(&|| ())], [false, true], "policy changed before the first call");
        change();
        assert_eq!([call(&change), call(&|| ())], [false, false], "policy changed during the call");
        assert!(call(&|| ()));
    }
}
