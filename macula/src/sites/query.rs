//! Both sides of the status query: `SITE_ASK` and `SITE_TOLD`, on one stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_diagnostics::sites::encoding::{
    outbox_from_wire, outbox_to_wire, report_from_wire, sighting_from_wire, sighting_to_wire, words,
};
use macula_diagnostics::sites::roster::Sighting;
use macula_files::sys::DiskSpace;
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, NodeId, wire};
use macula_stream::{Backlog, GATEWAY_SUBSCRIPTION, UNROUTED_QUEUE};
use macula_transport::tasks::TaskSet;
use macula_transport::{AnyRx, AnyTx, ResetCode, StreamError, StreamRx as _, StreamTx as _, Transport as _};
use tokio::time::timeout;

use super::{BacklogSize, SiteHealth, SiteQueryError, SiteReport, add_backlog};
use crate::admin::AdminRequest;
use crate::diagnostics::{Health, Verdict};
use crate::plugin::PluginStatus;
use crate::{BoxFuture, Node, sys};

/// Timeout for one site, including the time to connect.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for all sites together.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(8);

/// Time for which a stopping site waits for a server to take its last report.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of absent nodes in one query.
const ABSENT_MAX: usize = 256;

/// Asks all live sites, and records their answers in the roster. Returns the failures.
pub(super) async fn ask_all(node: &Node) -> BTreeMap<NodeId, SiteQueryError> {
    let (live, absent, nameless) = {
        let roster = node.inner.sites.updated();
        let mut absent = roster.absent();
        absent.retain(|id| !node.inner.trust_store.is_retired(id));
        absent.truncate(ABSENT_MAX);
        let nameless = absent.iter().copied().filter(|id| roster.entries()[id].sighting.name.is_none());
        (roster.live_others(node.node_id()), absent.clone(), nameless.collect::<Vec<_>>())
    };
    let key_holders = node.inner.trust_store.key_holders();
    let mut errors = BTreeMap::new();
    errors.extend(live.iter().map(|id| (*id, SiteQueryError::NoAnswer)));
    let mut queries = TaskSet::default();
    for id in live {
        // Only a holder of the authority's key is believed about other nodes. The others may supply a missing name,
        // which a restored server lacks for the nodes that enrolled after its backup.
        let is_trusted = key_holders.contains(&id);
        let absent = if is_trusted { absent.clone() } else { nameless.clone() };
        let node = node.clone();
        queries.spawn(boxed(async move { (id, ask(&node, id, &absent, is_trusted).await) }));
    }
    let collect = async {
        while let Some(Ok((id, outcome))) = queries.join_next().await {
            match outcome {
                Ok(()) => errors.remove(&id),
                Err(error) => errors.insert(id, error),
            };
        }
    };
    // The sites that remain keep their error.
    let _ = timeout(SURVEY_TIMEOUT, collect).await;
    node.inner.sites.changed.notify_one();
    errors
}

pub(super) async fn ask(
    node: &Node,
    site: NodeId,
    absent: &[NodeId],
    is_trusted: bool,
) -> Result<(), SiteQueryError> {
    let keeper = &node.inner.sites;
    let _permit = keeper.queries.acquire().await;
    let told = timeout(QUERY_TIMEOUT, request(node, site, absent, Bytes::new())).await;
    let mut told = told.unwrap_or(Err(SiteQueryError::NoAnswer))?;
    let mut roster = keeper.roster();
    if told.is_refused {
        roster.set_report(&site, None);
        return Err(SiteQueryError::Forbidden);
    }
    let sightings = std::mem::take(&mut told.sightings).into_iter().filter_map(sighting_from_wire);
    for (id, seen) in sightings.filter(|(id, _)| absent.contains(id)) {
        let name_only = Sighting { name: seen.name.clone(), is_approximate: true, ..Sighting::default() };
        roster.merge(&id, if is_trusted { seen } else { name_only });
    }
    roster.set_report(&site, Some(report_from_wire(told)));
    Ok(())
}

impl Node {
    /// Tells the servers the size of a stopping site's outbox, so that they know what a replacement of its board would lose.
    pub(crate) async fn report_final_outbox(&self) {
        let operator = self.operator();
        if operator.scope().is_none() || !operator.config().fleet.report || operator.proxy().is_restarting() {
            return;
        }
        let mut outbox = own_outbox(self);
        // The site's own consumers would lose their messages too. The sessions are reported separately.
        let is_consumer =
            |it: &&Backlog| !is_outgoing(it) && it.name != GATEWAY_SUBSCRIPTION && it.parked.is_none();
        operator.backlogs().iter().filter(is_consumer).for_each(|backlog| add_backlog(&mut outbox, backlog));
        let mut servers = self.inner.trust_store.key_holders();
        servers.retain(|id| *id != self.node_id() && self.inner.core.membership.is_member(id));
        servers.retain(|id| operator.authorize(*id, AdminRequest::SiteStatus).is_ok());
        for id in servers {
            let _ = timeout(FINAL_REPORT_TIMEOUT, request(self, id, &[], outbox_to_wire(outbox))).await;
        }
    }
}

async fn request(
    node: &Node,
    site: NodeId,
    absent: &[NodeId],
    own_outbox: Bytes,
) -> Result<wire::SiteTold, SiteQueryError> {
    let absent = absent.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
    let frame = Frame::new(FrameKind::SITE_ASK, &wire::SiteAsk { absent }, own_outbox);
    let opened = node.inner.core.transport.stream(site, frame.expect("the ids fit in a header")).await;
    let (mut tx, mut rx) = opened.map_err(|_| SiteQueryError::NoAnswer)?;
    // If the peer has stopped reading, `recv` reports the reason.
    let _ = tx.finish();
    match rx.recv().await {
        Ok(Some(frame)) if frame.kind() == FrameKind::SITE_TOLD => {
            frame.header().map_err(|_| SiteQueryError::NoAnswer)
        }
        Err(StreamError::Reset(ResetCode::UNKNOWN | ResetCode::PROTOCOL)) => Err(SiteQueryError::Unsupported),
        Err(StreamError::Reset(ResetCode::OVERLOADED)) => Err(SiteQueryError::Busy),
        _ => Err(SiteQueryError::NoAnswer),
    }
}

/// Starts answering the status queries of other nodes.
pub(super) fn answer_site_queries(node: &Node) {
    let weak = node.downgrade();
    node.inner.core.site_queries.get_or_init(|| {
        Arc::new(move |from: NodeId, first: Frame, tx: AnyTx, _: AnyRx| -> BoxFuture<'static, ()> {
            let told = weak.upgrade().ok_or(ResetCode::OVERLOADED).and_then(|it| answer(&it, from, &first));
            Box::pin(respond(told, tx))
        })
    });
}

async fn respond(told: Result<wire::SiteTold, ResetCode>, mut tx: AnyTx) {
    let encode =
        |told| Frame::new(FrameKind::SITE_TOLD, &told, Bytes::new()).map_err(|_| ResetCode::OVERLOADED);
    match told.and_then(encode) {
        // Sending fails only if the requester has gone away.
        Ok(frame) => _ = tx.send(frame).await.and_then(|()| tx.finish()),
        Err(code) => tx.reset(code),
    }
}

fn answer(node: &Node, from: NodeId, first: &Frame) -> Result<wire::SiteTold, ResetCode> {
    let asked: wire::SiteAsk = first.header().map_err(|_| ResetCode::PROTOCOL)?;
    if !node.inner.core.traces.admit(from) {
        return Err(ResetCode::OVERLOADED);
    }
    if let Some(outbox) = outbox_from_wire(first.payload()) {
        node.inner.sites.roster().set_outbox(&from, outbox);
        // A site that is stopping has no use for an answer.
        return Ok(wire::SiteTold::default());
    }
    if node.operator().authorize(from, AdminRequest::SiteStatus).is_err() {
        return Ok(wire::SiteTold { is_refused: true, ..Default::default() });
    }
    let status = own_status(node);
    let roster = node.inner.sites.roster();
    let sightings = asked.absent.into_iter().take(ABSENT_MAX).filter_map(|id| {
        let entry = roster.entries().get(&NodeId::try_from(&*id).ok()?)?;
        Some(sighting_to_wire(id, entry.sighting.clone()))
    });
    Ok(wire::SiteTold { sightings: sightings.collect(), ..status })
}

pub(super) fn own_report(node: &Node) -> SiteReport {
    report_from_wire(own_status(node))
}

fn own_outbox(node: &Node) -> BacklogSize {
    let mut outbox = BacklogSize::default();
    for backlog in node.operator().backlogs().iter().filter(|it| is_outgoing(it)) {
        add_backlog(&mut outbox, backlog);
    }
    outbox
}

fn is_outgoing(backlog: &Backlog) -> bool {
    !backlog.is_local || backlog.name.starts_with(UNROUTED_QUEUE)
}

/// Returns this node's status. It has no topics and no free text, because without a policy every member may ask for it.
fn own_status(node: &Node) -> wire::SiteTold {
    let operator = node.operator();
    let checked = node.health_now();
    let health = match checked.health() {
        Health::Healthy => SiteHealth::Healthy,
        Health::Degraded(_) => SiteHealth::Degraded,
        _ => SiteHealth::Unhealthy,
    };
    let failed = checked.checks.iter().filter(|check| check.verdict != Verdict::Ok);
    let outbox = own_outbox(node);
    let is_failing = |status: &PluginStatus| status.error.is_some() || status.failing.is_some();
    let plugins = operator.plugins().map(|host| host.statuses()).unwrap_or_default();
    let clients = operator.gateway().map(|gateway| gateway.clients()).unwrap_or_default();
    wire::SiteTold {
        is_refused: false,
        sightings: Vec::new(),
        health: health as u32,
        failed_checks: words(failed.map(|check| check.name.to_owned())),
        outbox_messages: outbox.messages,
        outbox_bytes: outbox.bytes,
        failing_plugins: words(plugins.into_iter().filter(|(_, it)| is_failing(it)).map(|(name, _)| name)),
        disk_free_bytes: operator.data_dir().and_then(|path| DiskSpace::of(path).ok()?.known_free_bytes()),
        memory_free_bytes: sys::available_memory_bytes(),
        clients: clients.iter().filter(|client| client.from.is_some()).count() as u64,
        session_messages: Some(
            clients.iter().filter(|it| it.from.is_none()).map(|client| client.queued).sum(),
        ),
        lost_messages: operator.losses().iter().map(|loss| loss.messages).sum(),
        quiet_secs: operator.gateway().and_then(|gateway| gateway.quiet_for()).map(|time| time.as_secs()),
    }
}
