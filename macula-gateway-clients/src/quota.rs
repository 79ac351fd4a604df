//! Limits on the resources that clients share.
//!
//! Each resource has a total limit. A user may take `gateway.user_share_percent` of the capacity that other
//! users leave free, so a busy user can use most of the gateway without locking out the next one. The same
//! rule divides a user's sessions between its addresses.

use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use macula::config::GatewaySection;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

/// Number of persistent sessions allowed for each of `gateway.clients_max`.
const SESSIONS_PER_CLIENT: u64 = 10;

/// Number of `gateway.subscriptions_max` for which one watch is allowed, since a watch takes far more memory.
const SUBSCRIPTIONS_PER_WATCH: u64 = 50;
const WATCHES_MIN: u64 = 2_000;

/// Number of leases that a node can hold for others, and of logs that its group lets it create.
const LEASES_MAX: u64 = 768;
const LOGS_MAX: u64 = 200;

/// Disk space per appended byte, at worst.
const LOG_DISK_FACTOR: u64 = 4;

/// Limit of appended bytes on a node that does not store the logs. It is never reached.
const REMOTE_LOG_BYTES_MAX: u64 = 1 << 50;

/// Approximate memory size of a pending request without its payload.
const REQUEST_BYTES: u64 = 4 << 10;
/// Lower bound of the limit for all pending requests.
const REQUEST_TOTAL_BYTES_MIN: u64 = 32 << 20;

/// How long `health` reports a refusal, and the interval between log lines about refusals.
pub const REFUSAL_REPORTED_FOR: Duration = Duration::from_secs(60);

/// A resource that clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Connections,
    /// Sessions that outlive their connection. The others are bounded by the number of connections.
    Sessions,
    Subscriptions,
    /// A message counts once in the total, and once per queue for the users whose queues hold it.
    QueueBytes,
    /// Messages that did not fit into their queue in memory.
    QueueDiskBytes,
    /// Streams of shared objects, elections and logs. Each also counts as a subscription.
    Watches,
    /// Locks and candidacies, granted or not.
    Leases,
    Logs,
    /// The total includes the objects that no client has written.
    StateBytes,
    /// Calls, and operations on shared state and logs, that await their result.
    RequestBytes,
    /// Entries that clients have appended to logs.
    LogBytes,
}

/// All quotas of a gateway.
pub struct Quotas {
    pub connections: Quota,
    pub sessions: Quota,
    pub subscriptions: Quota,
    pub queue_bytes: Quota,
    pub queue_disk_bytes: Quota,
    pub watches: Quota,
    pub leases: Quota,
    pub logs: Quota,
    pub state_bytes: Quota,
    pub request_bytes: Quota,
    pub log_bytes: Quota,
}

/// The limit and usage of one resource.
pub struct Quota {
    total: Arc<Account>,
    accounts: Mutex<HashMap<Holder, Weak<Account>>>,
}

/// The usage of one resource by one [`Holder`].
#[derive(Debug)]
pub struct Account {
    pool: Arc<Pool>,
    holder: Holder,
    parent: Option<Arc<Self>>,
    used: AtomicU64,
}

/// An amount charged to an account until this value is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    amount: AtomicU64,
}

/// A request that was refused because it would exceed a quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exceeded {
    resource: Resource,
    holder: Holder,
    used: u64,
    limit: u64,
}

/// The owner of an account.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Holder {
    Gateway,
    User(Arc<str>),
    Address(Arc<str>, IpAddr),
}

/// State shared by all accounts of one resource.
#[derive(Debug)]
struct Pool {
    resource: Resource,
    max: AtomicU64,
    share_percent: AtomicU64,
    refused: Counter,
    /// The first refusal of the current reporting period.
    refusal: Mutex<Option<(Instant, Exceeded)>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    resource: &'static str,
}

impl Quotas {
    pub fn new(config: &GatewaySection) -> Arc<Self> {
        let quotas = Self {
            connections: Quota::new(Resource::Connections),
            sessions: Quota::new(Resource::Sessions),
            subscriptions: Quota::new(Resource::Subscriptions),
            queue_bytes: Quota::new(Resource::QueueBytes),
            queue_disk_bytes: Quota::new(Resource::QueueDiskBytes),
            watches: Quota::new(Resource::Watches),
            leases: Quota::new(Resource::Leases),
            logs: Quota::new(Resource::Logs),
            state_bytes: Quota::new(Resource::StateBytes),
            request_bytes: Quota::new(Resource::RequestBytes),
            log_bytes: Quota::new(Resource::LogBytes),
        };
        quotas.measure_log_space(None);
        quotas.configure(config, true);
        Arc::new(quotas)
    }

    /// Applies the configured limits. Existing charges remain, even if they exceed the new limits.
    ///
    /// Connections are only reserved for other users if `has_several_users` is set.
    pub fn configure(&self, config: &GatewaySection, has_several_users: bool) {
        let share = config.user_share_percent as u64;
        let clients = config.clients_max as u64;
        self.connections.configure(clients, if has_several_users { share } else { 100 });
        self.sessions.configure(clients * SESSIONS_PER_CLIENT, share);
        self.subscriptions.configure(config.subscriptions_max as u64, share);
        self.queue_bytes.configure(config.queue_total_bytes_max as u64, share);
        self.queue_disk_bytes.configure(config.queue_disk_bytes_max as u64, share);
        self.watches
            .configure(WATCHES_MIN.max(config.subscriptions_max as u64 / SUBSCRIPTIONS_PER_WATCH), share);
        self.leases.configure(LEASES_MAX, share);
        self.logs.configure(LOGS_MAX, share);
        self.log_bytes.configure(self.log_bytes.total.limit(), share);
        self.request_bytes.configure(REQUEST_TOTAL_BYTES_MIN.max(config.queue_total_bytes_max as u64), share);
    }

    /// Limits appended bytes to the space that other data leaves in `directory`, if this node stores the logs there.
    pub fn measure_log_space(&self, directory: Option<&Path>) {
        let total = &self.log_bytes.total;
        let space =
            directory.and_then(|directory| macula_storage::disk_space(&directory.join("groups.redb")).ok());
        let free_bytes =
            space.filter(|space| space.total_bytes > 0).map_or(u64::MAX, |space| space.free_bytes);
        total.pool.max.store(
            total.used().saturating_add(free_bytes / LOG_DISK_FACTOR).min(REMOTE_LOG_BYTES_MAX),
            Relaxed,
        );
    }

    pub fn of(&self, resource: Resource) -> &Quota {
        self.all()[resource as usize]
    }

    /// Charges a user for a watch.
    pub fn watch(&self, user: &Arc<str>) -> Result<[Charge; 2], Exceeded> {
        Ok([self.subscriptions.user(user).try_charge(1)?, self.watches.user(user).try_charge(1)?])
    }

    /// Charges a user for a pending request.
    pub fn request(&self, user: &Arc<str>, payload_bytes: usize) -> Result<Charge, Exceeded> {
        self.request_bytes.user(user).try_charge(REQUEST_BYTES + payload_bytes as u64)
    }

    /// Returns a message and a fix for each quota that is nearly exhausted or refused something recently.
    pub fn warnings(&self) -> impl Iterator<Item = (String, String)> {
        self.all().into_iter().filter_map(Quota::warning)
    }

    pub fn register(&self, registry: &mut Registry) {
        let used = Family::<Labels, Gauge>::default();
        let used_by_user = Family::<Labels, Gauge>::default();
        let limit = Family::<Labels, Gauge>::default();
        let refused = Family::<Labels, Counter>::default();
        for quota in self.all() {
            let total = &quota.total;
            let labels = Labels { resource: total.pool.resource.label() };
            let largest = quota.largest_user().map_or(0, |user| user.used());
            used.get_or_create(&labels).set(total.used().cast_signed());
            used_by_user.get_or_create(&labels).set(largest.cast_signed());
            limit.get_or_create(&labels).set(total.limit().cast_signed());
            refused.get_or_create(&labels).inc_by(total.pool.refused.get());
        }
        registry.register("gateway_quota_used", "Usage of a resource by all clients", used);
        registry.register("gateway_quota_user_used", "Usage of a resource by its largest user", used_by_user);
        registry.register("gateway_quota_limit", "Limit of a resource for all clients together", limit);
        registry.register("gateway_quota_refused", "Requests and messages that exceeded a quota", refused);
    }

    /// Returns the quotas in the order of [`Resource`].
    const fn all(&self) -> [&Quota; 11] {
        [
            &self.connections,
            &self.sessions,
            &self.subscriptions,
            &self.queue_bytes,
            &self.queue_disk_bytes,
            &self.watches,
            &self.leases,
            &self.logs,
            &self.state_bytes,
            &self.request_bytes,
            &self.log_bytes,
        ]
    }
}

impl Quota {
    pub fn new(resource: Resource) -> Self {
        let pool = Pool {
            resource,
            max: AtomicU64::new(0),
            share_percent: AtomicU64::new(100),
            refused: Counter::default(),
            refusal: Mutex::default(),
        };
        let total =
            Account { pool: Arc::new(pool), holder: Holder::Gateway, parent: None, used: AtomicU64::new(0) };
        Self { total: Arc::new(total), accounts: Mutex::default() }
    }

    pub fn configure(&self, max: u64, share_percent: u64) {
        self.total.pool.max.store(max, Relaxed);
        self.total.pool.share_percent.store(share_percent, Relaxed);
    }

    /// Returns the account of the whole gateway.
    pub const fn total(&self) -> &Arc<Account> {
        &self.total
    }

    /// Returns the account of a user.
    pub fn user(&self, user: &Arc<str>) -> Arc<Account> {
        self.account(Holder::User(user.clone()), self.total.clone())
    }

    /// Returns the account of a user's clients at one address.
    pub fn address(&self, user: &Arc<str>, from: IpAddr) -> Arc<Account> {
        self.account(Holder::Address(user.clone(), macula_http::source(from)), self.user(user))
    }

    fn account(&self, holder: Holder, parent: Arc<Account>) -> Arc<Account> {
        let mut accounts = self.accounts.lock();
        if let Some(account) = accounts.get(&holder).and_then(Weak::upgrade) {
            return account;
        }
        if accounts.len() == accounts.capacity() {
            accounts.retain(|_, account| account.strong_count() > 0);
        }
        let account = Arc::new(Account {
            pool: parent.pool.clone(),
            holder: holder.clone(),
            parent: Some(parent),
            used: AtomicU64::new(0),
        });
        accounts.insert(holder, Arc::downgrade(&account));
        account
    }

    /// Returns the sum of the users' charges.
    pub fn used_by_users(&self) -> u64 {
        let accounts = self.accounts.lock();
        let users = accounts.iter().filter(|(holder, _)| matches!(holder, Holder::User(_)));
        users.filter_map(|(_, account)| Some(account.upgrade()?.used.load(Relaxed))).sum()
    }

    fn largest_user(&self) -> Option<Arc<Account>> {
        let accounts = self.accounts.lock();
        let users = accounts.iter().filter(|(holder, _)| matches!(holder, Holder::User(_)));
        users.filter_map(|(_, account)| account.upgrade()).max_by_key(|account| account.used())
    }

    pub(crate) fn warning(&self) -> Option<(String, String)> {
        let resource = self.total.pool.resource;
        let is_nearly_full = |account: &Arc<Account>| {
            account.used() > 0
                && resource
                    .warning_percent()
                    .is_some_and(|percent| account.used() * 100 >= account.limit() * percent)
        };
        let crowded = self.largest_user().into_iter().chain([self.total.clone()]).find(is_nearly_full);
        let refusal = self.total.pool.refusal.lock().clone();
        let message = match (refusal.filter(|(at, _)| at.elapsed() < REFUSAL_REPORTED_FOR), crowded) {
            (Some((_, exceeded)), _) => format!("a limit was reached in the last minute: {exceeded}"),
            (None, Some(account)) => format!("a limit is close: {}", account.usage(account.limit())),
            (None, None) => return None,
        };
        Some((message, resource.advice().to_owned()))
    }
}

impl Account {
    /// Charges `amount` if the limit allows it.
    pub fn try_charge(self: &Arc<Self>, amount: u64) -> Result<Charge, Exceeded> {
        self.check(amount, 100)?;
        Ok(self.charge(amount))
    }

    /// Charges `amount` regardless of the limit.
    pub fn charge(self: &Arc<Self>, amount: u64) -> Charge {
        let charge = Charge { account: self.clone(), amount: AtomicU64::new(0) };
        charge.add(amount);
        charge
    }

    /// Returns whether `amount` more would stay within the limit.
    pub fn has_room(&self, amount: u64) -> bool {
        self.used() + amount <= self.limit()
    }

    /// Checks that `amount` more would stay within `percent` of the limit. A refusal is counted and logged.
    pub fn check(&self, amount: u64, percent: u64) -> Result<(), Exceeded> {
        let limit = self.limit() * percent / 100;
        if self.used() + amount <= limit {
            return Ok(());
        }
        // Report the outermost full account, because that is the limit to raise.
        let ancestors = std::iter::successors(self.parent.as_deref(), |account| account.parent.as_deref());
        let exceeded = match ancestors.filter(|account| account.used() + amount > account.limit()).last() {
            Some(account) => account.usage(account.limit()),
            None => self.usage(limit),
        };
        self.pool.refused.inc();
        let mut refusal = self.pool.refusal.lock();
        if refusal.as_ref().is_none_or(|(at, _)| at.elapsed() >= REFUSAL_REPORTED_FOR) {
            tracing::warn!("a limit is reached: {exceeded}; further refusals are not logged for a minute");
            *refusal = Some((Instant::now(), exceeded.clone()));
        }
        Err(exceeded)
    }

    /// Returns the usage, capped at the parent's. Shared messages can otherwise add up to more than the
    /// total.
    pub fn used(&self) -> u64 {
        let used = self.used.load(Relaxed);
        self.parent.as_ref().map_or(used, |parent| used.min(parent.used()))
    }

    /// Returns the holder's share of the parent's limit, after subtracting the usage of other holders.
    pub fn limit(&self) -> u64 {
        let Some(parent) = &self.parent else { return self.pool.max.load(Relaxed) };
        let others = parent.used().saturating_sub(self.used());
        let room = parent.limit().saturating_sub(others);
        // Allow at least one unit, so that rounding down does not make the last one unusable.
        (room * self.pool.share_percent.load(Relaxed) / 100).max(room.min(1))
    }

    fn usage(&self, limit: u64) -> Exceeded {
        Exceeded { resource: self.pool.resource, holder: self.holder.clone(), used: self.used(), limit }
    }

    /// Returns the accounts to which a charge on this one applies.
    fn booked(&self) -> impl Iterator<Item = &Self> {
        let adds_up = !matches!(self.pool.resource, Resource::QueueBytes | Resource::StateBytes);
        std::iter::successors(Some(self), move |account| account.parent.as_deref().filter(|_| adds_up))
    }
}

impl Charge {
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    pub fn add(&self, amount: u64) {
        self.amount.fetch_add(amount, Relaxed);
        for account in self.account.booked() {
            account.used.fetch_add(amount, Relaxed);
        }
    }

    /// Releases part of the charge.
    pub fn subtract(&self, amount: u64) {
        self.amount.fetch_sub(amount, Relaxed);
        for account in self.account.booked() {
            account.used.fetch_sub(amount, Relaxed);
        }
    }

    /// Returns the name of the charged user, or nothing for a charge on the total.
    pub fn user(&self) -> &str {
        match &self.account.holder {
            Holder::Gateway => "",
            Holder::User(user) | Holder::Address(user, _) => user,
        }
    }

    pub fn amount(&self) -> u64 {
        self.amount.load(Relaxed)
    }

    pub fn set(&self, amount: u64) {
        self.subtract(self.amount());
        self.add(amount);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.subtract(self.amount());
    }
}

impl Exceeded {
    /// Returns a summary for MQTT's reason string.
    pub const fn summary(&self) -> &'static str {
        match (self.resource, &self.holder) {
            (Resource::Connections, Holder::Gateway) => "the gateway has too many connections",
            (Resource::Connections, _) => "this user has too many connections",
            (_, Holder::Gateway) => "the gateway has too many persistent sessions",
            (_, Holder::User(_)) => "this user has too many persistent sessions",
            (_, Holder::Address(..)) => "this user has too many persistent sessions from this address",
        }
    }
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.holder {
            Holder::Gateway => f.write_str("the gateway")?,
            Holder::User(user) => write!(f, "the user `{}`", user.escape_debug())?,
            Holder::Address(user, from) => write!(f, "the user `{}` at {from}", user.escape_debug())?,
        }
        let Self { resource, used, limit, .. } = self;
        write!(f, " has {used} of at most {limit} {} ({}", resource.unit(), resource.origin())?;
        if self.holder != Holder::Gateway {
            f.write_str(", `gateway.user_share_percent`")?;
        }
        f.write_str(")")
    }
}

impl std::error::Error for Exceeded {}

impl Resource {
    pub const fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sessions => "sessions",
            Self::Subscriptions => "subscriptions",
            Self::QueueBytes => "queue_bytes",
            Self::QueueDiskBytes => "queue_disk_bytes",
            Self::Watches => "watches",
            Self::Leases => "leases",
            Self::Logs => "logs",
            Self::StateBytes => "state_bytes",
            Self::RequestBytes => "request_bytes",
            Self::LogBytes => "log_bytes",
        }
    }

    const fn unit(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sessions => "persistent sessions",
            Self::Subscriptions => "subscriptions",
            Self::QueueBytes => "bytes of queued messages",
            Self::QueueDiskBytes => "bytes of queued messages on disk, of which one session may use half",
            Self::Watches => "watches",
            Self::Leases => "locks and candidacies",
            Self::Logs => "logs",
            Self::StateBytes => "bytes of shared state",
            Self::RequestBytes => "bytes of pending requests",
            Self::LogBytes => "bytes of log entries",
        }
    }

    /// Returns the source of the limit.
    const fn origin(self) -> &'static str {
        match self {
            Self::Connections | Self::Sessions => "`gateway.clients_max`",
            Self::Subscriptions | Self::Watches => "`gateway.subscriptions_max`",
            Self::QueueBytes | Self::RequestBytes => "`gateway.queue_total_bytes_max`",
            Self::QueueDiskBytes => "`gateway.queue_disk_bytes_max`",
            Self::StateBytes => "`state.memory_max`",
            Self::Leases | Self::Logs => "the limit per node",
            Self::LogBytes => "the free disk space",
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Leases => {
                "find the client with `macula_ctl lock list` and `macula_ctl clients`, and stop it"
            }
            Self::Logs => "delete some of the logs in `macula_ctl log list`",
            Self::LogBytes => {
                "delete entries with `macula_ctl log retain` or `log delete`, or free some space"
            }
            Self::StateBytes => {
                "delete some of the objects in `macula_ctl state list`, or raise the limit; expired values count for \
                 several more minutes, and the tombstones of deleted ones for 30 days"
            }
            _ => {
                "raise the limit, or find the client with `macula_ctl clients` and remove it with \
                 `macula_ctl clients disconnect USER --client ID --forget`"
            }
        }
    }

    /// Returns the usage at which `health` warns. It is lower for queues because long offline queues stop
    /// growing at 75 %.
    const fn warning_percent(self) -> Option<u64> {
        match self {
            Self::QueueBytes => Some(60),
            // The gateway learns of deleted logs and entries only at the limit.
            Self::Logs | Self::LogBytes => None,
            _ => Some(80),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(max: u64) -> Quota {
        let quota = Quota::new(Resource::Sessions);
        quota.configure(max, 90);
        quota
    }

    fn fill(account: &Arc<Account>) -> Vec<Charge> {
        std::iter::from_fn(|| account.try_charge(1).ok()).collect()
    }

    #[test]
    fn each_greedy_user_leaves_room_for_the_next() {
        let quota = quota(1_000);
        let held = ["a", "b", "c", "d", "e"].map(|user| fill(&quota.user(&user.into())));
        assert_eq!(held.each_ref().map(Vec::len), [900, 90, 9, 1, 0]);
        let refused = quota.user(&"e".into()).try_charge(1).unwrap_err().to_string();
        assert_eq!(
            refused,
            "the gateway has 1000 of at most 1000 persistent sessions (`gateway.clients_max`)"
        );
        drop(held);
        assert_eq!(quota.total().used(), 0);
    }

    #[test]
    fn one_address_leaves_room_for_other_devices_of_its_user() {
        let quota = quota(1_000);
        let at = |from: &str| quota.address(&"house".into(), from.parse().unwrap());
        let greedy = fill(&at("192.0.2.1"));
        assert_eq!(greedy.len(), 810);
        assert_eq!(fill(&at("192.0.2.2")).len(), 81);
    }

    #[test]
    fn the_warning_comes_before_the_first_refusal_and_names_the_user() {
        let quota = quota(100);
        let charge = quota.user(&"anna".into()).charge(71);
        assert_eq!(quota.warning(), None);
        charge.set(72);
        let (message, _) = quota.warning().unwrap();
        assert!(message.contains("`anna` has 72 of at most 90 persistent sessions"), "{message}");
        assert!(charge.account().try_charge(19).is_err());
        drop(charge);
        assert!(quota.warning().unwrap().0.contains("in the last minute"));
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_is_reported_for_one_minute() {
        let quota = quota(1);
        assert!(quota.total().try_charge(2).is_err());
        assert!(quota.warning().is_some());
        tokio::time::advance(REFUSAL_REPORTED_FOR).await;
        assert_eq!(quota.warning(), None);
    }
}
