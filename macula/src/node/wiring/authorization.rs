//! Builds a node's gate and policy source from its configuration.

use std::path::Path;
use std::sync::Arc;

use macula_config::check;
use macula_config::policy::{LOADER, config_errors};
use macula_proto::erase::boxed;
use macula_proto::{Clock, Events, Signer};
use macula_transport::AnyTransport;
use macula_trust::MeshFiles;
use macula_trust::gossip::TrustStore;
use macula_trust::policy::{Consent, DeployedPolicy, NodeGate, Policy, PolicySource};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::StartError;
use crate::config::{Config, ConfigErrors, Origin, RemoteAdmin};
use crate::data_dir::DataDir;
use crate::gateway::{HANDOVER_PROCEDURE, SESSIONS_PROCEDURE, WILLS_PROCEDURE};
use crate::node::options::StartOptions;

/// A node's gate and the source of its policy.
pub(crate) struct Authorization {
    pub(crate) gate: Arc<NodeGate>,
    pub(crate) source: Arc<PolicySource>,
    pub(crate) deployed: Arc<DeployedPolicy>,
    trust_store: TrustStore,
    /// The time at which a refused administrative request was last reported.
    pub(crate) last_refusal: Mutex<Option<Instant>>,
}

impl Authorization {
    /// Loads the application's policy, or else the configured one, and wraps the gate in `start_options`.
    pub(crate) fn open(
        config: &Config,
        data: Option<&DataDir>,
        start_options: &mut StartOptions,
        trust_store: TrustStore,
        clock: Arc<dyn Clock>,
        events: Events,
    ) -> Result<Arc<Self>, StartError> {
        let statuses = Arc::new(trust_store.clone());
        // Gateways replicate sessions among themselves without needing a rule in the policy.
        let gate = NodeGate::new(statuses.clone(), start_options.gate.clone(), events.clone())
            .exempt_procedures(SESSIONS_PROCEDURE, WILLS_PROCEDURE)
            .also_exempt(HANDOVER_PROCEDURE);
        let gate = Arc::new(gate);
        let last_good = data.map(DataDir::last_good).unwrap_or_default();
        let source =
            Arc::new(PolicySource::new(gate.clone(), LOADER, clock, events).with_last_good(last_good));
        let file = data.map(DataDir::deployed_policy_file);
        let deployed =
            DeployedPolicy::open(source.clone(), statuses, file.clone(), config.security.policy_from_mesh)
                .map_err(|cause| StartError::File { path: file.unwrap_or_default(), cause })?;
        if data.is_some_and(|data| is_newcomer(config, data)) {
            deployed.await_first();
        }
        let deployed = Arc::new(deployed);
        let authorization = Self { gate, source, deployed, trust_store, last_refusal: Mutex::default() };
        authorization.configure(config);
        match start_options.policy.take() {
            Some(policy) => {
                if let Some(file) = &config.security.policy_file {
                    let file = file.display();
                    tracing::warn!(%file, "`security.policy_file` has no effect: the program sets its own policy");
                }
                authorization.source.set(Some(policy.into_inner()));
            }
            None => {
                if let Some(path) = &config.security.policy_file {
                    let used = authorization.source.use_file_at_start(path);
                    used.map_err(|errors| check::of_policy(config, config_errors(errors)))?;
                }
            }
        }
        start_options.gate = authorization.gate.clone();
        Ok(Arc::new(authorization))
    }

    /// Applies the keys that say whether the node follows the deployed policy, and what operators may do to it.
    pub(crate) fn configure(&self, config: &Config) {
        self.trust_store.set_follows_deployment(config.security.policy_from_mesh);
        self.deployed.set_applied(config.security.policy_from_mesh);
        let is_chosen = config.entry("admin.remote").is_ok_and(|entry| entry.origin != Origin::Default);
        self.gate.set_consent(is_chosen.then_some(match config.admin.remote {
            RemoteAdmin::Change => Consent::Change,
            RemoteAdmin::Read => Consent::Read,
            _ => Consent::Off,
        }));
    }

    /// Calls `listener` with the active policy's digest, and the policy if it is deployed, now and after every change.
    pub(crate) fn on_change(
        &self,
        listener: impl Fn(Option<[u8; 8]>, Option<&Policy>) + Send + Sync + 'static,
    ) {
        self.source.set_deployment_listener(listener);
    }

    /// Switches to the policy in `path`, or to no policy. On failure the active policy is unchanged.
    pub(crate) fn use_file(&self, path: Option<&Path>) -> Result<(), ConfigErrors> {
        self.source.use_file(path).map_err(config_errors)
    }

    /// Reloads the policy file whenever it changes and passes the deployed policy on, until `stop` is cancelled.
    pub(crate) async fn follow(
        self: Arc<Self>,
        transport: AnyTransport,
        signer: Arc<dyn Signer>,
        stop: CancellationToken,
    ) {
        tokio::select! {
            () = self.source.clone().watch_file(stop) => {}
            () = boxed(self.deployed.inquire(transport.clone())) => {}
            () = self.deployed.clone().spread(transport) => {}
            () = self.review_deployment(&*signer) => {}
            () = self.deployed.keep_saved() => {}
        }
        self.deployed.flush().await;
    }

    /// Reviews the deployed policy now, and after each change to the certificates and revocations.
    async fn review_deployment(&self, signer: &dyn Signer) {
        let mut changes = self.trust_store.subscribe();
        loop {
            self.deployed.review(signer).await;
            // This type holds the sender.
            let _ = changes.changed().await;
        }
    }
}

/// Returns whether the node is to follow the policy of a closed mesh whose members it has never met.
fn is_newcomer(config: &Config, data: &DataDir) -> bool {
    config.security.policy_from_mesh
        && !config.node.isolated
        && !config.bootstrap.enrol_in_background
        && MeshFiles::of(data.path()).used_ticket().is_some()
        && !data.peers_file().exists()
}
