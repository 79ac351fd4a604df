//! Retained values: the last message of each topic, stored for later subscribers.

pub(crate) mod attached;
mod copy;
pub(crate) mod digest;
pub(crate) mod entries;
pub(crate) mod keys;
pub(crate) mod large;
pub(crate) mod last_value;
mod legacy;
mod loading;
mod placement;
pub(crate) mod resume;
pub(crate) mod shared;
pub(crate) mod shared_store;
pub(crate) mod signer;
pub(crate) mod store;
pub(crate) mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_dht::{Announcer, Directory};
use macula_proto::Realm;
use macula_transport::Transport;
use tokio::sync::OnceCell;

use crate::core::Core;
use crate::sealed::Sealed;
use keys::RetainedTable;

/// Stores and finds retained values.
pub(crate) struct Retainer<T: Transport, D: Directory> {
    core: Arc<Core<T, D>>,
    retained: Arc<Announcer<D, Sealed<RetainedTable>>>,
    /// For each realm, set once the values retained before the last restart have been recovered.
    resumed: BTreeMap<Realm, OnceCell<()>>,
}

impl<T: Transport, D: Directory> Retainer<T, D> {
    pub(crate) fn new(core: Arc<Core<T, D>>) -> Self {
        let values = Sealed::new(RetainedTable::default(), core.gate.clone());
        let retained =
            Arc::new(Announcer::new(core.directory.clone(), values, core.metrics.announce_failures.clone()));
        let resumed = core.config.realms.iter().map(|realm| (realm.clone(), OnceCell::new())).collect();
        Self { core, retained, resumed }
    }

    /// Returns the announcer of the values that this node keeps in the directory.
    pub(crate) const fn announcer(&self) -> &Arc<Announcer<D, Sealed<RetainedTable>>> {
        &self.retained
    }
}
