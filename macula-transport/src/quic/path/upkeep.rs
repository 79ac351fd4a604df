//! The task that maintains an endpoint's paths, and the background jobs that it starts.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use macula_proto::erase::boxed;
use macula_proto::{NetworkInfo, NodeId, Timestamp, report};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::socket::Signal;
use super::verdicts::Conclusion;
use super::{PathKind, Paths};
use crate::CloseReason;
use crate::quic::dial::DialTarget;
use crate::quic::interfaces::{Interfaces, default_sources};
use crate::quic::link::Link;
use crate::quic::pool::Pooled as _;
use crate::quic::transport::Inner;

const TICK: Duration = Duration::from_secs(1);

/// Debounce delay, so that a burst of changes triggers only one review of the paths.
const COALESCE: Duration = Duration::from_millis(10);

/// Interval between checks of the machine's addresses.
const INTERFACES_INTERVAL: Duration = Duration::from_secs(2);

/// Keep-alive interval for connections through a NAT. Many NATs drop a mapping after 30 s, and some after 25
/// s.
const NAT_KEEP_ALIVE: Duration = Duration::from_secs(20);

/// A background job. At most one of each runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Job {
    DialBack,
    FindRelay,
    Connect(NodeId),
    Reserve(NodeId),
    Migration(NodeId),
    Punch(NodeId),
    PunchResponse(NodeId),
    Fallback(NodeId),
}

/// A guard that unregisters a job when it ends, including by panic.
struct RunningJob(Arc<Inner>, Job);

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.0.paths.jobs.lock().remove(&self.1);
    }
}

impl Inner {
    /// Starts `job` unless it is already running. It is cancelled at shutdown.
    pub(super) fn spawn_job<F>(self: &Arc<Self>, job: Job, work: impl FnOnce(Arc<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let is_new = self.paths.jobs.lock().insert(job);
        if is_new {
            let running = RunningJob(self.clone(), job);
            let work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(work(self.clone()));
            let task = async move {
                running.0.stopping.run_until_cancelled(work).await;
                drop(running);
            };
            self.tasks.spawn_on(boxed(task), &self.runtime);
        }
    }

    /// Maintains the paths. Never returns.
    pub(crate) async fn keep_paths(self: &Arc<Self>) {
        let mut signals = self.paths.signals.lock().await;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut interfaces_at = self.config.clock.now();
        loop {
            tokio::select! {
                Some(signal) = signals.recv() => {
                    self.on_signal(signal);
                    continue;
                }
                () = self.paths.changed.notified() => sleep(COALESCE).await,
                _ = ticks.tick() => {}
            }
            let now = self.config.clock.now();
            if now.since(interfaces_at) >= INTERFACES_INTERVAL {
                interfaces_at = now;
                self.paths.refresh_routes();
                if self.paths.bound.ip().is_unspecified() {
                    self.refresh_interfaces();
                }
            }
            if self.paths.is_enabled {
                self.review_paths(now);
            }
        }
    }

    fn on_signal(self: &Arc<Self>, signal: Signal) {
        match signal {
            Signal::CheckLeg(leg) => {
                let links = self.pool.lock().every();
                for link in links.iter().filter(|link| link.path.leg() == Some(leg)) {
                    // The ping makes the connection migrate, or provokes a stateless reset.
                    link.ping();
                    self.follow_migration(link);
                }
            }
            // The requester repeats its probe.
            Signal::Dial(_) if self.is_too_busy_to_dial_for_others() => {}
            Signal::Dial(prefix) => {
                let member = self.paths.members.lock().resolve(prefix);
                member.into_iter().for_each(|id| self.connect_in_background(DialTarget::OnBehalf(id), id));
            }
            Signal::TunnelClosed => self.paths.changed.notify_one(),
        }
    }

    /// Returns whether a dial for another node could evict connections or delay this node's own dials. In an
    /// overloaded mesh, every slow dial asks several relays, and their dials would sustain the overload.
    fn is_too_busy_to_dial_for_others(&self) -> bool {
        let is_dialling = !self.dials.lock().is_empty();
        is_dialling && 2 * self.pool.lock().len() >= self.config.connections_max
    }

    fn refresh_interfaces(&self) {
        let found = Interfaces::of(self.paths.bound);
        if self.paths.advertised_addrs.write().set_interfaces(found) {
            let addrs = self.paths.advertised_addrs.read().local();
            tracing::info!(?addrs, "this machine's addresses changed");
            self.on_network_change();
        }
    }

    /// Restarts all work that depends on this node's addresses.
    pub(super) fn on_network_change(&self) {
        self.paths.verdicts.lock().invalidate();
        self.paths.punches.lock().values_mut().for_each(|history| history.retry_at = Timestamp::ZERO);
        self.backoff.lock().forget();
        self.paths.outage.lock().end();
        self.paths.routes.send_modify(|_| {});
        let links = self.pool.lock().every();
        links.iter().for_each(|link| _ = link.ping());
        self.paths.changed.notify_one();
    }

    fn review_paths(self: &Arc<Self>, now: Timestamp) {
        let links = self.pool.lock().all();
        let legs: Vec<_> = links.iter().filter(|link| link.path.leg().is_some()).cloned().collect();
        let conclusion = self.paths.verdicts.lock().conclusion();
        self.paths.review_uplink(|| links.clone(), now);
        self.test_reachability(&legs);
        self.choose_relays(&legs, conclusion.relays_at);
        self.hold_legs(&links, conclusion.relays_at.is_some());
        self.stop_awaiting_reservations(&links, now);
        for link in &links {
            self.follow_migration(link);
            self.punch_if_due(link);
            self.fall_back_if_silent(link);
            if link.path.leg().is_some_and(|leg| self.paths.socket.table.lock().take_used(leg)) {
                link.touch();
            }
        }
        if conclusion.relays_at.is_some() {
            links.iter().for_each(|link| keep_mapping_alive(link, now));
        }
        self.expire_paths(now);
        self.paths.publish_network(conclusion, &links);
    }

    fn expire_paths(&self, now: Timestamp) {
        let mut indirect = self.pool.lock().every();
        indirect.retain(|link| link.path.kind != PathKind::Direct);
        for link in indirect.iter().filter(|link| link.path.kind == PathKind::Tunnelled) {
            let addr = link.remote();
            let is_open = self.paths.socket.tunnels.lock().remote(addr).is_some();
            // A replaced connection continues on its detour.
            if !is_open && !link.path.is_replaced.load(Relaxed) {
                link.close(CloseReason::Lost);
            }
        }
        let addrs: HashSet<_> = indirect.iter().map(|link| link.remote()).collect();
        self.paths.socket.tunnels.lock().expire(now, |addr| addrs.contains(&addr));
        let peers: HashSet<_> = indirect.iter().map(|link| link.id).collect();
        self.paths.punches.lock().retain(|id, history| peers.contains(id) || !history.is_obsolete(now));
        let is_open = self.credentials.trust().is_open();
        let mut table = self.paths.socket.table.lock();
        table.expire_routes(now, |addr| addrs.contains(&addr));
        // An open mesh can become a closed mesh at runtime.
        table.rates = self.config.is_relay().then(|| self.config.relay.rates(is_open));
    }
}

impl Paths {
    /// Checks the routes of all address families, since a watcher's sockets need not be bound like this one.
    fn refresh_routes(&self) {
        if !self.routes.is_closed() {
            let found = default_sources();
            self.routes.send_if_modified(|known| std::mem::replace(known, found) != *known);
        }
    }

    /// Returns whether hole punching is unlikely to work from behind `site`. The result is kept during an outage.
    fn needs_relay(&self, site: Option<std::net::IpAddr>) -> bool {
        let mut seen = self.observed_addrs();
        seen.retain(|addr| Some(addr.ip()) == site);
        if seen.is_empty() {
            return self.is_udp_blocked() || (site.is_some() && self.info.borrow().is_relayed);
        }
        seen.iter().all(|addr| addr.port() != self.bound.port())
    }

    fn publish_network(&self, conclusion: Conclusion, links: &[Arc<Link>]) {
        let mut info = NetworkInfo::default();
        info.reachability = conclusion.reachability;
        info.is_relay = self.config.is_relay() && !info.is_private();
        info.is_metered = self.config.is_metered;
        info.site = conclusion.site;
        info.is_relayed = info.is_private() && self.needs_relay(info.site);
        info.relays = self.relays.lock().iter().map(|id| (*id).into()).collect();
        self.advertised_addrs.write().confirmed = conclusion.confirmed;

        let metrics = &self.config.metrics.paths;
        for kind in [PathKind::Direct, PathKind::Relayed, PathKind::Tunnelled] {
            metrics.set_peers(kind, links.iter().filter(|link| link.path.kind == kind).count());
        }
        metrics.is_private.set(info.is_private().into());
        metrics.relays.set(info.relays.len() as i64);
        metrics
            .reservations
            .set(links.iter().filter(|link| link.path.is_reserved.load(Relaxed)).count() as i64);

        let before = self.info.borrow().clone();
        if info.reachability != before.reachability {
            let events = &self.config.events;
            report!(
                events,
                Info,
                "reachability_changed",
                "tested this node's reachability",
                result = info.reachability
            );
        }
        if info != before {
            self.info.send_replace(info);
        }
    }
}

fn keep_mapping_alive(link: &Arc<Link>, now: Timestamp) {
    let mut state = link.path.state.lock();
    // A relayed link has no NAT mapping to keep alive.
    if link.path.kind != PathKind::Relayed
        && now.since(state.pinged_at.max(link.last_used())) >= NAT_KEEP_ALIVE
    {
        state.pinged_at = now;
        link.ping();
    }
}
