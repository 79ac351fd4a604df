//! Adapts the credential files of `macula-trust` to the node's configuration, errors and health.

use std::ops::Deref;

use macula_transport::{BindError, CertificateWarning, Identity, QuicTransport, Trust};
use macula_trust::gossip::{TrustAnchors, TrustStore};
use macula_trust::{CredentialPaths, MeshFiles};
use tokio_util::sync::CancellationToken;

use crate::StartError;
use crate::config::Config;
use crate::data_dir::DataDir;
use crate::diagnostics::Health;

/// The files that hold a node's credentials. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct CredentialFiles(macula_trust::CredentialFiles);

impl CredentialFiles {
    /// Uses only the files that `config` names.
    pub(crate) fn of(config: &Config) -> Self {
        Self(macula_trust::CredentialFiles::new(CredentialPaths {
            chain: config.quic.cert_file.clone(),
            key: config.quic.key_file.clone(),
            authorities: config.quic.ca_file.clone(),
            revoked: config.quic.crl_file.clone(),
        }))
    }

    /// Uses the files that `config` names, or else those in the data directory.
    pub(crate) fn of_node(config: &Config, data: Option<&DataDir>) -> Self {
        let files = Self::of(config);
        match data {
            Some(data) => Self(files.0.or_mesh(MeshFiles::of(data.path()), data.key_file())),
            None => files,
        }
    }

    /// Switches to the certificate and key files that `config` names.
    pub(crate) fn use_own_files(&self, config: &Config) {
        self.0.set_own_files(config.quic.cert_file.clone(), config.quic.key_file.clone());
    }

    pub(crate) fn without(self, missing: &[&str]) -> Self {
        Self(self.0.without(missing))
    }

    /// Loads or creates the node's identity, as documented for `quic.key_file`.
    pub(crate) fn identity(&self, data: Option<&DataDir>) -> Result<Identity, StartError> {
        if let Some(data) = data {
            self.warn_if_key_is_lost(data);
        }
        Ok(self.0.identity(data.map(DataDir::key_file).as_deref())?)
    }

    /// Warns if a node that has run before is about to get a new id, for example because of a mistyped path.
    fn warn_if_key_is_lost(&self, data: &DataDir) {
        let key = self.0.key().unwrap_or_else(|| data.key_file());
        let is_missing = !self.0.are_certified() && !key.exists();
        if is_missing && (data.peers_file().exists() || data.groups_file().exists()) {
            tracing::warn!(key_file = %key.display(), "this node ran before, but its key file is missing: it gets a new id");
        }
    }

    pub(crate) fn trust(&self, own: &Identity) -> Result<Trust, StartError> {
        Ok(self.0.trust(own).map_err(BindError::Trust)?)
    }

    pub(crate) fn base(&self, own: &Identity) -> Result<TrustAnchors, StartError> {
        Ok(self.0.anchors(own).map_err(BindError::Trust)?)
    }

    pub(crate) fn warnings(&self, own: &Identity) -> Result<Vec<CertificateWarning>, StartError> {
        Ok(self.0.warnings(own).map_err(BindError::Trust)?)
    }

    pub(crate) async fn follow(self, transport: QuicTransport, store: TrustStore, stop: CancellationToken) {
        self.0.watch_files(transport, store, stop).await;
    }

    /// Returns the node's health if peers refuse its certificate.
    pub(crate) fn refusal(
        &self,
        warnings: &[CertificateWarning],
        transport: &QuicTransport,
    ) -> Option<Health> {
        let refusal = self.0.refusal(warnings, transport)?;
        Some(if refusal.is_fatal {
            Health::Unhealthy(refusal.reason)
        } else {
            Health::Degraded(refusal.reason)
        })
    }

    /// Returns the node's health, given these warnings and the last attempt to reload the files.
    pub(crate) fn health(&self, warnings: &[CertificateWarning]) -> Health {
        self.0.problem(warnings).map_or(Health::Healthy, Health::Degraded)
    }
}

impl Deref for CredentialFiles {
    type Target = macula_trust::CredentialFiles;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
