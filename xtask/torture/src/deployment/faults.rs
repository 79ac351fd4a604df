//! Injects and repairs the planned faults, and records the conditions that they cause.

mod staged;

use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula::backup::{BackupReader, RestoreOptions};
use macula_simulated_os::{Disk, Unsynced};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::bugs::PlantedBug;
use super::history::{CLOUD, Condition, Disturbance, HostIndex, SERVER};
use super::host::Host;
use super::plan::{DeploymentFault, PlannedFault};
use super::uplinks::Impairment;
use super::{World, operator};
use crate::sessions::history::now;

/// How long a crash waits for a sync to interrupt.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

const BOOT_TIME: Duration = Duration::from_secs(3);

/// The space that is left on a nearly full disk.
const FREE_BYTES: [u64; 4] = [0, 0, 8 << 10, 200 << 10];

struct Injection {
    world: Rc<World>,
    fault: PlannedFault,
    rng: StdRng,
}

/// Injects all faults, and returns when they are repaired.
pub(super) async fn inject(world: &Rc<World>, plan: &[PlannedFault]) {
    let mut tasks = JoinSet::new();
    for fault in plan {
        let mut injection =
            Injection { world: world.clone(), fault: *fault, rng: StdRng::seed_from_u64(fault.seed) };
        tasks.spawn_local(async move {
            if injection.run().await.is_some() {
                injection.world.history.borrow_mut().faults.push(injection.fault.kind);
            }
        });
    }
    tasks.join_all().await;
}

/// The methods return `None` if another fault prevents this one.
impl Injection {
    async fn run(&mut self) -> Option<()> {
        use DeploymentFault::*;
        let kind = self.fault.kind;
        if kind != Join {
            sleep(self.fault.start).await;
        }
        match kind {
            Cut => self.impair(Impairment::Cut, self.fault.length).await,
            Slow => self.impair(Impairment::Slow, self.fault.length).await,
            Lossy => self.impair(Impairment::Lossy, self.fault.length).await,
            Flap => self.flap().await,
            Clock | ClockAtStart => self.set_wrong_clock().await?,
            FullDisk | FullAtStart => self.fill_disk().await?,
            Restart | Kill | PowerCut => {
                let down = self.stop(kind).await?;
                self.start(down, self.fault.length / 2).await;
            }
            Join => {
                let enrolling = self.begin(Condition::Enrolling);
                self.world.history.borrow_mut().disturbances[enrolling].period.start = Duration::ZERO;
                sleep(self.fault.start).await;
                operator::enrol(&self.world, self.fault.host).await;
                self.end(enrolling);
            }
            Replace => self.replace().await?,
            Retire => self.retire().await?,
            Restore => self.restore().await?,
            CrashAfterBacklog => self.crash_after_backlog().await?,
            BothClocks => self.set_both_clocks().await?,
            NearlyFull => self.vary_free_space().await?,
        }
        Some(())
    }

    async fn impair(&self, impairment: Impairment, length: Duration) {
        let World { hosts, uplinks, .. } = &*self.world;
        let site = self.host().place.site;
        let affected = (0..hosts.len()).filter(|host| hosts[*host].place.site == site);
        let disturbances: Vec<_> = affected.map(|host| self.begin_at(host, Condition::BadUplink)).collect();
        uplinks.impair(self.fault.number, site, Some(impairment), hosts);
        sleep(length).await;
        if let Some(server) = hosts[SERVER].id().filter(|_| self.world.has_bug(PlantedBug::DropBacklog)) {
            self.host().run(move |node| node.operator().discard_backlogs(server)).await;
        }
        uplinks.impair(self.fault.number, site, None, hosts);
        disturbances.into_iter().for_each(|index| self.end(index));
    }

    async fn flap(&mut self) {
        let until = now() + self.fault.length;
        while now() < until {
            let outage = Duration::from_millis(self.rng.random_range(500..12_000));
            self.impair(Impairment::Cut, outage).await;
            self.world.uplinks.network(self.host().place.site).flush_router();
            sleep(Duration::from_millis(self.rng.random_range(200..5_000))).await;
        }
    }

    async fn set_wrong_clock(&mut self) -> Option<()> {
        self.unless(|it| it == Condition::WrongClock)?;
        let is_at_start = self.fault.kind == DeploymentFault::ClockAtStart;
        let down = if is_at_start { Some(self.stop(DeploymentFault::Kill).await?) } else { None };
        let mut disturbances = vec![self.begin(Condition::WrongClock)];
        let mut error_ms =
            self.rng.random_range(30_000..6 * 3_600_000) * if self.rng.random() { 1 } else { -1 };
        if is_at_start && self.host().place.site != CLOUD && self.rng.random_bool(0.3) {
            error_ms = -(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_millis() as i64);
            disturbances.push(self.begin(Condition::UnsetClock));
        }
        self.set_clock_error(self.fault.host, error_ms);
        if let Some(down) = down {
            self.start(down, BOOT_TIME).await;
        }
        sleep(self.fault.length).await;
        self.host().set_clock_error(0);
        disturbances.into_iter().for_each(|index| self.end(index));
        Some(())
    }

    fn set_clock_error(&self, host: HostIndex, error_ms: i64) {
        self.world
            .note(format_args!("the clock of {} is off by {error_ms} ms", self.world.hosts[host].place));
        self.world.history.borrow_mut().clock_errors.push((host, error_ms as f64 / 1e3));
        self.world.hosts[host].set_clock_error(error_ms);
    }

    async fn fill_disk(&mut self) -> Option<()> {
        self.unless(|it| matches!(it, Condition::FullDisk | Condition::Enrolling) || it.is_down())?;
        let free_bytes = FREE_BYTES[self.rng.random_range(0..FREE_BYTES.len())];
        let how = if self.rng.random() { DeploymentFault::Restart } else { DeploymentFault::PowerCut };
        let down = if self.fault.kind == DeploymentFault::FullAtStart { self.stop(how).await } else { None };
        let full = self.begin(Condition::FullDisk);
        let directory = self.host().data_dir();
        let used_bytes = Disk::mount(&directory).expect("the directory exists").used_bytes();
        self.world.note(format_args!("{free_bytes} bytes are free"));
        self.host().set_capacity(Some(used_bytes + free_bytes));
        if let Some(down) = down {
            if self.world.has_bug(PlantedBug::EraseOutbox) {
                let _ = std::fs::remove_dir_all(directory.join("durable"));
            }
            self.start(down, BOOT_TIME).await;
        }
        sleep(self.fault.length).await;
        self.host().set_capacity(None);
        self.end(full);
        Some(())
    }

    async fn replace(&mut self) -> Option<()> {
        let down = self.destroy(Condition::Destroyed).await?;
        let old = self.host().id()?;
        let retirement_delay = self.fault.length.mul_f64(self.rng.random());
        let retirement = async {
            sleep(retirement_delay).await;
            operator::retire(&self.world, old).await;
            self.world.history.borrow_mut().retirements.insert(down, now());
        };
        let replacement = async {
            sleep(self.fault.length / 2).await;
            operator::enrol(&self.world, self.fault.host).await;
            self.end(down);
        };
        tokio::join!(retirement, replacement);
        Some(())
    }

    async fn retire(&self) -> Option<()> {
        self.destroy(Condition::Destroyed).await?;
        sleep(self.fault.length).await;
        let is_mistaken = self.world.has_bug(PlantedBug::RetireOther);
        let host =
            self.world.hosts.iter().find(|it| is_mistaken && it.place.site == 1).unwrap_or(self.host());
        operator::retire(&self.world, host.id()?).await;
        Some(())
    }

    async fn restore(&self) -> Option<()> {
        self.unless_down()?;
        let taken_at = now();
        let id = self.host().id();
        let backup = self.host().run(|node| async move {
            let mut file = Vec::new();
            node.operator().backup().await.ok()?.write_to(&mut file).ok().map(|_| file)
        });
        let backup = backup.await??;
        sleep(self.fault.length / 2).await;
        if self.host().id() != id {
            return None;
        }
        let down = self.destroy(Condition::Restored(taken_at)).await?;
        BackupReader::open(backup.as_slice())
            .and_then(|reader| reader.restore(&self.host().data_dir(), RestoreOptions::default()))
            .expect("the backup should be restored");
        self.start(down, self.fault.length / 2).await;
        Some(())
    }

    async fn destroy(&self, condition: Condition) -> Option<usize> {
        let losses = operator::reported_losses(&self.world, self.fault.host).await;
        self.unless_down()?;
        self.world.history.borrow_mut().former_losses.extend(losses);
        let down = self.begin(condition);
        self.host().kill(&self.world).await;
        self.host().replace_disk();
        Some(down)
    }

    async fn stop(&mut self, how: DeploymentFault) -> Option<usize> {
        self.unless_down()?;
        let down =
            self.begin(if how == DeploymentFault::Restart { Condition::Stopped } else { Condition::Crashed });
        match how {
            DeploymentFault::Restart => {
                _ = self.host().run(|node| async move { node.shutdown().await }).await;
            }
            DeploymentFault::PowerCut => {
                let unsynced = if self.rng.random() { Unsynced::Torn } else { Unsynced::Lost };
                self.host().crash(&self.world, unsynced, SYNC_TIMEOUT).await;
            }
            _ => {}
        }
        self.host().kill(&self.world).await;
        Some(down)
    }

    async fn start(&self, down: usize, delay: Duration) {
        sleep(delay).await;
        match self.host().start(&self.world, None).await {
            Ok(()) => self.end(down),
            Err(error) => self.world.fail(format!("{} did not start: {error}", self.host().place)),
        }
    }

    fn unless_down(&self) -> Option<()> {
        self.unless(|it| it.is_down() || it == Condition::Enrolling)
    }

    fn unless(&self, conflicts: impl Fn(Condition) -> bool) -> Option<()> {
        self.unless_at(self.fault.host, conflicts)
    }

    fn unless_at(&self, host: HostIndex, conflicts: impl Fn(Condition) -> bool) -> Option<()> {
        let history = self.world.history.borrow();
        let mut current = history.disturbances.iter().filter(|it| it.period.end == Duration::MAX);
        current.all(|it| it.host != host || !conflicts(it.condition)).then_some(())
    }

    fn begin(&self, condition: Condition) -> usize {
        self.begin_at(self.fault.host, condition)
    }

    /// Returns the index of the new disturbance.
    fn begin_at(&self, host: HostIndex, condition: Condition) -> usize {
        let PlannedFault { number, kind, .. } = self.fault;
        self.world.note(format_args!(
            "fault {number} ({kind:?}): {} is {condition:?}",
            self.world.hosts[host].place
        ));
        let disturbances = &mut self.world.history.borrow_mut().disturbances;
        disturbances.push(Disturbance { host, condition, period: now()..Duration::MAX });
        disturbances.len() - 1
    }

    fn end(&self, index: usize) {
        let disturbance = &mut self.world.history.borrow_mut().disturbances[index];
        disturbance.period.end = now();
        self.world.note(format_args!("fault {}: no longer {:?}", self.fault.number, disturbance.condition));
    }

    fn host(&self) -> &Host {
        &self.world.hosts[self.fault.host]
    }
}
