//! Loads a node's key, certificates and revocation lists, and reloads them when they change.
//!
//! Explicitly configured paths take precedence. Otherwise the files come from the mesh that the node enrolled
//! in, if any.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_files::{digest, is_pipe};
use macula_proto::{Events, LayerEvent, Severity, report};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{
    BindError, CertificateWarning, Identity, IdentityError, QuicTransport, Refusal, Transport as _, Trust,
    TrustError,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::MeshFiles;
use crate::file_watch::FileWatch;
use crate::gossip::{TrustAnchors, TrustStore};
use macula_files::last_good::LastGood;

/// Number of polls between validity checks. Certificates and lists expire even when no file changes.
const POLLS_PER_CHECK: u64 = 10;

/// The files that hold a node's credentials. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct CredentialFiles {
    /// Paths of the node's certificate and key. Shared between clones, because they can change at run time.
    own: Arc<Mutex<OwnFiles>>,
    authorities: Option<PathBuf>,
    revoked: Option<PathBuf>,
    /// The mesh directory, used when no certificate is configured.
    mesh: Option<MeshFiles>,
    /// Digests of the files when they were last loaded.
    read: Arc<Mutex<Vec<Digest>>>,
    /// The error from the last reload, if it failed.
    unusable: Arc<Mutex<Option<String>>>,
    /// Copies of the configured authorities and revocation lists.
    last_good: LastGood,
    events: Events,
}

/// The paths of the node's own certificate chain and private key.
#[derive(Clone, Debug, Default)]
struct OwnFiles {
    chain: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl OwnFiles {
    fn shared(self) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(self))
    }
}

/// A hash of a file's contents, or `None` if it is unreadable. Size and modification time are not enough,
/// because a copy can preserve both.
type Digest = Option<u64>;

/// The reason that peers refuse this node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRefusal {
    /// A description for operators.
    pub reason: String,
    /// Whether the certificate also fails local verification, or the node has no connected peers.
    pub is_fatal: bool,
}

impl CertificateRefusal {
    /// Judges a peer's refusal of a certificate that this node finds valid.
    fn by_peer(warning: &CertificateWarning, has_peers: bool) -> Option<Self> {
        // If other peers agree with this node about the date, the clock of the refusing one is wrong.
        let is_about_date = matches!(warning, CertificateWarning::Refused { refusal: Refusal::Expired, .. });
        (!is_about_date || !has_peers).then(|| Self { reason: warning.to_string(), is_fatal: !has_peers })
    }
}

/// Explicitly configured paths of credential files, all in PEM format.
#[derive(Clone, Debug, Default)]
pub struct CredentialPaths {
    /// The node's certificate chain.
    pub chain: Option<PathBuf>,
    /// The node's private key.
    pub key: Option<PathBuf>,
    /// The certificates of the trusted authorities.
    pub authorities: Option<PathBuf>,
    /// Certificate revocation lists.
    pub revoked: Option<PathBuf>,
}

impl CredentialFiles {
    /// Uses only the files in `paths`.
    pub fn new(paths: CredentialPaths) -> Self {
        let CredentialPaths { chain, key, authorities, revoked } = paths;
        Self { own: OwnFiles { chain, key }.shared(), authorities, revoked, ..Self::default() }
    }

    /// Falls back to the files of `mesh` and to `default_key`, unless a certificate or authorities are
    /// configured.
    #[must_use]
    pub fn or_mesh(self, mesh: MeshFiles, default_key: PathBuf) -> Self {
        if self.configured().is_some() {
            return self;
        }
        self.own.lock().key.get_or_insert(default_key);
        Self { mesh: Some(mesh), ..self }
    }

    /// Keeps copies of the configured authorities and revocation lists, for [`anchors_at_start`](Self::anchors_at_start).
    #[must_use]
    pub fn with_last_good(self, last_good: LastGood) -> Self {
        Self { last_good, ..self }
    }

    /// Returns the configuration key that sets the node's certificate or authorities, if there is one.
    pub fn configured(&self) -> Option<&'static str> {
        let certificate = self.own.lock().chain.as_ref().map(|_| "quic.cert_file");
        certificate.or_else(|| self.authorities.as_ref().map(|_| "quic.ca_file"))
    }

    /// Returns the source of events such as `certificates_changed`.
    pub const fn events(&self) -> &Events {
        &self.events
    }

    fn joined_mesh(&self) -> Option<&MeshFiles> {
        self.mesh.as_ref().filter(|mesh| mesh.is_member())
    }

    fn chain(&self) -> Option<PathBuf> {
        let configured = self.own.lock().chain.clone();
        configured.or_else(|| self.joined_mesh().map(MeshFiles::certificate))
    }

    /// Returns the path of the node's private key, if one is set.
    pub fn key(&self) -> Option<PathBuf> {
        self.own.lock().key.clone()
    }

    /// Changes the paths of the node's own certificate chain and key.
    pub fn set_own_files(&self, chain: Option<PathBuf>, key: Option<PathBuf>) {
        *self.own.lock() = OwnFiles { chain, key };
    }

    fn authorities(&self) -> Option<PathBuf> {
        self.authorities.clone().or_else(|| self.joined_mesh().map(MeshFiles::authorities))
    }

    /// Returns a copy that omits the files whose configuration keys are listed in `missing`.
    pub fn without(self, missing: &[&str]) -> Self {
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
    pub fn are_certified(&self) -> bool {
        self.chain().is_some()
    }

    /// Loads the node's identity. A missing key file is created, unless the node has a certificate for that
    /// key.
    ///
    /// `default_key` applies if no key file is set. If there is neither, a temporary identity is generated.
    pub fn identity(&self, default_key: Option<&Path>) -> Result<Identity, IdentityError> {
        match (&self.chain(), &self.key(), default_key) {
            (Some(chain), Some(key), _) => Identity::load(chain, key),
            (_, Some(key), _) => Identity::load_or_create(key),
            (_, None, Some(key)) => Identity::load_or_create(key),
            (_, None, None) => Ok(Identity::generate()),
        }
    }

    /// Loads the trusted authorities and revocation lists.
    pub fn trust(&self, own: &Identity) -> Result<Trust, TrustError> {
        let Some(authorities) = self.authorities() else { return Ok(Trust::Open) };
        Trust::load(&authorities, self.revoked.as_deref(), own)
    }

    /// Loads the trusted authorities, and whether the mesh is closed.
    pub fn anchors(&self, own: &Identity) -> Result<TrustAnchors, TrustError> {
        let anchors = TrustAnchors::of(self.trust(own)?);
        let is_closed = anchors.is_closed && self.joined_mesh().is_none_or(MeshFiles::is_closed);
        Ok(TrustAnchors { is_closed, ..anchors })
    }

    /// Like [`anchors`](Self::anchors), but if the configured files have become unusable, continues with their last
    /// usable content, as a running node does. [`problem`](Self::problem) then reports them.
    pub fn anchors_at_start(&self, own: &Identity) -> Result<TrustAnchors, TrustError> {
        self.anchors(own).inspect(|_| self.keep_trust()).or_else(|error| {
            let Some(trust) = self.last_good_trust() else { return Err(error) };
            tracing::warn!(%error, "using the last good copy of the authorities and revocation lists");
            *self.unusable.lock() = Some(error.to_string());
            Ok(TrustAnchors::of(trust))
        })
    }

    fn trust_files(&self) -> [(&'static str, Option<&Path>); 2] {
        [("quic.ca_file", self.authorities.as_deref()), ("quic.crl_file", self.revoked.as_deref())]
    }

    fn keep_trust(&self) {
        for (key, path) in self.trust_files() {
            if let Some(path) = path.filter(|path| !is_pipe(path))
                && let Ok(content) = std::fs::read(path)
            {
                self.last_good.keep(key, path, &content);
            }
        }
    }

    fn last_good_trust(&self) -> Option<Trust> {
        let [authorities, lists] = self.trust_files().map(|(key, path)| match path {
            Some(path) => self.last_good.get(key, path).filter(|content| !content.is_empty()),
            None => Some(Vec::new()),
        });
        Trust::authority_from_pem(&authorities?, &lists?).ok()
    }

    /// Returns the non-fatal problems with the certificate of `own` and with the revocation lists.
    pub fn warnings(&self, own: &Identity) -> Result<Vec<CertificateWarning>, TrustError> {
        self.trust(own)?.warnings(own)
    }

    /// Applies changed files to the transport and the store, until `stop` is cancelled. Invalid files leave
    /// the current credentials in place.
    pub async fn watch_files(self, transport: QuicTransport, store: TrustStore, stop: CancellationToken) {
        let mut watch = FileWatch::new();
        let mut reported = Vec::new();
        self.mark_loaded().await;
        for poll in 0.. {
            if poll % POLLS_PER_CHECK == 0 {
                self.warn(&transport, &mut reported);
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = watch.pause() => {}
            }
            if !self.are_certified() {
                continue;
            }
            let now = self.digests().await;
            if watch.is_settled(&now) && now != *self.read.lock() {
                match self.reload_and_record(&transport, &store).await {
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
                self.warn(&transport, &mut reported);
            }
        }
    }

    /// Records the current contents of the files as already applied.
    pub(crate) async fn mark_loaded(&self) {
        let found = self.digests().await;
        *self.read.lock() = found;
    }

    /// Reloads the files, and records any error for health reports.
    pub(crate) async fn reload_and_record(
        &self,
        transport: &QuicTransport,
        store: &TrustStore,
    ) -> Result<(), String> {
        self.mark_loaded().await;
        let reloaded = self.reload(transport, store).await;
        *self.unusable.lock() = reloaded.clone().err();
        reloaded
    }

    async fn reload(&self, transport: &QuicTransport, store: &TrustStore) -> Result<(), String> {
        let files = self.clone();
        let id = transport.local().id;
        // A revocation list can be large, so parse it on a blocking thread to avoid delaying the node's
        // traffic.
        let read = spawn_blocking(move || {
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
            let anchors = files.anchors(&identity.clone().unwrap_or_else(|_| Identity::generate()));
            let anchors = anchors.inspect(|_| files.keep_trust());
            (identity, anchors.map_err(|error| BindError::Trust(error).to_string()))
        });
        let (identity, anchors) = read.await.map_err(|error| error.to_string())?;
        let use_trust = |anchors: TrustAnchors| {
            // Update the transport directly only for explicitly configured files. Otherwise gossip updates
            // it, since gossip may know authorities that are not in the files yet.
            if self.configured().is_some() {
                transport.reload_trust(&anchors.trust).map_err(|error| error.to_string())?;
            }
            store.set_anchors(anchors).map_err(|error| error.to_string())
        };
        match identity {
            Ok(identity) => {
                let anchors = anchors?;
                transport.reload_identity(identity).map_err(|error| error.to_string())?;
                use_trust(anchors)?;
                // A closed mesh gives no rights to a node whose certificate is unknown, not even to this one.
                store.learn(None, || transport.identity().chain().to_vec());
                Ok(())
            }
            Err(error) => {
                // Apply revocations even while this node's own certificate and key do not match.
                if let Ok(anchors) = anchors
                    && self.configured().is_some()
                {
                    use_trust(anchors)?;
                }
                Err(error)
            }
        }
    }

    /// Logs each problem with the active credentials once.
    fn warn(&self, transport: &QuicTransport, reported: &mut Vec<CertificateWarning>) {
        let warnings = transport.certificate_warnings();
        for warning in warnings.iter().filter(|warning| !reported.contains(warning)) {
            let what = self.with_file(warning);
            tracing::warn!("{what}");
            self.events.emit(|| {
                let text = "problem with a certificate or a revocation list";
                LayerEvent::new(Severity::Warn, "certificate_warning", text, vec![("what", what)])
            });
        }
        *reported = warnings;
    }

    /// Returns why peers refuse this node's certificate, according to `warnings` or to the peers themselves.
    pub fn refusal(
        &self,
        warnings: &[CertificateWarning],
        transport: &QuicTransport,
    ) -> Option<CertificateRefusal> {
        let is_refusal =
            |warning: &&CertificateWarning| matches!(warning, CertificateWarning::Refused { .. });
        // If peers report a revocation, prefer that reason: the local check may detect only that the
        // certificate has expired.
        let is_revoked = matches!(
            transport.refused_by_peers(),
            Some(CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        );
        let is_reason = |warning: &&CertificateWarning| {
            !is_revoked || matches!(warning, CertificateWarning::Refused { refusal: Refusal::Revoked, .. })
        };
        if let Some(refused) = warnings.iter().filter(is_reason).find(is_refusal) {
            return Some(CertificateRefusal { reason: self.with_file(refused), is_fatal: true });
        }
        CertificateRefusal::by_peer(&transport.refused_by_peers()?, !transport.peers().is_empty())
    }

    /// Describes the failure of the last reload, or else the first of `warnings`.
    pub fn problem(&self, warnings: &[CertificateWarning]) -> Option<String> {
        if let Some(error) = &*self.unusable.lock() {
            return Some(format!("cannot reload the changed files; keeping the previous ones: {error}"));
        }
        warnings.first().map(|warning| self.with_file(warning))
    }

    /// Returns the configuration key of the file that most likely caused `warning`.
    pub fn key_of(&self, warning: &CertificateWarning) -> &'static str {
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
        let read = spawn_blocking(move || files.iter().map(|file| digest(file)).collect());
        read.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use macula_transport::{AddressBook, QuicConfig, TokioClock};

    use super::*;

    #[test]
    fn one_peers_wrong_clock_is_no_problem_of_a_node_that_others_accept() {
        let is_fatal = |refusal, has_peers| {
            let warning = CertificateWarning::Refused { refusal, why: String::new(), by: None };
            CertificateRefusal::by_peer(&warning, has_peers).map(|refusal| refusal.is_fatal)
        };
        assert_eq!(is_fatal(Refusal::Expired, true), None);
        assert_eq!(is_fatal(Refusal::Expired, false), Some(true));
        assert_eq!(is_fatal(Refusal::UnknownAuthority, true), Some(false));
    }

    #[tokio::test]
    async fn changed_files_are_applied_and_invalid_files_are_ignored() {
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
        let store = TrustStore::new(TrustAnchors::default(), Arc::new(TokioClock::default()), None).unwrap();
        assert_eq!(transport.warnings(), Vec::<String>::new());
        // `node.pem` did not issue this node's certificate, so peers that trust it would refuse the node.
        for (authorities, warnings) in [("request.csr", 0), ("node.pem", 1), ("authority.pem", 0)] {
            put(authorities, "authorities.pem");
            assert_eq!(
                files.reload_and_record(&transport, &store).await.is_ok(),
                authorities != "request.csr"
            );
            assert_eq!(transport.warnings().len(), warnings, "{authorities}");
            let refusal = files.refusal(&transport.certificate_warnings(), &transport);
            let is_blamed = refusal.as_ref().is_some_and(|refusal| {
                refusal.is_fatal && refusal.reason.contains("authorities.pem: peers refuse")
            });
            assert_eq!(is_blamed, warnings > 0, "{authorities}: {refusal:?}");
            assert_eq!(files.problem(&[]).is_none(), authorities != "request.csr");
        }
        // With a mismatched key, the old certificate and key stay in use, but the new authorities are still
        // applied.
        put("ec.key", "node.key");
        put("node.pem", "authorities.pem");
        assert!(files.reload_and_record(&transport, &store).await.unwrap_err().contains("node.key"));
        assert_eq!(transport.warnings().len(), 1);
    }

    #[tokio::test]
    async fn change_with_same_size_and_mtime_is_detected() {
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
