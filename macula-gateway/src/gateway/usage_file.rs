//! Keeps the users' charges for logs and shared state across restarts.
//!
//! The file is written when a resource's usage has changed by 1 % of its limit, and when the gateway stops. A crash therefore
//! forgives little, and a gateway with a small or steady usage writes nothing while it runs.

use std::path::PathBuf;
use std::time::Duration;

use macula::data_dir::file::{load_or_quarantine, replace_own};
use macula::tasks::spawn_blocking;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::quota::{Charge, Resource};
use tokio::time::sleep;

use crate::http::LogUsage;

const FILE: &str = "gateway-usage.json";
const FILE_BYTES_MAX: u64 = 256 << 20;

/// Minimum interval between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

const RESOURCES: [Resource; 3] = [Resource::Logs, Resource::LogBytes, Resource::StateBytes];

/// A resource's label, a user, the name of a log or an object, and the amount.
type SavedCharge = (String, String, String, u64);

pub(super) struct UsageFile {
    path: Option<PathBuf>,
    /// The usage of each of [`RESOURCES`] in the file.
    saved: [u64; 3],
}

impl UsageFile {
    /// Reinstates the saved charges. Blocks on disk I/O.
    pub(super) fn load(hub: &Hub) -> Self {
        let path = hub.node.operator().data_dir().map(|directory| directory.join(FILE));
        let parse = |bytes: &[u8]| serde_json::from_slice::<Vec<SavedCharge>>(bytes);
        let charges = path
            .as_ref()
            .and_then(|path| load_or_quarantine(path, "the users' usage", FILE_BYTES_MAX, parse));
        for (label, user, name, amount) in charges.iter().flatten() {
            let Some(&resource) = RESOURCES.iter().find(|resource| resource.label() == label) else {
                continue;
            };
            let charge = hub.quotas.of(resource).user(&user.as_str().into()).charge(*amount);
            if resource != Resource::StateBytes {
                hub.service::<LogUsage>().add(name, resource, charge);
            } else if let Ok(name) = name.parse() {
                hub.state_usage().restore(name, charge);
            }
        }
        Self { path, saved: usage(hub) }
    }

    /// Saves considerable changes until the gateway stops.
    pub(super) async fn run(&mut self, hub: &Hub) {
        let has_changed = |(resource, saved): (&Resource, &u64)| {
            let quota = hub.quotas.of(*resource);
            quota.used_by_users().abs_diff(*saved) >= quota.total().limit() / 100
        };
        while hub.stop.run_until_cancelled(sleep(SAVE_INTERVAL)).await.is_some() {
            if RESOURCES.iter().zip(&self.saved).any(has_changed) {
                self.save(hub).await;
            }
        }
    }

    /// Saves the charges if they have changed at all.
    pub(super) async fn save(&mut self, hub: &Hub) {
        let usage = usage(hub);
        let Some(path) = self.path.clone().filter(|_| usage != self.saved) else { return };
        let json = encode(hub);
        match spawn_blocking(move || replace_own(&path, &json)).await {
            Ok(Ok(())) => self.saved = usage,
            failure => tracing::debug!(?failure, "could not save the users' usage"),
        }
    }
}

fn usage(hub: &Hub) -> [u64; 3] {
    RESOURCES.map(|resource| hub.quotas.of(resource).used_by_users())
}

/// Writes each [`SavedCharge`] directly, since a list of them would take several times the memory.
fn encode(hub: &Hub) -> Vec<u8> {
    let mut json = vec![b'['];
    let mut write = |resource: Resource, name: &str, charge: &Charge| {
        if json.len() > 1 {
            json.push(b',');
        }
        let saved = (resource.label(), charge.user(), name, charge.amount());
        serde_json::to_writer(&mut json, &saved).expect("strings and numbers can be written to memory");
    };
    hub.service::<LogUsage>().for_each(&mut write);
    hub.state_usage().for_each(&mut |name, charge| write(Resource::StateBytes, name, charge));
    json.push(b']');
    json
}
