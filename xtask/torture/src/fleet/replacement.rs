//! The ways in which an operator replaces a board, and the losses that the server then reports.

use std::rc::Rc;
use std::time::Duration;

use macula::diagnostics::NodeEvent;
use macula::mesh::BoardDecision;
use macula::{Node, NodeId};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::host::Host;
use super::plan::PlantedBug;
use super::traffic::{BoardEnd, Receiver};
use super::world::{POLL_INTERVAL, World};
use crate::report::ALLOWED;
use crate::sessions::history::now;

/// Time for which an operator waits for a site to work before replacing its board.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// Time before its retirement from which the readings of a board that keeps running may stay on it.
const LAST_READINGS: Duration = Duration::from_secs(1);

/// The server's events about a replaced board.
struct ReportedLosses {
    commands: usize,
    has_lost_readings: bool,
}

/// Destroys a board. The new one starts after `delay`, and the operator decides after `decision`.
pub(super) async fn replace_dead(world: &Rc<World>, old: &Rc<Host>, delay: Duration, decision: Duration) {
    old.destroy();
    record_end(world, old);
    world.put_board(world.new_board(old.site, delay));
    sleep(decision).await;
    mark(world, old).await;
}

/// Stops a board in order, `pause` after or before it is marked, and then starts the new one.
pub(super) async fn replace_stopped(
    world: &Rc<World>,
    old: &Rc<Host>,
    marks_first: bool,
    pause: Duration,
) -> Option<()> {
    until_working(world, old).await?;
    record_end(world, old);
    if marks_first {
        mark(world, old).await;
        sleep(pause).await;
    }
    switch_off(old).await;
    if !marks_first {
        sleep(pause).await;
        mark(world, old).await;
    }
    world.put_board(world.new_board(old.site, pause));
    Some(())
}

/// Starts the new board beside the old one. The devices move after `overlap`, and the old board then stops.
pub(super) async fn replace_running(world: &Rc<World>, old: &Rc<Host>, overlap: Duration) -> Option<()> {
    until_working(world, old).await?;
    record_end(world, old);
    mark(world, old).await;
    let new = world.new_board(old.site, Duration::ZERO);
    sleep(overlap).await;
    world.put_board(new);
    switch_off(old).await;
    Some(())
}

/// Runs `fleet replace`, as often as it takes for the server to confirm it.
pub(super) async fn mark(world: &World, board: &Host) {
    let id = board.id().expect("the board has enrolled");
    loop {
        let name = world.name_of(board.site);
        let decision =
            world.server.run(move |node, _| node.operator().mesh().decide(id, &name, BoardDecision::Replace));
        if let Some(Ok(())) = decision.await {
            return world.note(&format!("marked board {}", board.number));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until both devices have sessions at a board, and it is the only one of its site.
pub(super) async fn until_working(world: &World, board: &Host) -> Option<()> {
    let is_working = || {
        let boards =
            world.server.node().map(|node| node.operator().mesh().boards_named(&world.name_of(board.site)));
        let subscribers = board.subscribers.borrow();
        boards.is_some_and(|boards| boards.len() == 1 && boards.first().copied() == board.id())
            && [Receiver::Lamp, Receiver::Valve].iter().all(|device| subscribers.contains(device))
    };
    let waiting = async {
        while !is_working() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(READY_TIMEOUT, waiting).await.ok()
}

async fn switch_off(board: &Host) {
    while board.stop(Duration::MAX).await.is_none() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Adds the end of a board to the traffic, once it is retired and switched off.
fn record_end(world: &Rc<World>, board: &Rc<Host>) {
    let world = world.clone();
    let board = board.clone();
    let id = board.id().expect("the board has enrolled");
    world.ending_boards.update(|count| count + 1);
    spawn_local(async move {
        let reported = loop {
            match world.server.run(move |node, _| until_retired(node, id)).await {
                Some(reported) => break reported,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let retired_at = now();
        while !board.is_destroyed() {
            sleep(POLL_INTERVAL).await;
        }
        let ReportedLosses { commands, has_lost_readings } = reported;
        world.note(&format!(
            "board {} has ended; lost commands: {commands}, readings: {has_lost_readings}",
            board.number
        ));
        let outcome = if commands == 0 {
            "boards that have handed over everything"
        } else {
            &format!("{ALLOWED} a board's reported loss: boards")
        };
        world.count(outcome, 1);
        world.traffic.borrow_mut().ends.push(BoardEnd {
            site: board.site,
            board: board.number,
            // A board that is cut off can be retired while it is still stopping.
            since: board.off_since().min(retired_at),
            at: board.off_since(),
            lost_commands: if world.has_bug(PlantedBug::HideLosses) { 0 } else { commands },
            loses_readings_from: if has_lost_readings {
                Duration::ZERO
            } else {
                retired_at.saturating_sub(LAST_READINGS)
            },
        });
        world.ending_boards.update(|count| count - 1);
    });
}

async fn until_retired(node: Node, board: NodeId) -> ReportedLosses {
    // The events of the previous process are gone.
    if node.operator().mesh().is_retired(&board) {
        return ReportedLosses { commands: usize::MAX, has_lost_readings: true };
    }
    let mut reported = ReportedLosses { commands: 0, has_lost_readings: false };
    let mut events = node.operator().events();
    loop {
        let Ok(event) = events.recv().await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        match event.name {
            _ if field(&event, "node") != Some(&board.to_string()) => {}
            "site_retired" => return reported,
            "board_outbox_lost" => reported.has_lost_readings = true,
            "board_sessions_lost" => {
                let exact = field(&event, "messages").filter(|_| field(&event, "is_exact") == Some("true"));
                reported.commands = exact.and_then(|text| text.parse().ok()).unwrap_or(usize::MAX);
            }
            _ => {}
        }
    }
}

pub(super) fn field<'a>(event: &'a NodeEvent, name: &str) -> Option<&'a str> {
    event.fields.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_str())
}
