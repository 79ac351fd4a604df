//! Faults that stage a coincidence.

use std::time::Duration;

use macula_simulated_os::Unsynced;
use rand::RngExt as _;
use tokio::time::sleep;

use super::{BOOT_TIME, Injection};
use crate::deployment::bugs::PlantedBug;
use crate::deployment::history::{ClientRecord, Condition, History, Role};
use crate::sessions::history::now;

/// Interval at which a fault looks for its moment, and the time after which it gives up.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
const WATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Age up to which a delivery is recent enough for a crash to follow it.
const RECENT: Duration = Duration::from_millis(500);

const SESSION_FILES: [&str; 2] = ["gateway.redb", "gateway.redb.journal"];

impl Injection {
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
            if is_offline && self.world.has_bug(PlantedBug::DeleteLate) {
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
