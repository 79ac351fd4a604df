//! Configuration of an [`Rpc`](crate::Rpc).

use std::time::Duration;

use tokio::runtime::Handle;

use crate::{Caching, Strategy};

/// RPC settings for one node.
#[derive(Clone, Debug)]
pub struct RpcConfig {
    /// Timeout for calls that do not set one. Default 5 s.
    pub timeout: Duration,
    /// Maximum run time of a handler, regardless of the caller's timeout. Default 1 h.
    pub timeout_max: Duration,
    /// Strategy for calls that do not set one. Default [`Strategy::LocalFirst`].
    pub strategy: Strategy,
    /// Number of providers that may refuse a call before it fails. At least 1.
    ///
    /// The default of 3 is enough to get past a provider that is shutting down, without spreading one
    /// caller's load across the mesh. Unreachable providers do not count, but at most 16 providers are tried
    /// in total.
    pub attempts_max: usize,
    /// Connection timeout when other providers remain to be tried, or when the provider is suspected or dead.
    /// It is capped at half of the call's remaining time. Default 2 s.
    pub connect_wait_max: Duration,
    /// Maximum number of concurrent handlers for one caller, across all procedures. At least 1. Default
    /// 1,024.
    ///
    /// The limit for all callers together is twice this value, so that one caller cannot lock out the others.
    /// Each handler holds at most its request, four response parts and four request parts.
    pub handlers_max: u32,
    /// Maximum number of procedures whose providers are watched. The least recently called one is evicted
    /// first. At least 1. Default 1,024.
    pub cache_max: usize,
    /// Idle time after which a procedure's providers are no longer watched. Default 5 min.
    pub cache_ttl: Duration,
    /// Cache mode for calls that do not set one. Default [`Caching::On`].
    pub caching: Caching,
    /// Maximum number of cached replies. The least recently used one is evicted first. Default 1,024.
    pub answers_max: usize,
    /// Maximum total size of cached replies and their requests, in bytes. An entry larger than an eighth of
    /// this is not cached. Default 8 MiB.
    pub answers_bytes_max: usize,
    /// Maximum age of a cached reply, regardless of what its provider allows. This limits the effect of a
    /// dishonest provider. Default 5 min.
    pub answers_age_max: Duration,
    /// Time for which a failed provider is tried last. It doubles with each consecutive failure. Default 1 s.
    pub penalty: Duration,
    /// Upper limit of the penalty. Default 30 s.
    pub penalty_max: Duration,
    /// Seed for random provider selection. Use a different seed on each node.
    pub seed: u64,
    /// The runtime that runs handlers. Default `None`, which uses the runtime that receives the call. If
    /// this runtime ends, later handlers run on a spare thread.
    pub handlers_on: Option<Handle>,
}

impl Default for RpcConfig {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            timeout_max: Duration::from_secs(3600),
            strategy: Strategy::LocalFirst,
            attempts_max: 3,
            connect_wait_max: Duration::from_secs(2),
            handlers_max: 1024,
            cache_max: 1024,
            cache_ttl: Duration::from_secs(300),
            caching: Caching::On,
            answers_max: 1024,
            answers_bytes_max: 8 * 1024 * 1024,
            answers_age_max: Duration::from_secs(300),
            penalty: Duration::from_secs(1),
            penalty_max: Duration::from_secs(30),
            seed: 0,
            handlers_on: None,
        }
    }
}
