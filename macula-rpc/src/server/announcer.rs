//! Announcement of registered procedures in the directory.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use macula_dht::{Announcer, Directory, Records};
use macula_proto::{Gate, Key};

use crate::server::registry::{Procedure, Registry, Withdrawal};

/// The source of directory records for registered procedures.
pub(crate) struct Offers {
    pub(crate) registry: Arc<Registry>,
    /// Seals each record for the members of its realm.
    pub(crate) gate: Arc<dyn Gate>,
}

impl Records for Offers {
    type Name = Procedure;

    fn value(&self, procedure: &Procedure) -> Option<Bytes> {
        let record = self.registry.record(procedure)?;
        Some(self.gate.seal(&procedure.realm, &procedure.key(), record))
    }
}

impl From<Procedure> for Key {
    fn from(procedure: Procedure) -> Self {
        procedure.key()
    }
}

impl<D: Directory> Withdrawal for Announcer<D, Offers> {
    fn now(&self, procedure: Procedure) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            // On failure, the maintenance task logs the error and retries.
            let _ = self.sync(&procedure).await;
        })
    }

    fn later(&self, procedure: Procedure) {
        self.sync_later([procedure]);
    }
}
