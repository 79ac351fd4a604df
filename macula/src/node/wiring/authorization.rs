//! Builds a node's gate and policy source from its configuration.

use std::path::Path;
use std::sync::Arc;

use macula_config::check;
use macula_config::policy::{LOADER, config_errors};
use macula_proto::{Clock, Events};
use macula_transport::AnyTransport;
use macula_trust::StatusSource;
use macula_trust::policy::{DeployedPolicy, NodeGate, PolicySource};
use tokio_util::sync::CancellationToken;

use crate::StartError;
use crate::config::{Config, ConfigErrors};
use crate::data_dir::DataDir;
use crate::gateway::SESSIONS_PROCEDURE;
use crate::node::startup::StartOptions;

/// A node's gate and the source of its policy.
pub(crate) struct Authorization {
    pub(crate) gate: Arc<NodeGate>,
    pub(crate) source: Arc<PolicySource>,
    pub(crate) deployed: Arc<DeployedPolicy>,
}

impl Authorization {
    /// Loads the application's policy, or else the configured one, and wraps the gate in `start_options`.
    pub(crate) fn open(
        config: &Config,
        data: Option<&DataDir>,
        start_options: &mut StartOptions,
        statuses: Arc<dyn StatusSource>,
        clock: Arc<dyn Clock>,
        events: Events,
    ) -> Result<Arc<Self>, StartError> {
        // Gateways replicate sessions among themselves without needing a rule in the policy.
        let gate = NodeGate::new(statuses.clone(), start_options.gate.clone(), events.clone())
            .exempt_procedure(SESSIONS_PROCEDURE);
        let gate = Arc::new(gate);
        let source = Arc::new(PolicySource::new(gate.clone(), LOADER, clock, events));
        let file = data.map(DataDir::deployed_policy_file);
        let deployed =
            DeployedPolicy::open(source.clone(), statuses, file.clone(), config.security.policy_from_mesh)
                .map_err(|cause| StartError::File { path: file.unwrap_or_default(), cause })?;
        let authorization = Self { gate, source, deployed: Arc::new(deployed) };
        match start_options.policy.take() {
            Some(policy) => {
                if let Some(file) = &config.security.policy_file {
                    let file = file.display();
                    tracing::warn!(%file, "`security.policy_file` has no effect: the program sets its own policy");
                }
                authorization.source.set(Some(policy.into_inner()));
            }
            None => authorization
                .use_file(config.security.policy_file.as_deref())
                .map_err(|errors| check::of_policy(config, errors))?,
        }
        start_options.gate = authorization.gate.clone();
        Ok(Arc::new(authorization))
    }

    /// Calls `listener` with the digest of the active policy, now and after every change.
    pub(crate) fn on_change(&self, listener: impl Fn(Option<[u8; 8]>) + Send + Sync + 'static) {
        self.source.set_listener(listener);
    }

    /// Switches to the policy in `path`, or to no policy. On failure the active policy is unchanged.
    pub(crate) fn use_file(&self, path: Option<&Path>) -> Result<(), ConfigErrors> {
        self.source.use_file(path).map_err(config_errors)
    }

    /// Reloads the policy file whenever it changes and passes the deployed policy on, until `stop` is cancelled.
    pub(crate) async fn follow(self: Arc<Self>, transport: AnyTransport, stop: CancellationToken) {
        tokio::select! {
            () = self.source.clone().watch_file(stop) => {}
            () = self.deployed.clone().spread(transport) => {}
        }
    }
}
