//! The [`Cache`] of one node, as its calls use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use macula_proto::{Clock, Gate, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use crate::client::cache::{Cache, Question, Room};
use crate::{Caching, CallRequest, Reply, RpcConfig, RpcMetrics};

/// The answers that a node keeps.
pub(crate) struct KeptAnswers {
    cache: Mutex<Cache>,
    /// How many there are, for calls that would look in vain.
    count: AtomicUsize,
    age_max: Duration,
    by_default: Caching,
    clock: Arc<dyn Clock>,
    metrics: Arc<RpcMetrics>,
    gate: Arc<dyn Gate>,
    /// By which generation of the gate the answers were got.
    heeded: AtomicU64,
}

/// A call whose answer may be kept.
pub(crate) struct Asked {
    at: Timestamp,
    /// What the gate's answers were then.
    generation: u64,
}

impl KeptAnswers {
    pub(crate) fn new(
        config: &RpcConfig,
        clock: Arc<dyn Clock>,
        metrics: Arc<RpcMetrics>,
        gate: Arc<dyn Gate>,
    ) -> Self {
        let room = Room { entries: config.answers_max, bytes: config.answers_bytes_max };
        Self {
            cache: Mutex::new(Cache::new(room)),
            count: AtomicUsize::new(0),
            age_max: config.answers_age_max,
            by_default: config.caching,
            clock,
            metrics,
            heeded: AtomicU64::new(gate.generation()),
            gate,
        }
    }

    /// Whoever names a node wants its answer, not that of whoever was asked last.
    fn caching(&self, request: &CallRequest) -> Caching {
        let asked_for = request.caching.unwrap_or(self.by_default);
        if request.target.is_some() { Caching::Off } else { asked_for }
    }

    /// Whether there is any answer that such a call could get.
    pub(crate) fn may_answer(&self, request: &CallRequest) -> bool {
        self.caching(request) == Caching::On && self.count.load(Ordering::Relaxed) > 0
    }

    /// How to keep the answer to a call that began `now`.
    pub(crate) fn asked(&self, request: &CallRequest, now: Timestamp) -> Option<Asked> {
        (self.caching(request) != Caching::Off).then(|| Asked { at: now, generation: self.gate.generation() })
    }

    /// An answer that is kept, or how to keep the one to come. `now` is when the call began.
    pub(crate) fn look_up(&self, request: &CallRequest, now: Timestamp) -> Result<Reply, Option<Asked>> {
        if self.may_answer(request) {
            let (mut cache, _) = self.allowed();
            let kept = cache.get(&Question::of(request), now);
            self.show(&cache);
            if let Some(reply) = kept {
                self.metrics.cache_hits.inc();
                return Ok(reply);
            }
        }
        Err(self.asked(request, now))
    }

    /// Keeps an answer for as long as its provider says, if it does, and at most as long as this node allows.
    pub(crate) fn keep(
        &self,
        request: &CallRequest,
        asked: Option<Asked>,
        reply: &Reply,
        good_for: Option<Duration>,
    ) {
        let (Some(asked), Some(good_for)) = (asked, good_for) else { return };
        let (mut cache, generation) = self.allowed();
        let good_for = good_for.min(self.age_max);
        if asked.generation == generation
            && let Some(evicted) =
                cache.put(Question::of(request), reply, asked.at, good_for, self.clock.now())
        {
            self.metrics.cache_stored.inc();
            self.metrics.cache_evicted.inc_by(evicted);
        }
        self.show(&cache);
    }

    /// What was answered since the gate last changed its mind, and the generation since then. Of what is older, this node may not be allowed
    /// to ask for it any more, or the provider to answer.
    fn allowed(&self) -> (MutexGuard<'_, Cache>, u64) {
        let mut cache = self.cache.lock();
        let generation = self.gate.generation();
        if self.heeded.swap(generation, Ordering::Relaxed) != generation {
            cache.clear();
        }
        (cache, generation)
    }

    /// Forgets what is no longer good.
    pub(crate) fn expire(&self) {
        let mut cache = self.cache.lock();
        cache.expire(self.clock.now());
        self.show(&cache);
    }

    fn show(&self, cache: &Cache) {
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
    fn answers_are_good_until_the_rules_change() {
        let rules = Arc::new(Rules(AtomicU64::new(1)));
        let clock = Arc::new(SystemClock::default());
        let kept = KeptAnswers::new(&RpcConfig::default(), clock.clone(), Arc::default(), rules.clone());
        let request = CallRequest::new("text.echo".parse().unwrap()).caching(Caching::On);
        let call = |meanwhile: &dyn Fn()| match kept.look_up(&request, clock.now()) {
            Ok(_) => true,
            Err(asked) => {
                meanwhile();
                kept.keep(&request, asked, &"hi".into(), Some(Duration::from_secs(60)));
                false
            }
        };
        let change = || _ = rules.0.fetch_add(1, Ordering::Relaxed);
        change();
        assert_eq!([call(&|| ()), call(&|| ())], [false, true], "they changed before the first call");
        change();
        assert_eq!([call(&change), call(&|| ())], [false, false], "they changed during the call");
        assert!(call(&|| ()));
    }
}
