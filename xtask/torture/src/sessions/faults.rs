//! Injects and repairs the planned faults, and records the outages that they cause.

use std::cell::{Cell, RefCell};
use std::fs;
use std::rc::Rc;
use std::time::Duration;

use macula::backup::{BackupReader, RestoreOptions};
use macula_simulated_os::{Unsynced, step_wall_clock};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::World;
use super::history::{Cause, Event, MESH, now};
use super::plan::{PlannedFault, SessionFault};
use crate::faults::Fault;
use crate::simulated::network;

/// Time allowed for the gateways to find each other without faults.
const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for which an outage still counts after the gateways see each other, while connections are reestablished.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// How long a crash waits for a sync to interrupt.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Time within which a gateway repeats its failed writes.
const DISK_RETRY_TIME: Duration = Duration::from_secs(6);

const CLOCK_STEP_MAX_MS: i64 = 3_600_000;
/// Time after which a restored gateway with a wrong clock gets the right time.
const TIME_SYNC_DELAY: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct Injector {
    world: Rc<World>,
    /// The faults of the network that have begun and not ended.
    active: RefCell<Vec<(Fault, PlannedFault)>>,
    /// Whether a restored gateway has yet to get the right time.
    is_clock_behind: Cell<bool>,
}

/// Injects all faults, and returns when they are repaired.
pub(super) async fn inject(world: &Rc<World>, plan: Vec<PlannedFault>) {
    let injector = Rc::new(Injector {
        world: world.clone(),
        active: RefCell::default(),
        is_clock_behind: Cell::new(false),
    });
    let mut tasks = JoinSet::new();
    for fault in plan {
        tasks.spawn_local(injector.clone().run(fault));
    }
    tasks.join_all().await;
}

/// Waits until `has_healed`, and records a failure if that takes too long.
pub(super) async fn wait_until(world: &World, has_healed: impl Fn() -> bool) {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    while !has_healed() {
        if Instant::now() >= deadline {
            return world
                .recorder
                .record(MESH, Event::Failure("the gateways did not find each other".to_owned()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Injector {
    async fn run(self: Rc<Self>, fault: PlannedFault) {
        use SessionFault::*;
        sleep(fault.start).await;
        match fault.kind {
            Partition => self.disturb_network(Fault::Partition, &fault).await,
            OneWay => self.disturb_network(Fault::OneWay, &fault).await,
            Pause => self.disturb_network(Fault::Stop, &fault).await,
            Late => self.disturb_network(Fault::Late, &fault).await,
            Kill | PowerCut | Restart | Replace => self.stop_machine(&fault).await,
            Rollback => self.roll_back(&fault).await,
            Restore => self.restore(&fault).await,
            FullDisk => self.fill_disk(&fault).await,
            Clock => {
                let millis =
                    StdRng::seed_from_u64(fault.seed).random_range(-CLOCK_STEP_MAX_MS..CLOCK_STEP_MAX_MS);
                self.begin(&fault);
                self.note(format!("the wall clock steps by {millis} ms"));
                step_wall_clock(millis);
            }
            Join => {
                let outage = self.begin_outage(&fault, Cause::Join);
                sleep(fault.length).await;
                self.start_machine(&fault, outage).await;
            }
            Drop | Move | Subscribe => unreachable!("clients inject these"),
        }
    }

    async fn disturb_network(&self, kind: Fault, fault: &PlannedFault) {
        self.begin(fault);
        let outage = (kind != Fault::Late)
            .then(|| self.world.recorder.begin_outage(fault.victims.clone(), Cause::Network));
        if kind == Fault::Late {
            self.world.recorder.delay(fault.length);
        }
        self.active.borrow_mut().push((kind, fault.clone()));
        self.update_network();
        sleep(fault.length).await;
        self.active.borrow_mut().retain(|(_, other)| other.number != fault.number);
        self.update_network();
        self.note(format!("{fault} ends"));
        if let Some(outage) = outage {
            self.end_outage(fault, outage).await;
        }
    }

    async fn stop_machine(&self, fault: &PlannedFault) {
        let cluster = &self.world.cluster;
        let victim = fault.victims[0];
        if !cluster.running().contains(&victim) {
            return;
        }
        let is_replaced = fault.kind == SessionFault::Replace;
        let outage = self.begin_outage(fault, if is_replaced { Cause::DiskLost } else { Cause::Down });
        let mut rng = StdRng::seed_from_u64(fault.seed);
        let delay_max = if rng.random() { SYNC_TIMEOUT } else { Duration::ZERO };
        match fault.kind {
            SessionFault::Restart => {
                self.world.recorder.shutdown();
                cluster.shut_down(victim).await;
            }
            SessionFault::PowerCut if rng.random() => cluster.crash(victim, Unsynced::Torn, delay_max).await,
            SessionFault::PowerCut => cluster.crash(victim, Unsynced::Lost, delay_max).await,
            SessionFault::Kill => cluster.crash(victim, Unsynced::Kept, delay_max).await,
            _ => cluster.kill(victim).await,
        }
        if is_replaced {
            fs::remove_dir_all(cluster.replace_data_dir(victim)).expect("the directory should be deleted");
        }
        sleep(fault.length).await;
        self.start_machine(fault, outage).await;
    }

    async fn roll_back(&self, fault: &PlannedFault) {
        let cluster = &self.world.cluster;
        let victim = fault.victims[0];
        let Some(disk) = cluster.disk(victim) else { return };
        let image = cluster.data_dir(victim).with_extension(format!("image-{}", fault.number));
        disk.copy_to(&image, Unsynced::Kept).expect("the directory should be copied");
        self.note(format!("{fault} takes its image"));
        let taken_at = now();
        sleep(fault.length).await;
        if cluster.running().contains(&victim) {
            let outage = self.begin_outage(fault, Cause::DiskLost);
            self.world.recorder.rollback(taken_at);
            cluster.kill(victim).await;
            let current = cluster.replace_data_dir(victim);
            fs::remove_dir_all(&current)
                .and_then(|()| fs::rename(image, current))
                .expect("the image should be restored");
            self.start_machine(fault, outage).await;
        }
    }

    async fn restore(&self, fault: &PlannedFault) {
        let cluster = &self.world.cluster;
        let victim = fault.victims[0];
        let taken_at = now();
        let Some(backup) = cluster.backup(victim).await.filter(|_| !self.is_clock_behind.get()) else {
            return;
        };
        self.note(format!("{fault} has its backup"));
        let mut rng = StdRng::seed_from_u64(fault.seed);
        for _ in 0..rng.random_range(1..=2) {
            sleep(fault.length / 2).await;
            if !cluster.running().contains(&victim) {
                continue;
            }
            let outage = self.begin_outage(fault, Cause::DiskLost);
            self.world.recorder.rollback(taken_at);
            cluster.kill(victim).await;
            self.world.records.borrow_mut().undone.push((victim, taken_at..=now()));
            let is_behind = rng.random_bool(0.3) && !self.is_clock_behind.replace(true);
            if is_behind {
                self.note("the wall clock falls behind".to_owned());
                step_wall_clock(-CLOCK_STEP_MAX_MS);
            }
            let directory = cluster.replace_data_dir(victim);
            fs::remove_dir_all(&directory).expect("the directory should be deleted");
            BackupReader::open(backup.as_slice())
                .and_then(|reader| reader.restore(&directory, RestoreOptions::default()))
                .expect("the backup should be restored");
            self.start_machine(fault, outage).await;
            if is_behind {
                sleep(TIME_SYNC_DELAY).await;
                self.note("the wall clock is right again".to_owned());
                step_wall_clock(CLOCK_STEP_MAX_MS);
                self.is_clock_behind.set(false);
            }
        }
    }

    async fn fill_disk(&self, fault: &PlannedFault) {
        let Some(disk) = self.world.cluster.disk(fault.victims[0]) else { return };
        self.begin(fault);
        disk.set_full(true);
        self.world.recorder.full_disk(fault.victims[0], now()..=now() + fault.length + DISK_RETRY_TIME);
        sleep(fault.length).await;
        disk.set_full(false);
        self.note(format!("{fault} ends"));
    }

    async fn start_machine(&self, fault: &PlannedFault, outage: usize) {
        let id = self.world.cluster.start(fault.victims[0]).await;
        // The machine may have a new id.
        self.update_network();
        self.note(format!("{fault} ends, and the node is {}", id.short()));
        self.end_outage(fault, outage).await;
    }

    /// Applies exactly the active faults to the network.
    fn update_network(&self) {
        let cluster = &self.world.cluster;
        for kind in [Fault::Stop, Fault::Partition, Fault::Late] {
            network::end(cluster.network(), kind, &cluster.ids(|_| true));
        }
        for (kind, fault) in self.active.borrow().iter() {
            let side = cluster.ids(|gateway| fault.victims.contains(&gateway));
            let others = cluster.ids(|gateway| !fault.victims.contains(&gateway));
            network::begin(cluster.network(), *kind, &side, &others, &mut StdRng::seed_from_u64(fault.seed));
        }
    }

    /// Ends an outage once its victims and the other gateways see each other, except where another fault prevents that.
    async fn end_outage(&self, fault: &PlannedFault, outage: usize) {
        let cluster = &self.world.cluster;
        let have_met =
            |one, other| self.separates(one, other) || (cluster.sees(one, other) && cluster.sees(other, one));
        let has_healed =
            || fault.victims.iter().all(|victim| (0..cluster.size()).all(|other| have_met(*victim, other)));
        wait_until(&self.world, has_healed).await;
        self.world.recorder.end_outage(outage, now() + RECONNECT_GRACE);
    }

    fn separates(&self, one: usize, other: usize) -> bool {
        let running = self.world.cluster.running();
        let is_between = |(kind, fault): &(Fault, PlannedFault)| {
            *kind != Fault::Late && fault.victims.contains(&one) != fault.victims.contains(&other)
        };
        !running.contains(&one) || !running.contains(&other) || self.active.borrow().iter().any(is_between)
    }

    fn begin_outage(&self, fault: &PlannedFault, cause: Cause) -> usize {
        if let Some(age) =
            self.world.cluster.outbox_age(fault.victims[0]).filter(|_| cause == Cause::DiskLost)
        {
            self.world.recorder.lost_backlog(age);
        }
        self.begin(fault);
        self.world.recorder.begin_outage(fault.victims.clone(), cause)
    }

    fn begin(&self, fault: &PlannedFault) {
        self.world.took_effect.borrow_mut().push(fault.kind);
        self.note(format!("{fault} begins"));
    }

    fn note(&self, text: String) {
        self.world.recorder.record(MESH, Event::Note(text));
    }
}
