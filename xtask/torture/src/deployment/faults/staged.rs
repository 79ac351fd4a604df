//! Faults that stage a coincidence.

use std::time::Duration;

use macula_simulated_os::Unsynced;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use super::{BOOT_TIME, Injection};
use crate::deployment::bugs::PlantedBug;
use crate::deployment::history::{ClientRecord, Condition, History, Role, SERVER};
use crate::deployment::plan::DeploymentFault;
use crate::deployment::uplinks::Impairment;
use crate::sessions::history::now;

/// Interval at which a fault looks for its moment, and the time after which it gives up.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Age up to which a delivery is recent enough for a crash to follow it.
const RECENT: Duration = Duration::from_millis(500);

const SESSION_FILES: [&str; 2] = ["gateway.redb", "gateway.redb.journal"];

/// Milliseconds by which a site's wrong clock is ahead of the server's.
const CLOCK_DIFFERENCES_MS: [i64; 6] = [0, 0, 8_000, -8_000, 20_000, -20_000];

/// The space that is left on a nearly full card in turn. With `None`, even overwriting fails.
const FREE_BYTES: [Option<u64>; 6] = [None, None, Some(0), Some(8 << 10), Some(100 << 10), Some(2 << 20)];

impl Injection {
    pub(super) async fn set_both_clocks(&mut self) -> Option<()> {
        let site = self.fault.host;
        self.unless(|it| it == Condition::WrongClock)?;
        self.unless_at(SERVER, |it| it == Condition::WrongClock)?;
        let size_ms = if self.rng.random() { 25_000..60_000 } else { 60_000..3_600_000 };
        let error_ms = self.rng.random_range(size_ms) * if self.rng.random() { 1 } else { -1 };
        let difference_ms = CLOCK_DIFFERENCES_MS[self.rng.random_range(0..CLOCK_DIFFERENCES_MS.len())];
        let wrong = [(SERVER, error_ms), (site, error_ms + difference_ms)].map(|(host, error_ms)| {
            self.set_clock_error(host, error_ms);
            (host, self.begin_at(host, Condition::WrongClock))
        });
        sleep(self.fault.length / 2).await;
        // This is how a site applies a changed fleet file.
        if let Some(down) = self.stop(DeploymentFault::Restart).await {
            self.start(down, Duration::ZERO).await;
        }
        for (host, disturbance) in wrong {
            sleep(self.fault.length / 2).await;
            self.world.hosts[host].set_clock_error(0);
            self.end(disturbance);
        }
        Some(())
    }

    pub(super) async fn vary_free_space(&mut self) -> Option<()> {
        self.unless(|it| matches!(it, Condition::FullDisk | Condition::Enrolling) || it.is_down())?;
        let full = self.begin(Condition::FullDisk);
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        let host = self.host();
        let set_failing = |is_failing| host.process().iter().for_each(|it| it.disk.set_full(is_failing));
        let until = now() + self.fault.length;
        let varying = async {
            while now() < until {
                let free_bytes = FREE_BYTES[rng.random_range(0..FREE_BYTES.len())];
                self.world.note(format_args!("{free_bytes:?} bytes are free"));
                if let Some(process) = host.process() {
                    host.set_capacity(Some(process.disk.used_bytes() + free_bytes.unwrap_or(0)));
                }
                set_failing(free_bytes.is_none());
                sleep(Duration::from_millis(rng.random_range(300..3_000))).await;
            }
        };
        host.rushes.update(|count| count + 1);
        tokio::join!(varying, self.impair(Impairment::Slow, self.fault.length));
        host.rushes.update(|count| count - 1);
        set_failing(false);
        host.set_capacity(None);
        self.end(full);
        Some(())
    }

    pub(super) async fn crash_after_backlog(&mut self) -> Option<()> {
        self.host().rushes.update(|count| count + 1);
        let before_backlog = self.await_backlog().await;
        self.host().rushes.update(|count| count - 1);
        let before_backlog = before_backlog?;
        self.unless_down()?;
        let down = self.begin(Condition::Crashed);
        let unsynced = [Unsynced::Kept, Unsynced::Lost, Unsynced::Torn][self.rng.random_range(0..3)];
        self.host().crash(&self.world, unsynced, Duration::ZERO).await;
        for (name, content) in before_backlog {
            std::fs::write(self.host().data_dir().join(name), content).expect("the file should be written");
        }
        self.start(down, BOOT_TIME).await;
        Some(())
    }

    /// Waits until the hub has got a backlog and a newer message. Returns the files that [`PlantedBug::DeleteLate`] leaves.
    async fn await_backlog(&self) -> Option<Vec<(&'static str, Vec<u8>)>> {
        let deadline = now() + WATCH_TIMEOUT;
        let mut files = Vec::new();
        while now() < deadline {
            sleep(WATCH_INTERVAL).await;
            let history = self.world.history.borrow();
            let hub = history.clients.iter().find(|it| it.role == Role::Hub && it.host == self.fault.host)?;
            if has_passed_backlog(&history, hub) {
                return Some(files);
            }
            let is_offline = hub.connections.last().is_some_and(|it| it.ending.is_some());
            // At QoS 2, any repetition would be found.
            if is_offline && hub.qos == 1 && self.world.has_bug(PlantedBug::DeleteLate) {
                let read = |name| Some((name, std::fs::read(self.host().data_dir().join(name)).ok()?));
                files = SESSION_FILES.into_iter().filter_map(read).collect();
            }
        }
        None
    }
}

/// Returns whether a client has just got a backlog, and then a message that its publisher knows to be delivered.
fn has_passed_backlog(history: &History, client: &ClientRecord) -> bool {
    let Some(connected_at) = client.connections.last().map(|it| it.period.start) else { return false };
    let recent = client.deliveries.iter().rev().take_while(|it| it.at + RECENT >= now());
    let mut messages = recent.filter(|it| !it.is_replay).map(|it| &history.messages[it.message]);
    messages.any(|it| it.sent[0] > connected_at && it.acknowledged.is_some())
        && messages.any(|it| it.sent[0] < connected_at)
}
