//! No-op replacements for builds without the `coordination` feature.

use std::future::{Ready, ready};
use std::sync::Arc;

use macula_proto::NodeId;
use prometheus_client::registry::Registry;

use crate::BoxFuture;
use crate::config::Config;
use crate::data_dir::DataDir;
use crate::node::core::Core;
use crate::node::options::StartOptions;
use crate::node::router::Platform;
use crate::node::wiring::discovery::{Discovery, GroupDeparture};
use crate::supervisor::{SpawnError, Supervisor};
use crate::{Node, StartError};

#[derive(Clone)]
pub(crate) struct Groups;

impl Groups {
    pub(crate) fn new(
        _core: &Core,
        _config: &Config,
        _start_options: &mut StartOptions,
        _data: Option<&DataDir>,
        _restoration: Option<Arc<super::restoration::Restoration>>,
        _seed: u64,
    ) -> Result<Self, StartError> {
        Ok(Self)
    }

    pub(crate) const fn spawn(
        &self,
        _supervisor: &Supervisor,
        _discovery: &Arc<Discovery>,
    ) -> Result<(), SpawnError> {
        Ok(())
    }

    pub(crate) fn close_stores(&self) -> Ready<()> {
        ready(())
    }

    pub(crate) const fn platform(&self) -> Option<Platform> {
        None
    }

    pub(crate) const fn replica_tag(&self) -> Option<(&'static str, String)> {
        None
    }

    pub(crate) const fn works_offline(&self, serves_clients: bool) -> bool {
        serves_clients
    }

    pub(crate) const fn register_metrics(&self, _registry: &mut Registry) {}

    pub(crate) const fn say_goodbye(&self) {}
}

impl GroupDeparture for Groups {
    fn leave_mesh(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn return_to_mesh(&self) {}

    fn peer_lost(&self, _id: &NodeId) {}
}

impl Node {
    pub(crate) fn hand_over_state(&self) -> Ready<()> {
        ready(())
    }

    pub(crate) const fn end_state_handover(&self) {}
}
