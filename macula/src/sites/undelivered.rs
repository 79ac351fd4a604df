//! Reports the messages that a replaced board has not delivered, as far as this node can know of them.

use std::time::Duration;

use macula_proto::{NodeId, report};
use macula_stream::{Backlog, DropReason, GATEWAY_SUBSCRIPTION};
use tokio::time::sleep;

use super::{Site, SiteState, query};
use crate::Node;
use crate::diagnostics::NodeEvent;
use crate::gateway::SessionHandover;

/// Time in which a running board's outbox has to shrink.
const DRAIN_INTERVAL: Duration = Duration::from_secs(5);

/// A board whose outbox may not be empty.
pub(super) struct Undelivered {
    board: NodeId,
    site: String,
    /// Size of the outbox in the board's last report.
    messages: u64,
    /// Whether the board has only just sent that report.
    is_current: bool,
}

/// The messages that may remain in the sessions of a board.
pub(super) struct LeftInSessions {
    board: NodeId,
    site: String,
    handover: Option<SessionHandover>,
    /// Their number in the board's last report, if that has one.
    reported: Option<u64>,
    is_present: bool,
}

/// Returns the backlogs for a board that have not moved to another node.
pub(super) fn backlogs_for(node: &Node, site: NodeId) -> Vec<Backlog> {
    let mut backlogs = node.operator().backlogs();
    backlogs.retain(|backlog| backlog.owner == site && backlog.moved_to.is_none());
    backlogs
}

/// Waits for as long as a board's outbox shrinks. Returns `None` if nothing suggests that messages remain. A board that has left
/// may have done so only to restart, and has then failed unless it `has_stopped`.
pub(super) async fn drain(node: &Node, board: NodeId, has_stopped: bool) -> Option<Undelivered> {
    let find = || node.operator().site_states().into_iter().find(|site| site.id == board);
    let mut before = u64::MAX;
    loop {
        let is_present = find().is_some_and(|site| site.state.is_present());
        let is_current = is_present && query::ask(node, board, &[], false).await.is_ok();
        // A board that has enrolled, but never joined, has served its devices too.
        let (state, report, name) = match find() {
            Some(Site { state, report, name, .. }) => (Some(state), report, name),
            None => (None, None, None),
        };
        let reported = report.map(|report| report.outbox.messages);
        let messages = reported.unwrap_or(0);
        // A monitor has a report from every board that has been online for more than a moment.
        let is_empty = reported.map_or(!node.operator().config().fleet.monitor, |messages| messages == 0);
        if is_empty && (is_current || state == Some(SiteState::Left) && has_stopped) {
            return None;
        }
        if !is_current || messages >= before {
            let site = node.operator().mesh().scope_of(&board).or(name).unwrap_or_else(|| board.short());
            return Some(Undelivered { board, site, messages, is_current });
        }
        before = messages;
        sleep(DRAIN_INTERVAL).await;
    }
}

/// Warns if a refused peer is a replaced board. It still acknowledges its devices' messages, but cannot deliver them.
pub(super) fn on_peer_refused(node: &Node, event: &NodeEvent) {
    let mesh = node.operator().mesh();
    let peer = event.fields.iter().find(|(name, _)| *name == "peer").and_then(|(_, id)| id.parse().ok());
    let Some(board) = peer.filter(|id| mesh.is_retired(id)) else { return };
    let site = node.inner.trust_store.certified_scope(&board);
    if let Some(site) = site.filter(|site| !mesh.boards_named(site).is_empty()) {
        let message = format!(
            "a retired board of {site} has tried to connect; while it runs, its devices' messages reach nobody else: switch off {}",
            board.short()
        );
        node.inner.sites.warn(board, message);
    }
}

impl Undelivered {
    /// Counts a known number of messages as lost, and warns of an unknown one.
    pub(super) fn record(self, node: &Node) {
        let Self { board, site, messages, is_current } = self;
        if is_current {
            node.operator().record_loss(&format!("outbox of {site}"), DropReason::Missed, messages);
        } else {
            let message = format!(
                "the old board of {site} was offline when it was replaced, so any messages in its outbox are lost \
                 (it last reported {messages})"
            );
            node.inner.sites.warn(board, message);
        }
        report!(
            node.inner.core.events,
            Warn,
            "board_outbox_lost",
            "a replaced board may not have delivered all its messages",
            node = board,
            site = site,
            messages = messages
        );
    }
}

impl LeftInSessions {
    /// Like [`of`](Self::of), for a board that its clone succeeds. Returns `None` if it has no persistent sessions.
    pub(super) fn of_original(node: &Node, board: NodeId) -> Option<Self> {
        let has_sessions = backlogs_for(node, board).iter().any(|it| it.name == GATEWAY_SUBSCRIPTION);
        has_sessions.then(|| Self::of(node, board, None))
    }

    /// Collects the facts, which must precede the board's retirement.
    pub(super) fn of(node: &Node, board: NodeId, handover: Option<SessionHandover>) -> Self {
        let known = node.operator().site_states().into_iter().find(|site| site.id == board);
        let is_present = known.as_ref().is_some_and(|site| site.state.is_present());
        let reported = known.and_then(|site| site.report?.session_messages);
        let site = node.operator().mesh().scope_of(&board).unwrap_or_else(|| board.short());
        Self { board, site, handover, reported, is_present }
    }

    /// Counts the messages that are known to be missing as lost, and warns if there may be others.
    pub(super) fn record(self, node: &Node) {
        let Self { board, site, handover, reported, is_present } = self;
        let known = handover.map(|it| it.missing_messages).or(reported.filter(|_| is_present));
        let doubt = match (handover, reported) {
            (Some(handover), _) if handover.is_final => None,
            (Some(_), _) => {
                Some("has not stopped in order, so its sessions may lack their last commands".to_owned())
            }
            (None, Some(_)) if is_present => None,
            (None, Some(messages)) => Some(format!(
                "has not handed over its sessions, so any commands that waited in them are lost (it last reported {messages})"
            )),
            (None, None) => Some(
                "has not handed over its sessions, so any commands that waited in them are lost".to_owned(),
            ),
        };
        if let Some(messages) = known.filter(|messages| *messages > 0) {
            node.operator().record_loss(&format!("sessions of {site}"), DropReason::Missed, messages);
        } else if doubt.is_none() {
            return;
        }
        let is_exact = doubt.is_none();
        if let Some(doubt) = doubt {
            node.inner.sites.warn(board, format!("the old board of {site} {doubt}"));
        }
        report!(
            node.inner.core.events,
            Warn,
            "board_sessions_lost",
            "a replaced board may not have handed over all messages in its sessions",
            node = board,
            site = site,
            messages = known.or(reported).unwrap_or(0),
            is_exact = is_exact
        );
    }
}
