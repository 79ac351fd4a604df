//! Completes the replacement of the boards that an operator has marked.

use std::time::Duration;

use macula::gateway::HandoverStep;
use macula::membership::{Event, EventReceiver};
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula::{Error, Node, NodeId, WeakNode};
use tokio::time::{sleep, timeout};

use crate::AssignmentStatus;
use crate::request::{self, ASSIGNMENT_ROUTE};

/// Interval between checks of the boards that replace others.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for which a new board's settings wait for its sessions. It refuses its devices meanwhile, and may need the
/// settings to take the sessions.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns whether a board has yet to put its part of the fleet file into force.
pub(crate) type LacksSettings<'a> = &'a (dyn Fn(&Node, NodeId) -> bool + Sync);

/// Checks the marked boards until the node is dropped.
pub(crate) async fn run(node: &WeakNode, lacks_settings: LacksSettings<'_>) {
    let mut assigned = Vec::new();
    while let Some(strong) = node.upgrade() {
        let marked = strong.operator().mesh().replaced_boards();
        let events = strong.member_events();
        replace_boards(strong, lacks_settings, &mut assigned).await;
        // A board uploads its sessions as it stops, and their clients may be about to get newer messages from the new one.
        let _ = timeout(REPLACEMENT_INTERVAL, board_change(node, events, &marked)).await;
    }
}

/// Waits until a board of one of the `marked` sites joins or leaves the mesh, or is declared dead.
async fn board_change(node: &WeakNode, mut events: EventReceiver, marked: &[(NodeId, String)]) {
    while let Ok(event) = events.recv().await {
        if let Event::Joined(member) | Event::Left(member) | Event::Confirmed(member) = event
            && node
                .upgrade()
                .is_some_and(|node| marked.iter().any(|(_, it)| is_named(&node, member.id(), it)))
        {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Gives `board` the sessions of the absent boards that it replaces. Its users must follow these, so that no device finds
/// its session missing.
pub(crate) async fn deliver_sessions_to(node: &Node, board: NodeId) {
    let delivering = async {
        for (old, name) in node.operator().mesh().replaced_boards() {
            while successor(node, old, &name) == Some(board)
                && !is_member(node, old)
                && deliver_sessions(node, old, board).await.is_err()
            {
                sleep(RETRY_DELAY).await;
            }
        }
    };
    // `run` delivers the rest.
    let _ = timeout(DELIVERY_TIMEOUT, delivering).await;
}

async fn deliver_sessions(node: &Node, old: NodeId, successor: NodeId) -> Result<(), Error> {
    let Some(gateway) = node.operator().gateway() else { return Ok(()) };
    gateway.hand_over_board(old, HandoverStep::Deliver { successor }).await.map(drop)
}

/// Returns the member that replaces the board `old` of the site `name`.
pub(crate) fn successor(node: &Node, old: NodeId, name: &str) -> Option<NodeId> {
    node.operator().mesh().boards_named(name).into_iter().find(|id| *id != old && is_member(node, *id))
}

fn is_named(node: &Node, board: NodeId, name: &str) -> bool {
    node.operator().mesh().boards_named(name).contains(&board)
}

fn is_member(node: &Node, id: NodeId) -> bool {
    node.members().iter().any(|member| member.id() == id)
}

/// Retires each marked board whose successor has its settings and the scope's retained values. `assigned` are the
/// successors that may already copy their boards' backlogs.
async fn replace_boards(node: Node, lacks_settings: LacksSettings<'_>, assigned: &mut Vec<NodeId>) {
    let operator = node.operator();
    let mesh = operator.mesh();
    let has_sessions =
        |id| operator.backlogs().iter().any(|it| it.owner == id && it.name == GATEWAY_SUBSCRIPTION);
    for (old, name) in mesh.replaced_boards() {
        let Some(new) = successor(&node, old, &name) else { continue };
        // A board that is still running keeps its sessions and its commands until it is retired.
        if has_sessions(old) && !is_member(&node, old) {
            // The messages in its sessions are older than those in its backlog. It has further ones if it has returned.
            if let Err(error) = deliver_sessions(&node, old, new).await {
                tracing::info!(%name, %error, "could not give a new board the old one's sessions; retrying");
                continue;
            }
            if !assigned.contains(&new) {
                let assigning = operator.assign_durable(node.realm(), old, GATEWAY_SUBSCRIPTION, new);
                assigned.extend(assigning.await.ok().map(|()| new));
            }
        }
        // Until a device has subscribed at the new board, only the old one's subscription collects commands.
        if has_sessions(old) && !has_sessions(new) || lacks_settings(&node, new) {
            continue;
        }
        let answer = request::send(&node, new, ASSIGNMENT_ROUTE, None).await.unwrap_or_default();
        if serde_json::from_slice::<AssignmentStatus>(&answer).is_ok_and(|status| status.has_retained_values)
            && let Err(error) = node.operator().replace_site(old, new).await
        {
            tracing::warn!(%name, %error, "could not retire a replaced board; retrying");
        }
    }
}
