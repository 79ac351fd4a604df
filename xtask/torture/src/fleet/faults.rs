//! Injects and repairs the planned faults.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use macula_console::ApplyOptions;
use macula_simulated_os::Unsynced;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::alerts::{NOTICE_TIME, OFFLINE_AFTER};
use super::check;
use super::host::{Host, Impairment};
use super::identity;
use super::plan::{FleetFault, PlannedFault, PlantedBug};
use super::replacement;
use super::revision::Revision;
use super::world::{POLL_INTERVAL, World};
use crate::sessions::history::now;

/// Time in which a site tries a harmful setting, rolls it back, and could get it again.
const ROLLBACK_PERIOD: Duration = Duration::from_secs(220);

/// Maximum number of syncs that a power cut lets pass, so that it can hit any step of an enrolment or a change.
const SYNCS_MAX: u32 = 12;

/// Space that is left on a full card. It is less than `health` accepts, and enough for the traffic and the settings.
const FREE_BYTES: u64 = 768 * 1024;

struct Injection {
    world: Rc<World>,
    fault: PlannedFault,
    rng: StdRng,
    /// The sites whose board another fault is changing.
    contested: Rc<RefCell<BTreeSet<usize>>>,
}

/// Injects all faults, and returns when they are repaired.
pub(super) async fn inject(world: &Rc<World>, plan: &[PlannedFault]) {
    let contested = Rc::new(RefCell::default());
    let mut tasks = JoinSet::new();
    for &fault in plan {
        let rng = StdRng::seed_from_u64(fault.seed);
        let mut injection = Injection { world: world.clone(), fault, rng, contested: contested.clone() };
        tasks.spawn_local(async move {
            let PlannedFault { number, kind, site, start, .. } = fault;
            sleep(start).await;
            injection.world.note(&format!("fault {number} begins: {kind:?}, site {site}"));
            if injection.run().await.is_some() {
                injection.world.note(&format!("fault {number} ends"));
                injection.world.report.borrow_mut().count_faults(&[kind], &[kind]);
            }
        });
    }
    tasks.join_all().await;
}

/// The methods return `None` if another fault prevents this one.
impl Injection {
    async fn run(&mut self) -> Option<()> {
        let PlannedFault { kind, site, length, .. } = self.fault;
        let board = self.world.board(site);
        let server = self.world.server.clone();
        match kind {
            FleetFault::Cut => self.disturb(&board).impair(Impairment::Cut, 3 * length).await,
            FleetFault::Absence => {
                self.disturb(&board).impair(Impairment::Cut, OFFLINE_AFTER + NOTICE_TIME + length).await;
            }
            FleetFault::Lossy => self.disturb(&board).impair(Impairment::Lossy, length).await,
            FleetFault::PowerCut => self.cut_power(&board).await?,
            FleetFault::ServerPowerCut => self.cut_power(&server).await?,
            FleetFault::ServerRestart => self.restart_server().await?,
            FleetFault::FullDisk
            | FleetFault::NameClash
            | FleetFault::Replace
            | FleetFault::Swap
            | FleetFault::SwapUnmarked
            | FleetFault::Overlap
            | FleetFault::Rename
            | FleetFault::Clone
            | FleetFault::CloneWhileOff => {
                self.contested.borrow_mut().insert(site).then_some(())?;
                let outcome = self.change_board(&board).await;
                self.contested.borrow_mut().remove(&site);
                outcome?;
            }
            FleetFault::Change => {
                let mut next = self.next_revision()?;
                next.exports += self.rng.random_range(0..=1);
                next.batch = self.rng.random_range(0..=2);
                self.world.apply(next, ApplyOptions::default()).await;
            }
            FleetFault::HarmfulChange => {
                let harmful = Revision { is_harmful: true, batch: 1, ..self.next_revision()? };
                self.world.apply(harmful, ApplyOptions::default()).await;
                sleep(if self.rng.random() { ROLLBACK_PERIOD } else { length }).await;
                self.world.apply(harmful.next(), ApplyOptions::default()).await;
            }
        }
        Some(())
    }

    fn next_revision(&self) -> Option<Revision> {
        self.world.revision().filter(|revision| !revision.is_harmful).map(Revision::next)
    }

    fn disturb<'a>(&self, host: &'a Host) -> &'a Host {
        self.world.disturbed.borrow_mut().push(host.name.clone());
        host
    }

    async fn cut_power(&mut self, host: &Host) -> Option<()> {
        let unsynced = if self.rng.random() { Unsynced::Torn } else { Unsynced::Lost };
        let syncs = self.rng.random_range(0..=SYNCS_MAX);
        let downtime = self.fault.length / 2;
        self.disturb(host).cut_power(unsynced, syncs, downtime).await?;
        sleep(downtime).await;
        Some(())
    }

    async fn restart_server(&self) -> Option<()> {
        let server = self.disturb(&self.world.server);
        let downtime = self.fault.length / 2;
        server.stop(downtime).await?;
        if self.world.has_bug(PlantedBug::ForgetFile) {
            for name in ["fleet.json", "fleet.json.copy"] {
                let _ = std::fs::remove_file(server.data_dir().join(name));
            }
        }
        sleep(downtime).await;
        Some(())
    }

    async fn fill_disk(&self, board: &Host) -> Option<()> {
        replacement::until_working(&self.world, board).await?;
        board.has_full_disk.set(true);
        // The node's files also shrink, which would make room.
        let end = now() + 2 * NOTICE_TIME + self.fault.length;
        while now() < end {
            board.set_free_space(Some(FREE_BYTES));
            sleep(POLL_INTERVAL).await;
        }
        board.has_full_disk.set(false);
        if !self.world.has_bug(PlantedBug::KeepAlerts) {
            board.set_free_space(None);
        }
        Some(())
    }

    async fn clash(&self, holder: &Host) {
        if self.world.has_bug(PlantedBug::GiveNameAway) {
            replacement::mark(&self.world, holder).await;
        }
        let namesake = self.world.new_board(self.fault.site, Duration::ZERO);
        sleep(self.fault.length).await;
        check::refusal(&self.world, &namesake).await;
        namesake.destroy();
    }

    /// Runs a fault that needs the site's board for itself.
    async fn change_board(&mut self, board: &Rc<Host>) -> Option<()> {
        let PlannedFault { kind, length, .. } = self.fault;
        let world = &self.world;
        check::enrolment(world, board).await;
        let pause = length.mul_f64(self.rng.random());
        match kind {
            FleetFault::Replace => replacement::replace_dead(world, board, pause, length / 2).await,
            FleetFault::Swap => replacement::replace_stopped(world, board, true, pause / 2).await?,
            FleetFault::SwapUnmarked => replacement::replace_stopped(world, board, false, pause / 2).await?,
            FleetFault::Overlap => replacement::replace_running(world, board, length).await?,
            FleetFault::Rename => {
                identity::rename(world, board, format!("renamed-{}", self.fault.number)).await?;
            }
            FleetFault::Clone => identity::clone(world, board, false, length).await?,
            FleetFault::CloneWhileOff => identity::clone(world, board, true, length).await?,
            FleetFault::FullDisk => self.fill_disk(board).await?,
            _ => self.clash(board).await,
        }
        Some(())
    }
}
