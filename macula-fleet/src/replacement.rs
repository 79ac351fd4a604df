//! Completes the replacement of the boards that an operator has marked.

use std::time::Duration;

use macula::gateway::HandoverStep;
use macula::membership::{Event, EventReceiver};
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula::{Node, NodeId, WeakNode};
use tokio::time::timeout;

use crate::AssignmentStatus;
use crate::request::{self, ASSIGNMENT_ROUTE};

/// Interval between checks of the boards that replace others.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether a board has yet to put its part of the fleet file into force.
pub(crate) type LacksSettings<'a> = &'a (dyn Fn(&Node, NodeId) -> bool + Sync);

/// Checks the marked boards until the node is dropped.
pub(crate) async fn run(node: &WeakNode, lacks_settings: LacksSettings<'_>) {
    let mut assigned = Vec::new();
    while let Some(node) = node.upgrade() {
        let marked = node.operator().mesh().replaced_boards();
        let events = node.member_events();
        replace_boards(node, lacks_settings, &mut assigned).await;
        // A board uploads its sessions as it stops, and their clients may be about to get newer messages from the new one.
        let _ = timeout(REPLACEMENT_INTERVAL, departure(events, &marked)).await;
    }
}

/// Waits until one of the `boards` leaves the mesh or is declared dead.
async fn departure(mut events: EventReceiver, boards: &[(NodeId, String)]) {
    while let Ok(event) = events.recv().await {
        if let Event::Left(member) | Event::Confirmed(member) = event
            && boards.iter().any(|(id, _)| *id == member.id())
        {
            return;
        }
    }
    std::future::pending::<()>().await;
}

/// Retires each marked board whose successor has its settings and the scope's retained values. `assigned` are the
/// successors that may already copy their boards' backlogs.
async fn replace_boards(node: Node, lacks_settings: LacksSettings<'_>, assigned: &mut Vec<NodeId>) {
    let operator = node.operator();
    let mesh = operator.mesh();
    let has_sessions =
        |id| operator.backlogs().iter().any(|it| it.owner == id && it.name == GATEWAY_SUBSCRIPTION);
    for (old, name) in mesh.replaced_boards() {
        let is_successor = |id: &NodeId| *id != old && node.members().iter().any(|member| member.id() == *id);
        let Some(new) = mesh.boards_named(&name).into_iter().find(is_successor) else { continue };
        // A board that is still running keeps its sessions and its commands until it is retired.
        let is_absent = node.members().iter().all(|member| member.id() != old);
        if has_sessions(old) && is_absent {
            // The messages in its sessions are older than those in its backlog. It has further ones if it has returned.
            if let Some(gateway) = operator.gateway()
                && let Err(error) =
                    gateway.hand_over_board(old, HandoverStep::Deliver { successor: new }).await
            {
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
