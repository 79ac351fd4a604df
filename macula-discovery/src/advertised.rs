//! Operator-configured advertised addresses, and resolution of their host names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use macula_proto::{Backoff, Events, report};
use macula_transport::tasks::TaskSet;
use macula_transport::{find_ticket, is_global};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::resolver::resolve_host;
use crate::seed::{is_host_name, normalize};
use crate::{Seed, SeedError};

/// Maximum number of host names that a member publishes.
pub const HOSTS_MAX: usize = 2;

/// Interval between lookups. Dynamic DNS services typically publish records with this TTL.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Delay after the first failed lookup, which doubles up to [`REFRESH_INTERVAL`]. A node often starts before
/// the machine's resolver works.
const RETRY_MIN: Duration = Duration::from_secs(1);

/// Timeout for resolving one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// A host name or IP address at which peers can reach a node. The port defaults to the node's own, or
/// to the mapped port for a public IPv4 address.
///
/// ```
/// use macula_discovery::AdvertisedAddr;
///
/// let addr: AdvertisedAddr = "Home.example.org".parse()?;
/// assert_eq!((addr.host(), addr.port()), ("home.example.org", None));
/// assert_eq!("[2001:db8::1]:4000".parse::<AdvertisedAddr>()?.port(), Some(4000));
/// # Ok::<(), macula_discovery::SeedError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedAddr {
    host: String,
    port: Option<u16>,
}

impl AdvertisedAddr {
    /// Returns the host name, or the IP address without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the IP address, or `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Returns the port, if one was given.
    pub fn port(&self) -> Option<u16> {
        self.port
    }
}

impl FromStr for AdvertisedAddr {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        // A ticket may be a valid host name, and must never be sent to a DNS server.
        if find_ticket(text).is_some() {
            return Err(SeedError::Ticket);
        }
        if let Ok(addr) = text.parse::<SocketAddr>()
            && addr.port() != 0
        {
            return Ok(Self { host: addr.ip().to_string(), port: Some(addr.port()) });
        }
        let bracketed = || text.strip_prefix('[')?.strip_suffix(']')?.parse::<Ipv6Addr>().ok();
        if let Some(ip) = text.parse::<IpAddr>().ok().or_else(|| bracketed().map(IpAddr::V6)) {
            return Ok(Self { host: ip.to_string(), port: None });
        }
        if is_host_name(text) {
            return Ok(Self { host: normalize(text), port: None });
        }
        let seed: Seed = text.parse()?;
        Ok(Self { host: seed.host().into(), port: Some(seed.port()) })
    }
}

/// Keeps a node's advertised socket addresses in sync with a list of [`AdvertisedAddr`]s.
///
/// IP addresses take effect at once. Host names are resolved by [`run`](Self::run), and keep their last good
/// answer while lookups fail.
pub struct Advertiser {
    listen: SocketAddr,
    apply: Box<dyn Fn(Vec<SocketAddr>) + Send + Sync>,
    events: Events,
    state: Mutex<State>,
    changed: Notify,
    hosts: watch::Sender<Vec<Seed>>,
}

#[derive(Debug, Default)]
struct State {
    entries: Vec<AdvertisedAddr>,
    /// The host names among `entries`.
    names: BTreeMap<String, NameState>,
    mapped_port: Option<u16>,
}

#[derive(Debug, Default)]
struct NameState {
    /// The last good answer.
    ips: BTreeSet<IpAddr>,
    is_failing: bool,
}

impl Advertiser {
    /// Creates an advertiser for a node that is bound to `listen`. `apply` receives the complete list of
    /// addresses whenever it may have changed, and must not call back into the advertiser.
    pub fn new(
        listen: SocketAddr,
        events: Events,
        apply: impl Fn(Vec<SocketAddr>) + Send + Sync + 'static,
    ) -> Self {
        Self {
            listen,
            apply: Box::new(apply),
            events,
            state: Mutex::default(),
            changed: Notify::new(),
            hosts: watch::Sender::default(),
        }
    }

    /// Replaces the entries. A name that was already listed keeps its addresses.
    pub fn set(&self, entries: Vec<AdvertisedAddr>) {
        let mut state = self.state.lock();
        let mut known = std::mem::take(&mut state.names);
        for entry in entries.iter().filter(|entry| entry.ip().is_none()) {
            let name = known.remove(&entry.host).unwrap_or_default();
            state.names.entry(entry.host.clone()).or_insert(name);
        }
        state.entries = entries;
        self.publish(&state);
        self.changed.notify_one();
    }

    /// Sets the external port of the node's port mapping. Entries without a port use it for their public IPv4
    /// addresses, which are the ones that lead through the router's NAT.
    pub fn set_mapped_port(&self, port: Option<u16>) {
        let mut state = self.state.lock();
        state.mapped_port = port;
        self.publish(&state);
    }

    /// Subscribes to the first [`HOSTS_MAX`] host names with their ports, for other members to remember. A name is
    /// included even if it does not resolve here, since this machine's resolver may differ from theirs.
    pub fn watch_hosts(&self) -> watch::Receiver<Vec<Seed>> {
        self.hosts.subscribe()
    }

    /// Resolves the host names with the system's resolver once a minute, until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let look_up = |host: String| async move { resolve_host(&host, 0).await };
        stop.run_until_cancelled(self.follow(look_up)).await;
    }

    async fn follow<F>(&self, look_up: impl Fn(String) -> F)
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        let mut retry = RETRY_MIN;
        loop {
            let hosts: Vec<String> = self.state.lock().names.keys().cloned().collect();
            let is_idle = hosts.is_empty();
            let round = async {
                let is_complete = self.resolve_all(hosts, &look_up).await;
                sleep(if is_complete { REFRESH_INTERVAL } else { retry }).await;
                is_complete
            };
            retry = tokio::select! {
                biased;
                () = self.changed.notified() => RETRY_MIN,
                is_complete = round, if !is_idle => {
                    if is_complete { RETRY_MIN } else { Backoff::new(RETRY_MIN, REFRESH_INTERVAL).after(retry) }
                }
            };
        }
    }

    /// Resolves `hosts` concurrently, and returns whether all lookups succeeded.
    async fn resolve_all<F>(&self, hosts: Vec<String>, look_up: &impl Fn(String) -> F) -> bool
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        let mut lookups = TaskSet::default();
        for host in hosts {
            let lookup = timeout(LOOKUP_TIMEOUT, look_up(host.clone()));
            lookups.spawn(boxed(async move { (host, lookup.await.unwrap_or_else(|late| Err(late.into()))) }));
        }
        let mut is_complete = true;
        while let Some(Ok((host, answer))) = lookups.join_next().await {
            let answer = answer.and_then(|addrs| self.usable(&addrs));
            is_complete &= answer.is_ok();
            self.record(&host, answer);
        }
        is_complete
    }

    /// Selects the addresses at which peers could reach the listener. The result is sorted, so that
    /// round-robin DNS does not look like a change.
    fn usable(&self, addrs: &[SocketAddr]) -> io::Result<BTreeSet<IpAddr>> {
        let listen = self.listen.ip();
        let is_dual_stack = listen.is_ipv6() && listen.is_unspecified();
        // Many systems map the machine's own name to a loopback address.
        let is_usable = |ip: &IpAddr| {
            !ip.is_unspecified()
                && (!ip.is_loopback() || listen.is_loopback())
                && (is_dual_stack || ip.is_ipv4() == listen.is_ipv4())
        };
        let ips: BTreeSet<IpAddr> = addrs.iter().map(SocketAddr::ip).filter(is_usable).collect_tree();
        if ips.is_empty() {
            let found = listed(addrs.iter().map(SocketAddr::ip));
            let message = format!("it resolves to {found}, which peers cannot use to reach {listen}");
            return Err(io::Error::other(message));
        }
        Ok(ips)
    }

    fn record(&self, host: &str, answer: io::Result<BTreeSet<IpAddr>>) {
        let mut state = self.state.lock();
        let Some(name) = state.names.get_mut(host) else { return };
        let was_failing = std::mem::replace(&mut name.is_failing, answer.is_err());
        match answer {
            Ok(ips) if was_failing || ips != name.ips => {
                let addrs = listed(ips.iter().copied());
                name.ips = ips;
                self.publish(&state);
                report!(
                    self.events,
                    Info,
                    "advertised_name_resolved",
                    "resolved an advertised name",
                    host = host,
                    addrs = addrs
                );
            }
            Err(error) if !was_failing => report!(
                self.events,
                Warn,
                "advertised_name_failed",
                "could not resolve an advertised name; keeping its previous addresses and retrying",
                host = host,
                error = error
            ),
            Ok(_) | Err(_) => {}
        }
    }

    /// Passes the current addresses to `apply`. The caller holds the lock, which orders concurrent updates.
    fn publish(&self, state: &State) {
        let mut addrs = Vec::new();
        for entry in &state.entries {
            let resolved = state.names.get(&entry.host).into_iter().flat_map(|name| name.ips.iter().copied());
            for ip in entry.ip().into_iter().chain(resolved) {
                let mapped = state.mapped_port.filter(|_| ip.is_ipv4() && is_global(ip));
                addrs.push(SocketAddr::new(ip, entry.port.or(mapped).unwrap_or(self.listen.port())));
            }
        }
        (self.apply)(addrs);
        let with_port = |entry: &AdvertisedAddr| {
            let port = entry.port.or(state.mapped_port).unwrap_or(self.listen.port());
            format!("{}:{port}", entry.host).parse().ok()
        };
        let named = state.entries.iter().filter(|entry| entry.ip().is_none());
        self.hosts.send_replace(named.filter_map(with_port).take(HOSTS_MAX).collect());
    }
}

impl fmt::Debug for Advertiser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Advertiser").field("state", &self.state).finish_non_exhaustive()
    }
}

fn listed(ips: impl Iterator<Item = IpAddr>) -> String {
    ips.map(|ip| ip.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
#[path = "advertised_test.rs"]
mod tests;
