//! Sends the requests of the running lookups, and limits how many of them run in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use macula_proto::{Contact, Key, NodeId, Timestamp, report};

use super::context::{Context, LookupId, Purpose, StoreOpId, Timer};
use super::fallback::{Connections, Fallback};
use super::hedge::HedgeTimer;
use super::{Effect, Now, Op};
use crate::kademlia::lookup::Answer;
use crate::kademlia::lookup::{Lookup, LookupParams, Outcome};
use crate::kademlia::message::Request;

#[derive(Debug)]
pub(super) struct Lookups {
    running: BTreeMap<LookupId, RunningLookup>,
    /// Number of running background lookups.
    background: usize,
    /// Maintenance tasks deferred by the limit on background lookups.
    backlog: BTreeSet<Timer>,
    /// The last task taken from `backlog`, used as a round-robin cursor.
    caught_up: Option<Timer>,
    hedge_timer: HedgeTimer,
}

#[derive(Debug)]
struct RunningLookup {
    lookup: Lookup,
    purpose: LookupPurpose,
    /// `None` if the lookup does not fall back, or no longer needs to.
    fallback: Option<Fallback>,
}

impl RunningLookup {
    fn is_done(&self, now: Timestamp) -> bool {
        let Some(fallback) = &self.fallback else { return self.lookup.is_done(now) };
        let has_result =
            self.lookup.is_done(now) || (fallback.answered > 0 && self.lookup.awaits_only_unresponsive());
        now >= self.lookup.params().deadline || (has_result && fallback.next_timeout(now).is_none())
    }
}

/// The operation that a lookup belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupPurpose {
    Find(Op),
    Nodes(Op),
    Trace(Op),
    Announce { storing: StoreOpId, background: bool },
    Watch { key: Key, background: bool },
    Refresh,
    Bootstrap,
}

impl LookupPurpose {
    /// Returns whether this is a maintenance lookup that no caller is waiting for.
    const fn is_background(self) -> bool {
        match self {
            Self::Refresh | Self::Bootstrap => true,
            Self::Announce { background, .. } | Self::Watch { background, .. } => background,
            Self::Find(_) | Self::Nodes(_) | Self::Trace(_) => false,
        }
    }

    /// Returns the name used in logs and events.
    const fn name(self) -> &'static str {
        match self {
            Self::Find(_) => "find",
            Self::Nodes(_) => "nodes",
            Self::Trace(_) => "trace",
            Self::Announce { .. } => "announce",
            Self::Watch { .. } => "watch",
            Self::Refresh => "refresh",
            Self::Bootstrap => "bootstrap",
        }
    }
}

impl Lookups {
    pub(super) fn new(hedge_max: Duration) -> Self {
        Self {
            running: BTreeMap::new(),
            background: 0,
            backlog: BTreeSet::new(),
            caught_up: None,
            hedge_timer: HedgeTimer::new(hedge_max),
        }
    }

    pub(super) fn get(&self, id: LookupId) -> Option<&Lookup> {
        self.running.get(&id).map(|running| &running.lookup)
    }

    pub(super) fn is_done(&self, now: Now, id: LookupId) -> bool {
        self.running.get(&id).is_some_and(|running| running.is_done(now.at))
    }

    pub(super) fn sample_round_trip(&mut self, took: Duration) {
        self.hedge_timer.sample(took);
    }

    /// Keeps a task until the background lookups are no longer [busy](Self::is_busy).
    pub(super) fn defer(&mut self, task: Timer) {
        self.backlog.insert(task);
    }

    pub(super) fn on_answer(
        &mut self,
        cx: &Context,
        connections: &Connections,
        now: Now,
        id: LookupId,
        from: &NodeId,
        answer: Answer,
    ) {
        let Some(running) = self.running.get_mut(&id) else { return };
        running.lookup.answered(now.at, from, answer);
        if connections.is_complete_holder(cx, now, from) {
            running.fallback = None;
        } else if let Some(fallback) = &mut running.fallback
            && running.lookup.params().watch.is_some()
        {
            fallback.await_refill(cx, connections, from);
        }
    }

    pub(super) fn on_failure(&mut self, now: Now, id: LookupId, peer: &NodeId) {
        if let Some(running) = self.running.get_mut(&id) {
            running.lookup.failed(now.at, peer);
        }
    }

    pub(super) fn insert(
        &mut self,
        cx: &mut Context,
        now: Now,
        params: LookupParams,
        hints: Vec<Contact>,
        purpose: LookupPurpose,
        fallback: Option<Fallback>,
    ) -> LookupId {
        cx.metrics.lookups_started.inc();
        tracing::debug!(key = %params.target, purpose = purpose.name(), "lookup started");
        cx.table.looked_up(now.at, &params.target);
        let starts = starts(cx, &params, hints);
        let id = LookupId(cx.number());
        cx.timers.set(Timer::Lookup(id), params.deadline);
        self.background += usize::from(purpose.is_background());
        let lookup = Lookup::new(now.at, cx.local.id, params, starts);
        self.running.insert(id, RunningLookup { lookup, purpose, fallback });
        id
    }

    /// Sends the next requests of a lookup, and schedules its next timeout.
    pub(super) fn send_requests(
        &mut self,
        cx: &mut Context,
        connections: &Connections,
        now: Now,
        id: LookupId,
        out: &mut Vec<Effect>,
    ) {
        let hedge_after = self.hedge_timer.hedge_after();
        let Some(running) = self.running.get_mut(&id) else { return };
        let mut asks = Vec::new();
        let mut known = 0;
        loop {
            running.lookup.poll(now.at, hedge_after, &mut asks);
            let silent = asks[known..].iter().map(|(to, _)| to.id).filter(|id| cx.silent.contains(id));
            let silent: Vec<NodeId> = silent.collect();
            if silent.is_empty() {
                break;
            }
            known = asks.len();
            // Requests to unresponsive peers do not count as in flight, so the next poll queries other peers
            // too.
            silent.iter().for_each(|id| running.lookup.mark_unresponsive(now.at, id));
        }
        for (to, find) in asks {
            cx.send(now, to, Request::Find(find), Purpose::Lookup(id), cx.config.request_timeout, out);
        }
        if let Some(fallback) = &mut running.fallback {
            fallback.drive(cx, connections, now, id, &running.lookup, out);
        }
        let hedge = running.lookup.next_hedge(now.at, hedge_after);
        let fallback = running.fallback.as_ref().and_then(|fallback| fallback.next_timeout(now.at));
        let next = hedge.into_iter().chain(fallback).fold(running.lookup.params().deadline, Ord::min);
        cx.timers.set(Timer::Lookup(id), next);
    }

    /// Ends a lookup, and returns its results.
    pub(super) fn finish(
        &mut self,
        cx: &mut Context,
        now: Now,
        id: LookupId,
    ) -> Option<(LookupPurpose, Outcome, Fallback)> {
        cx.timers.cancel(Timer::Lookup(id));
        let running = self.running.remove(&id)?;
        self.background -= usize::from(running.purpose.is_background());
        let outcome = running.lookup.finish(now.at);
        outcome.silent.iter().for_each(|id| cx.suspect(id));
        cx.metrics.lookups_completed.inc();
        cx.metrics.lookup_hops.observe(f64::from(outcome.trace.hops));
        cx.metrics.lookup_seconds.observe(outcome.trace.took.as_secs_f64());
        cx.metrics.peers_hedged.inc_by(outcome.hedged as u64);
        report!(
            cx.events,
            Debug,
            "lookup_completed",
            "lookup completed",
            key = outcome.trace.key,
            purpose = running.purpose.name(),
            hops = outcome.trace.hops,
            asked = outcome.asked,
            took_ms = outcome.trace.took.as_millis(),
        );
        Some((running.purpose, outcome, running.fallback.unwrap_or_default()))
    }

    pub(super) fn fallback_mut(&mut self, id: LookupId) -> Option<&mut Fallback> {
        self.running.get_mut(&id)?.fallback.as_mut()
    }

    /// Returns whether background lookups are at their concurrency limit.
    pub(super) fn is_busy(&self, cx: &Context) -> bool {
        self.background >= cx.config.background_max
    }

    pub(super) fn next_deferred(&mut self) -> Option<Timer> {
        let behind = self.caught_up.and_then(|last| self.backlog.range((Excluded(last), Unbounded)).next());
        let next = *behind.or_else(|| self.backlog.first())?;
        self.backlog.remove(&next);
        self.caught_up = Some(next);
        Some(next)
    }
}

/// Returns the initial contacts of each path.
///
/// The first path starts from the closest contacts and `hints`. An eclipse attacker may control all of
/// those, so the second path starts from the oldest contacts, which include the seeds. Any further paths
/// start from random contacts.
fn starts(cx: &mut Context, params: &LookupParams, hints: Vec<Contact>) -> Vec<Vec<Contact>> {
    let count = params.want.max(cx.config.k);
    let mut closest = cx.table.closest(&params.target, count, false);
    if closest.len() < cx.config.alpha {
        // Include failed contacts, since the failures may have had a local cause.
        closest = cx.table.closest(&params.target, count, true);
    }
    closest.extend(hints.into_iter().filter(|hint| cx.roles.admits(&hint.id)));
    closest.extend(cx.roles.site_holders().cloned());
    let mut starts = vec![closest];
    for path in 1..params.paths {
        let start = if path == 1 {
            cx.table.oldest(params.alpha)
        } else {
            cx.table.random_contacts(count, &mut cx.rng)
        };
        starts.push(start);
    }
    starts
}
