//! An LRU cache of replies that providers have marked as cacheable.
//!
//! The cache is bounded in entries and bytes, and takes time as a parameter. A reply's age counts from the
//! start of its call, so it is never served longer after its handler ran than the provider allowed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::Timestamp;

use crate::server::registry::Procedure;
use crate::{CallRequest, Headers, Reply};

/// Approximate memory overhead of an entry, in addition to the request and the reply.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// An entry larger than `1 / SHARE_MAX` of the capacity is not cached, because it would evict too many
/// others.
const SHARE_MAX: usize = 8;

/// Distributed tracing headers. They do not affect the reply and are excluded from the key.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// The capacity of the cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    pub(crate) entries: usize,
    /// Total size of requests and replies.
    pub(crate) bytes: usize,
}

/// The parts of a request that its reply may depend on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CacheKey {
    procedure: Procedure,
    payload: Bytes,
    content_type: String,
    headers: Headers,
    user: Option<Arc<str>>,
}

/// Cached replies by request.
#[derive(Debug)]
pub(crate) struct Cache {
    entries: BTreeMap<Arc<CacheKey>, CacheEntry>,
    /// Keys in order of last use.
    uses: BTreeMap<u64, Arc<CacheKey>>,
    next_use: u64,
    bytes: usize,
    capacity: Capacity,
}

#[derive(Debug)]
struct CacheEntry {
    reply: Reply,
    started: Timestamp,
    expires: Timestamp,
    used: u64,
    bytes: usize,
}

impl CacheKey {
    pub(crate) fn of(request: &CallRequest) -> Self {
        let mut headers = request.headers.clone();
        headers.retain(|name, _| !TRACE_HEADERS.contains(&name.as_str()));
        Self {
            procedure: Procedure { realm: request.realm.clone(), name: request.procedure.clone() },
            payload: request.payload.clone(),
            content_type: request.content_type.clone(),
            headers,
            user: request.user.clone(),
        }
    }

    fn bytes(&self) -> usize {
        self.payload.len() + self.content_type.len() + bytes_of(&self.headers)
    }
}

impl Cache {
    pub(crate) const fn new(capacity: Capacity) -> Self {
        Self { entries: BTreeMap::new(), uses: BTreeMap::new(), next_use: 0, bytes: 0, capacity }
    }

    /// Returns the cached reply with its age, unless it has expired.
    pub(crate) fn get(&mut self, key: &CacheKey, now: Timestamp) -> Option<Reply> {
        let entry = self.entries.get_mut(key)?;
        if entry.expires <= now {
            self.remove(key);
            return None;
        }
        if let Some(key) = self.uses.remove(&entry.used) {
            entry.used = self.next_use;
            self.uses.insert(self.next_use, key);
            self.next_use += 1;
        }
        Some(Reply { age: Some(now - entry.started), ..entry.reply.clone() })
    }

    /// Caches the reply to a call that started at `started`, replacing any earlier one. Returns the number of
    /// evicted entries, or `None` if the reply was not cached.
    pub(crate) fn put(
        &mut self,
        key: CacheKey,
        reply: &Reply,
        started: Timestamp,
        ttl: Duration,
        now: Timestamp,
    ) -> Option<u64> {
        self.remove(&key);
        let expires = started + ttl;
        let bytes = ENTRY_OVERHEAD_BYTES
            + key.bytes()
            + reply.payload.len()
            + reply.content_type.len()
            + bytes_of(&reply.headers);
        if expires <= now || bytes > self.capacity.bytes / SHARE_MAX || self.capacity.entries == 0 {
            return None;
        }
        let mut evicted = 0;
        while self.bytes + bytes > self.capacity.bytes || self.entries.len() >= self.capacity.entries {
            let oldest = self.uses.first_key_value().map(|(_, key)| key.clone())?;
            self.remove(&oldest);
            evicted += 1;
        }
        let key = Arc::new(key);
        let entry = CacheEntry { reply: reply.clone(), started, expires, used: self.next_use, bytes };
        self.uses.insert(self.next_use, key.clone());
        self.entries.insert(key, entry);
        self.next_use += 1;
        self.bytes += bytes;
        Some(evicted)
    }

    /// Removes expired entries.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        let expired: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.expires <= now).collect();
        let expired: Vec<_> = expired.into_iter().map(|(key, _)| key.clone()).collect();
        expired.iter().for_each(|key| self.remove(key));
    }

    pub(crate) fn clear(&mut self) {
        *self = Self { next_use: self.next_use, ..Self::new(self.capacity) };
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total size of the entries.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    fn remove(&mut self, key: &CacheKey) {
        if let Some(entry) = self.entries.remove(key) {
            self.uses.remove(&entry.used);
            self.bytes -= entry.bytes;
        }
    }
}

fn bytes_of(headers: &Headers) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CAPACITY: Capacity = Capacity { entries: 4, bytes: 40_000 };
    const MINUTE: Duration = Duration::from_secs(60);

    fn at(secs: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(secs))
    }

    fn key(payload: &str) -> CacheKey {
        CacheKey::of(&CallRequest::new("p".parse().unwrap()).payload(payload.to_owned()))
    }

    #[test]
    fn ttl_counts_from_the_start_of_the_call() {
        let mut cache = Cache::new(CAPACITY);
        assert_eq!(cache.put(key("a"), &"1".into(), at(10), MINUTE, at(15)), Some(0));
        let entry = cache.get(&key("a"), at(69)).unwrap();
        assert_eq!((entry.payload.as_ref(), entry.age), (&b"1"[..], Some(Duration::from_secs(59))));
        assert_eq!(cache.get(&key("a"), at(70)), None);
        assert_eq!((cache.len(), cache.bytes()), (0, 0));
        assert_eq!(cache.put(key("a"), &"1".into(), at(10), MINUTE, at(70)), None, "already expired");
    }

    #[test]
    fn key_covers_every_part_of_the_request() {
        let base = || CallRequest::new("p".parse().unwrap()).payload("x");
        let others = [
            base().realm("other".parse().unwrap()),
            CallRequest::new("q".parse().unwrap()).payload("x"),
            base().payload("y"),
            base().content_type("text/plain"),
            base().header("as", "admin"),
        ];
        let mut cache = Cache::new(CAPACITY);
        cache.put(CacheKey::of(&base()), &"1".into(), at(0), MINUTE, at(0));
        for other in others {
            assert_eq!(cache.get(&CacheKey::of(&other), at(1)), None, "{other:?}");
        }
        assert!(
            cache.get(&CacheKey::of(&base().timeout(MINUTE)), at(1)).is_some(),
            "the timeout is not part of the key"
        );
    }

    #[test]
    fn lru_entry_is_evicted_and_oversized_entry_is_rejected() {
        let mut cache = Cache::new(CAPACITY);
        for name in ["a", "b", "c", "d"] {
            cache.put(key(name), &"1".into(), at(0), MINUTE, at(0));
        }
        assert!(cache.get(&key("a"), at(1)).is_some());
        assert_eq!(cache.put(key("e"), &"1".into(), at(1), MINUTE, at(1)), Some(1));
        assert_eq!(cache.get(&key("b"), at(1)), None);
        assert!(cache.get(&key("a"), at(1)).is_some());
        let huge = Reply::new(vec![0; 5_001]);
        assert_eq!(cache.put(key("f"), &huge, at(1), MINUTE, at(1)), None);
        assert_eq!(cache.len(), 4);
        cache.expire(at(61));
        assert_eq!((cache.len(), cache.bytes()), (0, 0));
    }

    proptest! {
        #[test]
        fn cache_matches_model_and_respects_capacity(
            steps in prop::collection::vec((0u8..9, 0usize..6_000, 0u64..20, any::<bool>()), 1..60)
        ) {
            let mut cache = Cache::new(CAPACITY);
            let mut model = BTreeMap::new();
            for (now, (name, bytes, ttl, puts)) in steps.into_iter().enumerate() {
                let now = at(now as u64);
                let name = name.to_string();
                if puts {
                    let reply = Reply::new(vec![1; bytes]);
                    let ttl = Duration::from_secs(ttl);
                    cache.put(key(&name), &reply, now, ttl, now);
                    model.insert(name, (bytes, now + ttl));
                } else if let Some(reply) = cache.get(&key(&name), now) {
                    let (bytes, expires) = model[&name];
                    prop_assert!(reply.payload.len() == bytes && now < expires);
                }
                prop_assert!(cache.len() <= CAPACITY.entries && cache.bytes() <= CAPACITY.bytes);
                prop_assert_eq!(cache.uses.len(), cache.entries.len());
                prop_assert_eq!(cache.entries.values().map(|entry| entry.bytes).sum::<usize>(), cache.bytes());
            }
        }
    }
}
