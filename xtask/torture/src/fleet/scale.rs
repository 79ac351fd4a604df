//! Measures a fleet without faults while it enrols, gets a change and loses its server.

use std::rc::Rc;
use std::time::{Duration, Instant};

use macula::Node;
use macula_console::ApplyOptions;
use macula_console::api::SettingsState;
use macula_simulated_os::HeapAccount;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use super::check;
use super::host::Host;
use super::revision::Revision;
use super::world::{World, WorldOptions};
use crate::replay;
use crate::sessions::history::now;

/// Time within which the boards after the first are switched on.
const START_PERIOD: Duration = Duration::from_secs(5);

/// Time after each phase for the traffic that it has caused to end.
const SETTLING_TIME: Duration = Duration::from_secs(10);

const IDLE_PERIOD: Duration = Duration::from_secs(30);
const SERVER_DOWNTIME: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const HEADING: &str = "| Phase | Done after | Period | Server's heap | Server's writes | A site's heap | \
    Median uplink | Busiest uplink | Median writes |\n|---|---|---|---|---|---|---|---|---|";

/// The counters at one moment, in bytes.
struct Totals {
    at: Duration,
    server_writes: u64,
    uplinks: Vec<u64>,
    writes: Vec<u64>,
}

/// Prints a row for each phase, and the progress on stderr.
pub(super) fn run(sites: usize, subscribers: usize) -> Result<(), String> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })
        .map_err(|error| error.to_string())?;
    let root = tempfile::tempdir().map_err(|error| error.to_string())?;
    let options = WorldOptions {
        directory: root.path().into(),
        sites,
        has_faults: false,
        bug: None,
        is_verbose: false,
    };
    let report = replay::run_here(1, |_| async move {
        let world = World::new(options);
        LocalSet::new()
            .run_until(world.failed.run_until_cancelled(Box::pin(run_phases(&world, sites, subscribers))))
            .await;
        world.report.take()
    });
    report.verdict()
}

async fn run_phases(world: &Rc<World>, sites: usize, subscribers: usize) {
    world.server.heap.set(Some(HeapAccount::open()));
    world.set_up_server().await;
    for site in 0..sites {
        let board = world.new_board(site, START_PERIOD.mul_f64(site as f64 / sites as f64));
        board.heap.set((site == 0).then(HeapAccount::open));
        world.boards.borrow_mut().push(board);
        if site == 0 {
            // A server learns from its first site that it is public.
            check::convergence(world).await;
        }
    }
    spawn_local(print_progress(world.clone()));
    println!("{HEADING}");

    let before = Totals::of(world);
    finish_phase(world, subscribers, "Enrolment", &before).await;

    let before = Totals::of(world);
    world.apply(Revision::default().next(), ApplyOptions::default()).await;
    finish_phase(world, subscribers, "Change of a user and a setting", &before).await;
    check::sign_ins(world).await;

    let before = Totals::of(world);
    world.server.stop(SERVER_DOWNTIME).await.expect("the server is running");
    world.server.heap.set(Some(HeapAccount::open()));
    finish_phase(world, subscribers, "Restart of the server", &before).await;

    let before = Totals::of(world);
    sleep(IDLE_PERIOD).await;
    print_row(world, "Idle", Duration::ZERO, &before);
}

/// Waits until all sites are current, and a new reading of each is in the history.
async fn finish_phase(world: &Rc<World>, subscribers: usize, phase: &str, before: &Totals) {
    check::convergence(world).await;
    check::deliveries(world, subscribers).await;
    let done_after = now() - before.at;
    sleep(SETTLING_TIME).await;
    print_row(world, phase, done_after, before);
    let knows_others = |node: &Node| node.operator().peers().len() > 1 || node.members().len() > 2;
    let count = world.boards().iter().filter_map(|board| board.node()).filter(knows_others).count();
    if count > 0 {
        // The later phases are still measured.
        world.report.borrow_mut().problems.push(format!("{phase}: {count} sites know of others"));
    }
}

fn print_row(world: &World, phase: &str, done_after: Duration, before: &Totals) {
    let after = Totals::of(world);
    let uplinks = sorted_growth(&before.uplinks, &after.uplinks);
    let writes = sorted_growth(&before.writes, &after.writes);
    let sizes = [
        heap_bytes(&world.server),
        after.server_writes - before.server_writes,
        heap_bytes(&world.boards.borrow()[0]),
        uplinks[uplinks.len() / 2],
        uplinks[uplinks.len() - 1],
        writes[writes.len() / 2],
    ];
    let period = after.at - before.at;
    println!(
        "| {phase} | {} s | {} s | {} |",
        done_after.as_secs(),
        period.as_secs(),
        sizes.map(size).join(" | ")
    );
}

async fn print_progress(world: Rc<World>) {
    let started = Instant::now();
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let listing =
            world.server.run(|node, rollout| async move { (rollout.sites(), node.operator().peers().len()) });
        let (sites, connected) = listing.await.unwrap_or_default();
        let uplinks = Totals::of(&world).uplinks;
        eprintln!(
            "{:.0?} simulated in {:.0?}: {} enrolled, {connected} connected, {} current, {} per uplink, {} at the server",
            now(),
            started.elapsed(),
            sites.len(),
            sites.iter().filter(|site| site.state == SettingsState::Current).count(),
            size(uplinks.iter().sum::<u64>() / uplinks.len() as u64),
            size(heap_bytes(&world.server)),
        );
    }
}

impl Totals {
    fn of(world: &World) -> Self {
        let boards = world.boards();
        Self {
            at: now(),
            server_writes: world.server.written_bytes(),
            uplinks: boards.iter().map(|board| board.network.uplink_bytes()).collect(),
            writes: boards.iter().map(|board| board.written_bytes()).collect(),
        }
    }
}

fn sorted_growth(before: &[u64], after: &[u64]) -> Vec<u64> {
    let mut growth: Vec<u64> = after.iter().zip(before).map(|(after, before)| after - before).collect();
    growth.sort_unstable();
    growth
}

fn heap_bytes(host: &Host) -> u64 {
    host.heap.get().map_or(0, |account| account.bytes() as u64)
}

fn size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        _ => format!("{:.1} MB", bytes as f64 / 1e6),
    }
}
