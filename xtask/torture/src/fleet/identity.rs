//! Faults that concern a site's identity: a new name, and a copy of its card.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use macula::diagnostics::NodeEvents;
use macula::{Node, NodeId};
use tokio::time::{sleep, timeout};

use super::host::Host;
use super::plan::PlantedBug;
use super::traffic::BoardEnd;
use super::world::{POLL_INTERVAL, World};
use super::{check, device, replacement};
use crate::report::ALLOWED;
use crate::sessions::history::now;

/// Time for which the original stays off, in which the server declares it dead.
const ORIGINAL_DOWNTIME: Duration = Duration::from_secs(45);

/// Interval at which the server's choice between a board and its clone is observed.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `sites rename`, as often as it takes for the server to confirm it.
pub(super) async fn rename(world: &World, board: &Host, new: String) -> Option<()> {
    replacement::until_working(world, board).await?;
    let old = world.name_of(board.site);
    world.add_name(board.site, new.clone());
    world.renaming.borrow_mut().insert(board.site);
    loop {
        let names = (old.clone(), new.clone());
        match world.server.run(move |node, _| node.operator().mesh().rename_site(&names.0, &names.1)).await {
            Some(Ok(_)) => break,
            // A power cut can make the server forget the release of a site that it has only just met.
            Some(Err(error)) if error.to_string().contains("is unknown until") => {}
            Some(Err(error)) => world.fail("name", &format!("the server has not renamed {old}: {error}")),
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    world.renaming.borrow_mut().remove(&board.site);
    world.note(&format!("renamed {old} to {new}"));
    Some(())
}

/// Starts a copy of a board's card on other hardware, and runs a meter there until the server has refused it.
pub(super) async fn clone(
    world: &Rc<World>,
    original: &Rc<Host>,
    stops_original: bool,
    length: Duration,
) -> Option<()> {
    replacement::until_working(world, original).await?;
    let clone = world.new_board(original.site, POLL_INTERVAL);
    if original.copy_card(&clone.data_dir()).is_none() {
        clone.destroy();
        return None;
    }
    original.has_clone.set(true);
    if stops_original {
        clone.keep_off(ORIGINAL_DOWNTIME / 2);
        world.disturbed.borrow_mut().push(original.name.clone());
        original.stop(ORIGINAL_DOWNTIME).await;
    }
    let since = now();
    let admitted_until = Cell::new(None);
    let watching = async {
        let mut moves = Moves::default();
        moves.has_new(world, original).await;
        loop {
            sleep(WATCH_INTERVAL).await;
            // The original may return before an admitted clone has become a member.
            if moves.has_new(world, original).await || is_member(world, &clone) {
                admitted_until.set(Some(now()));
                original.is_impersonated.set(true);
            }
        }
    };
    let metering = async {
        loop {
            sleep(4 * POLL_INTERVAL).await;
            device::send_reading(world.clone(), clone.clone(), false).await;
        }
    };
    let deciding = async {
        sleep(length).await;
        check::eventually(world, "clone", async || {
            let sites = world.server.node().map(|node| node.operator().known_sites()).unwrap_or_default();
            let is_reported =
                sites.iter().any(|site| Some(site.id) == original.id() && !site.clones.is_empty());
            match is_member(world, original) {
                true => (!is_reported).then(|| format!("the clone of {} is not reported", original.name)),
                false => Some(format!("the original of {} has not got its site back", original.name)),
            }
        })
        .await;
        let decided_at = now();
        sleep(length).await;
        if admitted_until.get() > Some(decided_at) {
            world.fail("clone", &format!("the refused clone of {} has become a member", original.name));
        }
    };
    tokio::select! {
        () = watching => {}
        () = metering => {}
        () = deciding => {}
    }
    clone.destroy();
    original.has_clone.set(false);
    original.is_impersonated.set(false);
    record_end(
        world,
        &clone,
        since,
        admitted_until.get().filter(|_| !world.has_bug(PlantedBug::AdmitClones)),
    );
    Some(())
}

/// Follows the events in which the server admits a card on other hardware.
#[derive(Default)]
struct Moves {
    /// The events of the server's last process, which may admit a board while it stops.
    events: Option<NodeEvents>,
    instance: Option<u64>,
}

impl Moves {
    /// Returns whether the server has admitted the card of `board` since the last call.
    async fn has_new(&mut self, world: &World, board: &Host) -> bool {
        let mut has_new = self.drain(board).await;
        if let Some(server) = world.server.node() {
            let instance = instance_of(&server, server.node_id());
            if std::mem::replace(&mut self.instance, instance) != instance {
                self.events = Some(server.operator().events());
                has_new |= self.drain(board).await;
            }
        }
        has_new
    }

    async fn drain(&mut self, board: &Host) -> bool {
        let Some((events, id)) = self.events.as_mut().zip(board.id()) else { return false };
        let mut has_moved = false;
        while let Ok(Ok(event)) = timeout(Duration::ZERO, events.recv()).await {
            has_moved |=
                event.name == "board_moved" && replacement::field(&event, "node") == Some(&id.to_string());
        }
        has_moved
    }
}

fn instance_of(viewer: &Node, id: NodeId) -> Option<u64> {
    viewer.members().iter().find(|member| member.id() == id).map(|member| member.instance)
}

/// Returns whether the server lists the current process of `board`, which shares its id with its clones.
fn is_member(world: &World, board: &Host) -> bool {
    let Some((server, node)) = world.server.node().zip(board.node()) else { return false };
    let instance_at = |viewer| instance_of(viewer, node.node_id());
    instance_at(&server).is_some_and(|instance| Some(instance) == instance_at(&node))
}

/// Records a clone that has run from `since` on. While its original is away, it cannot be told from a card that has moved.
fn record_end(world: &World, clone: &Host, since: Duration, admitted_until: Option<Duration>) {
    let mut traffic = world.traffic.borrow_mut();
    match admitted_until {
        Some(_) => world.count(&format!("{ALLOWED} an absent original: clones that were admitted"), 1),
        None => traffic.refused_boards.push(clone.number),
    }
    traffic.ends.push(BoardEnd {
        site: clone.site,
        board: clone.number,
        since,
        at: admitted_until.map_or(since, |until| until + POLL_INTERVAL),
        lost_commands: if admitted_until.is_some() { usize::MAX } else { 0 },
        loses_readings_from: Duration::ZERO,
    });
}
