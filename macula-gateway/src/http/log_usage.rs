//! Charges users for the logs that they have created since the gateway started.

use std::sync::Arc;

use macula_gateway_core::hub::{Hub, Service};
use macula_gateway_core::quota::Charge;
use macula_http::Failure;
use parking_lot::Mutex;

/// Number of known logs at which the deleted ones are forgotten. It is twice the limit of a group.
const KNOWN_MAX: usize = 2_000;

/// The logs to which clients have appended.
#[derive(Default)]
pub(crate) struct LogUsage(Mutex<Vec<Arc<KnownLog>>>);

/// A log that exists, or that the holder of a reference is creating.
pub(super) struct KnownLog {
    name: String,
    /// `None` if the log existed before a client's first append.
    _charge: Option<Charge>,
}

impl Service for LogUsage {}

impl LogUsage {
    /// Charges the user if an append would create the log. Hold the result until the append has ended.
    pub(super) async fn admit(
        &self,
        hub: &Hub,
        user: &Arc<str>,
        name: &str,
    ) -> Result<Arc<KnownLog>, Failure> {
        if let Some(known) = self.get(name) {
            return Ok(known);
        }
        let is_new = hub.node.log(name)?.info().await?.is_none();
        let account = hub.quotas.logs.user(user);
        let is_crowded = self.0.lock().len() >= KNOWN_MAX;
        if is_crowded || is_new && !account.has_room(1) {
            self.forget_deleted(hub).await?;
        }
        // A concurrent append may have been admitted meanwhile.
        if let Some(known) = self.get(name) {
            return Ok(known);
        }
        let charge = if is_new { Some(account.try_charge(1)?) } else { None };
        let known = Arc::new(KnownLog { name: name.to_owned(), _charge: charge });
        self.0.lock().push(known.clone());
        Ok(known)
    }

    fn get(&self, name: &str) -> Option<Arc<KnownLog>> {
        self.0.lock().iter().find(|known| known.name == name).cloned()
    }

    async fn forget_deleted(&self, hub: &Hub) -> Result<(), Failure> {
        // The listing may lack a log that is being created.
        let is_idle = |known: &Arc<KnownLog>| Arc::strong_count(known) == 1;
        let mut deleted: Vec<String> =
            self.0.lock().iter().filter(|known| is_idle(known)).map(|known| known.name.clone()).collect();
        let mut after = None;
        while !deleted.is_empty() {
            let page = hub.node.operator().logs(hub.node.realm(), after).await?;
            deleted.retain(|name| !page.iter().any(|info| info.log.as_str() == name));
            let Some(last) = page.last() else { break };
            after = Some(last.log.clone());
        }
        self.0.lock().retain(|known| !is_idle(known) || !deleted.contains(&known.name));
        Ok(())
    }
}
