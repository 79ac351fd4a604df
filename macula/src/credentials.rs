//! Loads a node's key, certificates and revocation lists, and reloads them when they change.
//!
//! Explicitly configured paths take precedence. Otherwise the files come from the mesh that the node enrolled
//! in, if any.

use std::path::PathBuf;
use std::sync::Arc;

use macula_proto::{Events, LayerEvent, Severity, report};
use macula_transport::file::digest;
use macula_transport::{
    BindError, CertificateWarning, Identity, QuicTransport, Refusal, Transport as _, Trust,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::data_dir::DataDir;
use crate::followed::Followed;
use crate::mesh::MeshFiles;
use crate::mesh::notices::{Base, Notices};
use crate::{Health, StartError};

/// Number of polls between validity checks. Certificates and lists expire even when no file changes.
const LOOKS_A_CHECK: u64 = 10;

/// The files that hold a node's credentials. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct CredentialFiles {
    /// Shared, because these paths can change while the node runs.
    own: Arc<Mutex<OwnFiles>>,
    authorities: Option<PathBuf>,
    revoked: Option<PathBuf>,
    /// The mesh directory, used when no certificate is configured.
    mesh: Option<MeshFiles>,
    /// Digests of the files when they were last loaded.
    read: Arc<Mutex<Vec<Digest>>>,
    /// The error from the last reload, if it failed.
    unusable: Arc<Mutex<Option<String>>>,
    events: Events,
}

/// The paths of the node's own certificate chain and private key.
#[derive(Clone, Debug, Default)]
struct OwnFiles {
    chain: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl OwnFiles {
    fn of(config: &Config) -> Self {
        Self { chain: config.quic.cert_file.clone(), key: config.quic.key_file.clone() }
    }

    fn shared(self) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(self))
    }
}

/// A hash of a file's contents, or `None` if it is unreadable. Size and modification time are not enough,
/// because a copy can preserve both.
type Digest = Option<u64>;

impl CredentialFiles {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            own: OwnFiles::of(config).shared(),
            authorities: config.quic.ca_file.clone(),
            revoked: config.quic.crl_file.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn of_node(config: &Config, data: Option<&DataDir>) -> Self {
        let files = Self::of(config);
        let Some(data) = data.filter(|_| files.configured().is_none()) else { return files };
        files.own.lock().key.get_or_insert_with(|| data.key_file());
        Self { mesh: Some(MeshFiles::of(data.path())), ..files }
    }

    /// Returns the configuration key that sets the node's certificate or authorities, if there is one.
    pub(crate) fn configured(&self) -> Option<&'static str> {
        let certificate = self.own.lock().chain.as_ref().map(|_| "quic.cert_file");
        certificate.or_else(|| self.authorities.as_ref().map(|_| "quic.ca_file"))
    }

    pub(crate) const fn events(&self) -> &Events {
        &self.events
    }

    fn joined_mesh(&self) -> Option<&MeshFiles> {
        self.mesh.as_ref().filter(|mesh| mesh.is_member())
    }

    fn chain(&self) -> Option<PathBuf> {
        let configured = self.own.lock().chain.clone();
        configured.or_else(|| self.joined_mesh().map(MeshFiles::certificate))
    }

    fn key(&self) -> Option<PathBuf> {
        self.own.lock().key.clone()
    }

    /// Switches to other files for the node's own certificate chain and key.
    pub(crate) fn use_own_files(&self, config: &Config) {
        *self.own.lock() = OwnFiles::of(config);
    }

    fn authorities(&self) -> Option<PathBuf> {
        self.authorities.clone().or_else(|| self.joined_mesh().map(MeshFiles::authorities))
    }

    /// Returns a copy without the files of the configuration keys in `missing`.
    pub(crate) fn without(self, missing: &[&str]) -> Self {
        let is_there = |key: &str| !missing.contains(&key);
        let OwnFiles { chain, key } = self.own.lock().clone();
        let own = OwnFiles {
            chain: chain.filter(|_| is_there("quic.cert_file")),
            key: key.filter(|_| is_there("quic.key_file")),
        };
        Self {
            own: own.shared(),
            authorities: self.authorities.filter(|_| is_there("quic.ca_file")),
            revoked: self.revoked.filter(|_| is_there("quic.crl_file")),
            ..Self::default()
        }
    }

    /// Returns whether the node has a certificate issued by an authority.
    pub(crate) fn are_certified(&self) -> bool {
        self.chain().is_some()
    }

    /// Loads the node's identity, creating a missing key unless a certificate depends on it.
    ///
    /// `default_key` applies if no key file is set. Without either, the identity is temporary.
    pub(crate) fn identity(&self, data: Option<&DataDir>) -> Result<Identity, StartError> {
        data.into_iter().for_each(|data| self.note_lost_key(data));
        Ok(match (&self.chain(), &self.key(), data) {
            (Some(chain), Some(key), _) => Identity::load(chain, key)?,
            (_, Some(key), _) => Identity::load_or_create(key)?,
            (_, None, Some(data)) => Identity::load_or_create(data.key_file())?,
            (_, None, None) => Identity::generate(),
        })
    }

    fn note_lost_key(&self, data: &DataDir) {
        let key = self.key().unwrap_or_else(|| data.key_file());
        let is_made = !self.are_certified() && !key.exists();
        if is_made && (data.peers_file().exists() || data.groups_file().exists()) {
            tracing::warn!(key_file = %key.display(), "this node ran before, but its key file is missing: it gets a new id");
        }
    }

    /// Loads the trusted authorities and revocation lists.
    pub(crate) fn trust(&self, own: &Identity) -> Result<Trust, StartError> {
        let Some(authorities) = self.authorities() else { return Ok(Trust::Open) };
        Ok(Trust::load(&authorities, self.revoked.as_deref(), own).map_err(BindError::Trust)?)
    }

    /// Loads the trusted authorities, and whether the mesh is closed.
    pub(crate) fn base(&self, own: &Identity) -> Result<Base, StartError> {
        let base = Base::of(self.trust(own)?);
        let is_closed = base.is_closed && self.joined_mesh().is_none_or(MeshFiles::is_closed);
        Ok(Base { is_closed, ..base })
    }

    /// Returns the non-fatal problems with the certificate of `own` and with the revocation lists.
    pub(crate) fn warnings(&self, own: &Identity) -> Result<Vec<CertificateWarning>, StartError> {
        Ok(self.trust(own)?.warnings(own).map_err(BindError::Trust)?)
    }

    /// Applies changed files to the transport and the store, until `stop` is cancelled. Invalid files leave
    /// the current credentials in place.
    pub(crate) async fn follow(self, transport: QuicTransport, notices: Notices, stop: CancellationToken) {
        let mut followed = Followed::new();
        let mut told = Vec::new();
        self.note_read().await;
        for look in 0.. {
            if look % LOOKS_A_CHECK == 0 {
                self.warn(&transport, &mut told);
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = followed.pause() => {}
            }
            if !self.are_certified() {
                continue;
            }
            let now = self.digests().await;
            if followed.is_settled(&now) && now != *self.read.lock() {
                match self.take_in(&transport, &notices).await {
                    Ok(()) => report!(
                        self.events,
                        Info,
                        "certificates_changed",
                        "certificates changed; using the new ones"
                    ),
                    Err(error) => report!(
                        self.events,
                        Warn,
                        "certificates_unusable",
                        "certificates changed, but cannot be used; keeping the old ones",
                        error = error
                    ),
                }
                self.warn(&transport, &mut told);
            }
        }
    }

    /// Records the current contents of the files as already applied.
    pub(crate) async fn note_read(&self) {
        let found = self.digests().await;
        *self.read.lock() = found;
    }

    /// Reloads the files, and records any error for health reports.
    pub(crate) async fn take_in(&self, transport: &QuicTransport, notices: &Notices) -> Result<(), String> {
        self.note_read().await;
        let reloaded = self.reload(transport, notices).await;
        *self.unusable.lock() = reloaded.clone().err();
        reloaded
    }

    async fn reload(&self, transport: &QuicTransport, notices: &Notices) -> Result<(), String> {
        let files = self.clone();
        let id = transport.local().id;
        // A revocation list can be large, so parse it off the thread that handles the node's traffic.
        let read = tokio::task::spawn_blocking(move || {
            let identity = match files.identity(None) {
                Ok(identity) if identity.id() == id => Ok(identity),
                Ok(_) => {
                    let key = files.key().unwrap_or_default();
                    Err(format!(
                        "{}: the key belongs to a different node id: restart the node to use it",
                        key.display()
                    ))
                }
                Err(error) => Err(error.to_string()),
            };
            let base = files.base(&identity.clone().unwrap_or_else(|_| Identity::generate()));
            (identity, base.map_err(|error| error.to_string()))
        });
        let (identity, base) = read.await.map_err(|error| error.to_string())?;
        let use_trust = |base: Base| {
            // For a mesh's own authorities, gossip updates the transport, since it may know more of them than
            // the files do.
            if self.configured().is_some() {
                transport.reload_trust(&base.trust).map_err(|error| error.to_string())?;
            }
            notices.believe(base).map_err(|error| error.to_string())
        };
        match identity {
            Ok(identity) => {
                let base = base?;
                transport.reload_identity(identity).map_err(|error| error.to_string())?;
                use_trust(base)
            }
            Err(error) => {
                // Apply revocations even while this node's own certificate and key do not match.
                if let Ok(base) = base
                    && self.configured().is_some()
                {
                    use_trust(base)?;
                }
                Err(error)
            }
        }
    }

    /// Logs each problem with the active credentials once.
    fn warn(&self, transport: &QuicTransport, told: &mut Vec<CertificateWarning>) {
        let warnings = transport.certificate_warnings();
        for warning in warnings.iter().filter(|warning| !told.contains(warning)) {
            let what = self.with_file(warning);
            tracing::warn!("{what}");
            self.events.tell(|| {
                let text = "something is wrong with a certificate or a revocation list";
                LayerEvent::new(Severity::Warn, "certificate_warning", text, vec![("what", what)])
            });
        }
        *told = warnings;
    }

    /// Returns why peers refuse this node's certificate, according to `warnings` or to the peers themselves.
    pub(crate) fn refusal(
        &self,
        warnings: &[CertificateWarning],
        transport: &QuicTransport,
    ) -> Option<Health> {
        let is_refusal =
            |warning: &&CertificateWarning| matches!(warning, CertificateWarning::Refused { .. });
        // The local check may report only the expiry of a certificate that is also revoked.
        let is_revoked = matches!(
            transport.refused_by_peers(),
            Some(CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        );
        let is_reason = |warning: &&CertificateWarning| {
            !is_revoked || matches!(warning, CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        };
        if let Some(refused) = warnings.iter().filter(is_reason).find(is_refusal) {
            return Some(Health::Unhealthy(self.with_file(refused)));
        }
        let refused = transport.refused_by_peers()?.to_string();
        let is_alone = transport.peers().is_empty();
        Some(if is_alone { Health::Unhealthy(refused) } else { Health::Degraded(refused) })
    }

    /// Describes the failure of the last reload, or else the first of `warnings`.
    pub(crate) fn health(&self, warnings: &[CertificateWarning]) -> Health {
        if let Some(error) = &*self.unusable.lock() {
            return Health::Degraded(format!(
                "the files changed, but cannot be used, so the old ones stay in force: {error}"
            ));
        }
        warnings.first().map_or(Health::Healthy, |warning| Health::Degraded(self.with_file(warning)))
    }

    /// Returns the configuration key of the file that most likely caused `warning`.
    pub(crate) fn key_of(&self, warning: &CertificateWarning) -> &'static str {
        match warning {
            CertificateWarning::Overdue { .. } | CertificateWarning::Foreign { .. } => "quic.crl_file",
            CertificateWarning::Refused { refusal: Refusal::UnknownAuthority, .. }
                if self.authorities().is_some() =>
            {
                "quic.ca_file"
            }
            _ => "quic.cert_file",
        }
    }

    fn with_file(&self, warning: &CertificateWarning) -> String {
        let file = match self.key_of(warning) {
            "quic.crl_file" => self.revoked.clone(),
            "quic.ca_file" => self.authorities(),
            _ => self.chain(),
        };
        let file = file.map(|file| format!("{}: ", file.display())).unwrap_or_default();
        format!("{file}{warning}")
    }

    /// Hashes the files on a blocking thread.
    async fn digests(&self) -> Vec<Digest> {
        let closed = self.joined_mesh().map(MeshFiles::closed);
        let files = [self.chain(), self.key(), self.authorities(), self.revoked.clone(), closed];
        let files: Vec<PathBuf> = files.into_iter().flatten().collect();
        let read = tokio::task::spawn_blocking(move || files.iter().map(|file| digest(file)).collect());
        read.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::path::Path;

    use macula_transport::{AddressBook, QuicConfig, TokioClock};

    use super::*;

    #[tokio::test]
    async fn changed_files_are_in_force_and_broken_ones_change_nothing() {
        let samples =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../macula-transport/src/credential/samples");
        let dir = tempfile::tempdir().unwrap();
        let put = |sample: &str, name: &str| {
            let path = dir.path().join(name);
            std::fs::copy(samples.join(sample), &path).unwrap();
            path
        };
        let files = CredentialFiles {
            own: OwnFiles {
                chain: Some(put("node.pem", "node.pem")),
                key: Some(put("ed25519.key", "node.key")),
            }
            .shared(),
            authorities: Some(put("authority.pem", "authorities.pem")),
            ..CredentialFiles::default()
        };
        let identity = files.identity(None).unwrap();
        let mut quic = QuicConfig::new(identity.clone(), "127.0.0.1:0".parse().unwrap());
        quic.trust = files.trust(&identity).unwrap();
        let transport = QuicTransport::bind(quic, Arc::new(AddressBook::new(1))).unwrap();
        let notices = Notices::new(Base::default(), Arc::new(TokioClock::default()), None).unwrap();
        assert_eq!(transport.warnings(), Vec::<String>::new());
        // `node.pem` did not issue this node's certificate, so peers that trust it would refuse the node.
        for (authorities, warnings) in [("request.csr", 0), ("node.pem", 1), ("authority.pem", 0)] {
            put(authorities, "authorities.pem");
            assert_eq!(files.take_in(&transport, &notices).await.is_ok(), authorities != "request.csr");
            assert_eq!(transport.warnings().len(), warnings, "{authorities}");
            let health = files.refusal(&transport.certificate_warnings(), &transport);
            let health = health.unwrap_or(Health::Healthy);
            let is_blamed =
                matches!(&health, Health::Unhealthy(why) if why.contains("authorities.pem: peers refuse"));
            assert_eq!(is_blamed, warnings > 0, "{authorities}: {health:?}");
            assert_eq!(files.health(&[]) == Health::Healthy, authorities != "request.csr");
        }
        // A mismatched key keeps the old pair in use, but does not block a change of authorities.
        put("ec.key", "node.key");
        put("node.pem", "authorities.pem");
        assert!(files.take_in(&transport, &notices).await.unwrap_err().contains("node.key"));
        assert_eq!(transport.warnings().len(), 1);
    }

    #[tokio::test]
    async fn a_change_that_keeps_length_and_date_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("authorities.pem");
        let files = CredentialFiles { authorities: Some(path.clone()), ..CredentialFiles::default() };
        std::fs::write(&path, "one").unwrap();
        let date = path.metadata().unwrap().modified().unwrap();
        let before = files.digests().await;
        assert_eq!(files.digests().await, before);
        std::fs::write(&path, "two").unwrap();
        File::options().write(true).open(&path).unwrap().set_modified(date).unwrap();
        assert_ne!(files.digests().await, before);
    }
}
