//! Charges users for the logs that they have created, and for the entries that they have appended.
//!
//! Entries do not record users. A user is therefore charged for all its appends to a log, up to the log's current size.

use std::sync::Arc;
use std::time::Duration;

use macula_gateway_core::hub::{Hub, Service};
use macula_gateway_core::quota::{Charge, Resource};
use macula_http::Failure;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of known logs at which the deleted ones are forgotten. It is twice the limit of a group.
const KNOWN_MAX: usize = 2_000;

/// Approximate disk space of an entry without its content.
const ENTRY_BYTES: u64 = 64;

/// Minimum interval between measurements of the disk.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// The logs to which clients have appended.
#[derive(Default)]
pub(crate) struct LogUsage {
    known: Mutex<Vec<Arc<KnownLog>>>,
    measured_at: Mutex<Option<Instant>>,
}

/// A log that exists, or that the holder of a reference is creating.
pub(super) struct KnownLog {
    name: String,
    /// The charge for its creation, if a client created it, and one for each user's entries.
    charges: Mutex<Vec<(Resource, Charge)>>,
}

impl Service for LogUsage {}

impl LogUsage {
    /// Checks that the user has room for an entry, and charges it if the append would create the log. Hold the result until
    /// the append has ended.
    pub(super) async fn admit(
        &self,
        hub: &Hub,
        user: &Arc<str>,
        name: &str,
        entry_bytes: usize,
    ) -> Result<Arc<KnownLog>, Failure> {
        self.measure_disk(hub);
        let bytes = ENTRY_BYTES + entry_bytes as u64;
        let space = hub.quotas.log_bytes.user(user);
        if !space.has_room(bytes) {
            self.release_deleted(hub).await?;
        }
        space.check(bytes, 100)?;
        if let Some(known) = self.get(name) {
            return Ok(known);
        }
        let is_new = hub.node.log(name)?.info().await?.is_none();
        let account = hub.quotas.logs.user(user);
        let is_crowded = self.known.lock().len() >= KNOWN_MAX;
        if is_crowded || is_new && !account.has_room(1) {
            self.release_deleted(hub).await?;
        }
        // A concurrent append may have been admitted meanwhile.
        if is_new && self.get(name).is_none() {
            self.add(name, Resource::Logs, account.try_charge(1)?);
        }
        Ok(self.get_or_insert(name))
    }

    /// Keeps a charge until the log, or its entries, are deleted.
    pub(crate) fn add(&self, name: &str, resource: Resource, charge: Charge) {
        self.get_or_insert(name).charges.lock().push((resource, charge));
    }

    /// Visits each charge with the name of its log.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(Resource, &str, &Charge)) {
        for known in self.known.lock().iter() {
            for (resource, charge) in known.charges.lock().iter() {
                visit(*resource, &known.name, charge);
            }
        }
    }

    fn get(&self, name: &str) -> Option<Arc<KnownLog>> {
        self.known.lock().iter().find(|known| known.name == name).cloned()
    }

    fn get_or_insert(&self, name: &str) -> Arc<KnownLog> {
        self.get(name).unwrap_or_else(|| {
            let known = Arc::new(KnownLog { name: name.to_owned(), charges: Mutex::default() });
            self.known.lock().push(known.clone());
            known
        })
    }

    fn measure_disk(&self, hub: &Hub) {
        let mut measured_at = self.measured_at.lock();
        if measured_at.is_none_or(|at| at.elapsed() >= MEASURE_INTERVAL) {
            *measured_at = Some(Instant::now());
            let operator = hub.node.operator();
            let stores_logs = operator
                .groups()
                .iter()
                .any(|group| group.realm == hub.node.realm() && group.member.is_some());
            hub.quotas.measure_log_space(operator.data_dir().filter(|_| stores_logs));
        }
    }

    /// Releases the charges for deleted logs and entries.
    async fn release_deleted(&self, hub: &Hub) -> Result<(), Failure> {
        // The listing may lack a log that is being created.
        let is_idle = |known: &Arc<KnownLog>| Arc::strong_count(known) == 1;
        let mut deleted: Vec<String> =
            self.known.lock().iter().filter(|known| is_idle(known)).map(|known| known.name.clone()).collect();
        let mut after = None;
        loop {
            let page = hub.node.operator().logs(hub.node.realm(), after).await?;
            deleted.retain(|name| !page.iter().any(|info| info.log.as_str() == name));
            for info in &page {
                if let Some(known) = self.get(info.log.as_str()) {
                    known.cap(info.bytes + ENTRY_BYTES * (info.next.0 - info.first.0));
                }
            }
            let Some(last) = page.last() else { break };
            after = Some(last.log.clone());
        }
        self.known.lock().retain(|known| !is_idle(known) || !deleted.contains(&known.name));
        Ok(())
    }
}

impl KnownLog {
    /// Charges the user for an entry.
    pub(super) fn charge(&self, hub: &Hub, user: &Arc<str>, entry_bytes: usize) {
        let bytes = ENTRY_BYTES + entry_bytes as u64;
        let mut charges = self.charges.lock();
        match charges
            .iter()
            .find(|(resource, charge)| *resource == Resource::LogBytes && charge.user() == &**user)
        {
            Some((_, charge)) => charge.add(bytes),
            None => charges.push((Resource::LogBytes, hub.quotas.log_bytes.user(user).charge(bytes))),
        }
    }

    fn cap(&self, bytes: u64) {
        for (resource, charge) in self.charges.lock().iter() {
            if *resource == Resource::LogBytes {
                charge.set(charge.amount().min(bytes));
            }
        }
    }
}
