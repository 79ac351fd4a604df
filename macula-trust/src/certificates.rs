//! Certificate management for a running node: renews the node's certificate, persists the authorities learned
//! by gossip, and issues certificates if the node holds the authority's key.

mod backup;
mod catch_up;
mod copy_guard;
mod enrolment;
mod files;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod invitation_store;
mod invitations;
mod invite;
mod issuer;
mod metrics;
mod operations;
mod passphrase;
mod refused;
mod renaming;
mod renewal;
mod revocation;
mod rotation;
mod site_names;

use std::net::SocketAddr;
use std::pin::Pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Clock, Contact, Events, NodeId, Realm, Signer as _, UnixMillis, report};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{
    Authority, CertificateDer, ChainChecker, Claims, Identity, QuicTransport, Refusal, Transport as _, Trust,
};
use prometheus_client::registry::Registry;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use self::catch_up::CatchUpPlan;
use self::enrolment::request_renewal;
use self::files::{Enrolled, Keys};
use self::issuer::CertificateIssuer;
use self::metrics::MeshMetrics;
use self::renewal::{RenewalPlan, Validity};
use crate::authority::AUTHORITY_ROLE;
use crate::clock_skew::is_postdated;
use crate::gossip::{Statement, TrustStore};
use crate::policy::{NodeGate, certified_scope};
use crate::realm_keys::{KEY_TRANSITION_MS, KeyRing, Sealing};
use crate::unsaved::{SAVE_RETRY_INTERVAL, SaveStatus};
use crate::{CredentialFiles, MeshError, NodeStatus};

pub use self::backup::KeyVersion;
pub use self::copy_guard::{CopyGuard, Provenance};
pub use self::enrolment::{enrol_guarded, enrol_with_retries};
pub use self::files::MeshFiles;
pub use self::invitations::{Invitation, USES_MAX, Use};
pub use self::invite::{FleetTerms, Invite};
pub use self::operations::check_mesh_name;
pub use self::passphrase::{decrypt_backup, encrypt_backup, is_encrypted};
pub use self::refused::Refused;
pub use self::site_names::{BoardDecision, WaitingBoard};
pub(crate) use crate::authority::holds_key;

/// Interval between maintenance checks while the node has not enrolled. Enrolment triggers a check at once.
const IDLE_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Maximum interval between maintenance checks while the node has no live peers or an authority is
/// compromised.
const URGENT_INTERVAL: Duration = Duration::from_secs(2);

/// Connects a [`CertificateManager`] to the rest of its node: membership, discovery and the address book.
///
/// The default implementations behave like a node that has no peers.
pub trait NodeHooks: Send + Sync + 'static {
    /// Returns the live members. The list may include this node.
    fn members(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Returns the number of live members, including this node.
    fn member_count(&self) -> usize {
        self.members().len().max(1)
    }

    /// Returns whether `id` is a live member.
    fn is_member(&self, id: &NodeId) -> bool {
        self.members().contains(id)
    }

    /// Returns whether this node has no live peers.
    fn is_alone(&self) -> bool {
        self.member_count() < 2
    }

    /// Returns whether this node's uplink is down, so that no request to another site can succeed.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Returns the known addresses of a node.
    fn addrs(&self, _id: &NodeId) -> Vec<SocketAddr> {
        Vec::new()
    }

    /// Returns the addresses of nodes that might relay a certificate request to `issuer`, besides the
    /// relays that the transport knows. This node's own address may be among them.
    fn introducers(&self, _issuer: &NodeId) -> Vec<SocketAddr> {
        Vec::new()
    }

    /// Returns the host names to put into tickets, each as `name:port`: those of this node and of its relays.
    fn host_names(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the addresses currently found by discovery. They are tried when an issuer does not answer at
    /// its known addresses.
    fn discovered_addrs(&self) -> Pin<Box<dyn Future<Output = Vec<SocketAddr>> + Send + '_>> {
        Box::pin(async { Vec::new() })
    }

    /// Joins the mesh through the issuer that has just replaced this node's outdated certificate.
    fn join_peer(&self, _id: NodeId) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }

    /// Called after a new certificate is installed. Peers that refused this node may now accept it.
    fn certificate_changed(&self) {}

    /// Called after the realm keys or the sealing mode change. Directory records must be sealed again.
    fn realm_keys_changed(&self) {}
}

/// Settings of a [`CertificateManager`].
pub struct CertificateSettings {
    /// The node's name, which issuers record.
    pub name: String,
    /// The realms that the node is in, which are the default for new tickets.
    pub realms: Vec<Realm>,
    /// Lifetime of the certificates that this node issues.
    pub lifetime: Duration,
    /// How long after its expiry a certificate can still be renewed, or `None` for no limit.
    pub renewal_grace: Option<Duration>,
    /// The node that issued this node's ticket. Renewal requests are also sent to it.
    pub ticket_issuer: Option<Contact>,
    /// The configured passphrase of the authority's key, or the error from reading it.
    ///
    /// An error is fatal unless the key is already encrypted, in which case the key stays locked.
    pub passphrase: Option<Result<String, MeshError>>,
}

macula_proto::opaque_debug!(CertificateSettings);

/// The components of a node that a [`CertificateManager`] uses.
pub struct NodeParts {
    /// The transport that presents the node's certificate and receives certificate requests.
    pub transport: QuicTransport,
    /// The node's view of the mesh's certificates and statements.
    pub store: TrustStore,
    /// The files that the transport's credentials are reloaded from.
    pub credentials: CredentialFiles,
    /// The gate that seals records with the node's realm keys.
    pub gate: Arc<NodeGate>,
    /// Access to membership and discovery.
    pub hooks: Arc<dyn NodeHooks>,
    /// The clock used to date certificates. It should track the system's wall clock.
    pub clock: Arc<dyn Clock>,
    /// The destination of events such as `node_certified`.
    pub events: Events,
}

macula_proto::opaque_debug!(NodeParts);

/// Manages a node's certificate and, if the node holds its key, the mesh's authority.
///
/// It also exists on nodes that have not enrolled yet, so that they can create or join a mesh while running.
pub struct CertificateManager {
    files: MeshFiles,
    transport: QuicTransport,
    store: TrustStore,
    issuer: CertificateIssuer,
    clock: Arc<dyn Clock>,
    hooks: Arc<dyn NodeHooks>,
    events: Events,
    /// Lifetime of the certificates issued here.
    lifetime: Duration,
    /// Serializes changes to the certificate and the authority.
    change_lock: Mutex<()>,
    name: String,
    /// The realms that the node is in.
    realms: Vec<Realm>,
    credentials: CredentialFiles,
    gate: Arc<NodeGate>,
    /// The issuer of the configured ticket, if any.
    ticket_issuer: Option<Contact>,
    wake: Notify,
    metrics: MeshMetrics,
    last_save: SaveStatus,
}

macula_proto::opaque_debug!(CertificateManager);

/// The state last written to disk, used to skip redundant writes.
#[derive(Default, PartialEq, Eq)]
struct Saved {
    authorities: Vec<CertificateDer<'static>>,
    is_closed: bool,
}

impl CertificateManager {
    /// Loads the node's state from `files`, and starts issuing certificates if it holds the authority's key.
    ///
    /// The caller must drive [`run`](Self::run).
    ///
    /// # Errors
    /// Fails if the authority's key is damaged, or the configured passphrase cannot be applied to it.
    pub fn open(
        files: MeshFiles,
        settings: CertificateSettings,
        parts: NodeParts,
    ) -> Result<Self, MeshError> {
        let CertificateSettings { name, realms, lifetime, renewal_grace, ticket_issuer, passphrase } =
            settings;
        let NodeParts { transport, store, credentials, gate, hooks, clock, events } = parts;
        let metrics = MeshMetrics::default();
        let limits = issuer::Limits { lifetime, grace: renewal_grace };
        let id = transport.local().id;
        let issuer = CertificateIssuer::open(
            &files,
            id,
            store.clone(),
            clock.clone(),
            limits,
            metrics.clone(),
            events.clone(),
        );
        let manager = Self {
            files,
            transport,
            store,
            issuer,
            clock,
            hooks,
            events,
            lifetime,
            change_lock: Mutex::default(),
            credentials,
            gate,
            name,
            realms,
            ticket_issuer,
            wake: Notify::new(),
            last_save: SaveStatus::new("the mesh's authorities and whether it is closed"),
            metrics,
        };
        if !manager.files.is_member() {
            manager.files.set_passphrase(passphrase.transpose()?.as_deref());
            return Ok(manager);
        }
        manager.update_sealing(Some(manager.files.realm_keys()));
        match manager.read_keys(passphrase) {
            Ok(Some(keys)) => manager.start_issuing(keys),
            Ok(None) => {}
            // The node can still run as an ordinary member.
            Err(MeshError::Locked) => {
                tracing::warn!("{}. Until then, this node issues no certificates", MeshError::Locked);
            }
            Err(error) => return Err(error),
        }
        Ok(manager)
    }

    /// Loads the authority's keys, if present, using the configured passphrase.
    fn read_keys(&self, passphrase: Option<Result<String, MeshError>>) -> Result<Option<Keys>, MeshError> {
        let Some(passphrase) = passphrase else { return self.files.keys() };
        let unlocked = passphrase.and_then(|passphrase| self.files.unlock(&passphrase));
        unlocked.map_err(|error| match self.files.keys() {
            Err(MeshError::Locked) => {
                tracing::warn!(%error, "cannot unlock the authority's key with the configured passphrase");
                MeshError::Locked
            }
            // Fail startup, because the current key, or one received later, would otherwise be stored
            // unencrypted.
            _ => error,
        })
    }

    /// Starts issuing certificates with these keys.
    fn start_issuing(&self, Keys { current, former }: Keys) {
        if let Some(former) = &former {
            self.issuer.set_authority(former.clone());
        }
        self.issuer.set_authority(current);
        former.iter().for_each(|former| self.repeat_endorsement(former));
        self.announce_closed();
        self.enable_issuer();
    }

    /// Registers the `mesh_*` metrics.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// Returns the reason why the authorities or the closed state are not on disk yet. [`run`](Self::run) keeps trying.
    pub fn save_failure(&self) -> Option<String> {
        self.last_save.failure()
    }

    /// Renews the certificate and completes rotations, until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.store.subscribe();
        let mut mismatches = self.transport.trust_mismatches();
        let mut plan = RenewalPlan::new(rand::random());
        let mut catch_up = CatchUpPlan::new(self.clock.now());
        let mut saved = Saved::default();
        loop {
            let pause = self.tick(&mut plan, &mut catch_up, &mut saved).await;
            let pause = catch_up.pause(self.clock.now()).map_or(pause, |sooner| sooner.min(pause));
            let pause = if self.last_save.has_failed() { pause.min(SAVE_RETRY_INTERVAL) } else { pause };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.wake.notified() => {}
                Ok(()) = changes.changed() => {}
                Ok(()) = mismatches.changed(), if !catch_up.has_hint() && self.files.is_member() => {
                    catch_up.on_hint();
                }
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Performs the work that is due, and returns the time until the next check.
    async fn tick(&self, plan: &mut RenewalPlan, catch_up: &mut CatchUpPlan, saved: &mut Saved) -> Duration {
        if !self.files.is_member() {
            *catch_up = CatchUpPlan::new(self.clock.now());
            return IDLE_INTERVAL;
        }
        self.persist_state(saved).await;
        self.adopt_renaming().await;
        if self.catch_up(catch_up).await {
            plan.succeeded();
        }
        self.drop_unneeded_key().await;
        self.retire_former().await;
        loop {
            let now = self.clock.unix();
            let Some(validity) = self.validity() else { return IDLE_INTERVAL };
            self.metrics.expires.set((validity.until.0 / 1_000) as i64);
            if let Some(pause) = plan.next(now, validity, self.hooks.member_count()) {
                let is_urgent = self.hooks.member_count() < 2 || self.store.compromised_since().is_some();
                return if is_urgent { pause.min(URGENT_INTERVAL) } else { pause };
            }
            let renewed = self.renew().await;
            // A renewal may succeed without improving the certificate, if the issuer holds only the former
            // authority's key or has a wrong clock.
            let is_better = |after: Validity| {
                let is_later =
                    after.until > validity.until || validity.is_outdated || is_postdated(validity.from, now);
                is_later && !after.is_outdated && !is_postdated(after.from, self.clock.unix())
            };
            if renewed.is_ok() && self.validity().is_some_and(is_better) {
                report!(self.events, Info, "certificate_renewed", "renewed this node's certificate");
                plan.succeeded();
                continue;
            }
            if let (Err(error), false) = (renewed, plan.has_failed()) {
                report!(
                    self.events,
                    Warn,
                    "certificate_not_renewed",
                    "could not renew this node's certificate; will keep retrying",
                    error = error
                );
            }
            plan.failed(now);
        }
    }

    /// Returns the validity of the node's current certificate.
    fn validity(&self) -> Option<Validity> {
        let own = self.transport.identity();
        let certified = self.checker(&self.store.authorities())?.check(own.chain()).ok();
        // An issuer that missed a rotation may have signed a later certificate for this node with the former
        // authority's key. Other nodes would treat that certificate as the current one.
        let is_shadowed =
            self.store.chain(&own.id()).is_some_and(|chain| self.is_signed_by_former_authority(&chain));
        let is_outdated = self.is_outdated()
            || is_shadowed
            || self.gate.sealer.ring().lacks(self.store.realm_keys().0, &self.claims());
        match certified {
            Some(certified) => {
                Some(Validity { from: certified.issued, until: certified.expires, is_outdated })
            }
            // The certificate's authority is no longer trusted.
            None => Some(Validity { from: UnixMillis(0), until: UnixMillis(0), is_outdated: true }),
        }
    }

    /// Returns the claims in the node's certificate.
    fn claims(&self) -> Claims {
        self.transport.identity().chain().first().and_then(Claims::of).unwrap_or_default()
    }

    /// Returns whether the authority was replaced since this node's certificate was issued.
    fn is_outdated(&self) -> bool {
        self.is_signed_by_former_authority(self.transport.identity().chain())
    }

    fn is_signed_by_former_authority(&self, chain: &[CertificateDer<'_>]) -> bool {
        let current = self.current_authority().and_then(|current| self.checker(&[current]));
        current.is_some_and(|current| current.check(chain).is_err())
    }

    fn checker(&self, authorities: &[CertificateDer<'static>]) -> Option<ChainChecker> {
        ChainChecker::new(&Trust::Authority { roots: authorities.to_vec(), crls: Vec::new() }).ok()
    }

    /// Returns the newest authority, which is the one that issues certificates.
    fn current_authority(&self) -> Option<CertificateDer<'static>> {
        self.store.authorities().pop()
    }

    /// Obtains and installs a new certificate.
    pub async fn renew(&self) -> Result<(), MeshError> {
        if !self.files.is_member() {
            return Err(MeshError::NoMember);
        }
        let _guard = self.change_lock.lock().await;
        let own = self.transport.identity();
        let is_current = |certificate| self.current_authority().as_ref() == Some(certificate);
        let enrolled = match self.issuer.authority() {
            Some(authority) if is_current(authority.certificate()) && !self.is_revoked() => {
                self.certify_itself(&own)?
            }
            _ => {
                let asked = self.request_from_holders(&own).await;
                asked.map_err(|error| if self.is_locked() { MeshError::Locked } else { error })?
            }
        };
        self.install(enrolled).await
    }

    fn certify_itself(&self, own: &Identity) -> Result<Enrolled, MeshError> {
        let mut claims = own.chain().first().and_then(Claims::of).unwrap_or_default();
        if !holds_key(&claims) {
            claims.roles.push(AUTHORITY_ROLE.into());
        }
        let certificate = self.issuer.issue(&own.secret().public_key(), &claims)?;
        let own = Identity::with_chain(own.secret().clone(), vec![certificate])
            .map_err(|error| MeshError::content(&self.files.certificate(), &error))?;
        let is_closed = self.store.is_closed();
        let authorities = self.store.authorities();
        let realm_keys = self.issuer.realm_keys(&claims);
        Ok(Enrolled { own, authorities, is_closed, authority: None, realm_keys })
    }

    /// Requests a certificate from each holder of the authority's key in turn.
    async fn request_from_holders(&self, own: &Identity) -> Result<Enrolled, MeshError> {
        let mut failure = if self.is_revoked() { Refused::Revoked.into() } else { MeshError::NoIssuer };
        let mut second_best = None;
        for issuer in self.issuers() {
            let answer = request_renewal(own, &issuer, &self.hooks.addrs(&issuer.id), &self.name).await;
            match self.validate_response(issuer.id, answer) {
                Ok(enrolled) => {
                    let current =
                        enrolled.authorities.last().and_then(|last| self.checker(slice::from_ref(last)));
                    if current.is_some_and(|current| current.check(enrolled.own.chain()).is_ok()) {
                        return Ok(enrolled);
                    }
                    // This issuer signed with a former authority's key, so use its certificate only as a
                    // fallback.
                    if self.store.compromised_since().is_none() {
                        second_best = Some(enrolled);
                    }
                }
                Err(error) => failure = failure.or_clearer(error),
            }
        }
        second_best.ok_or(failure)
    }

    /// Validates an issuer's response to a renewal request, and removes the parts that this node must not
    /// trust.
    fn validate_response(
        &self,
        issuer: NodeId,
        answer: Result<Enrolled, MeshError>,
    ) -> Result<Enrolled, MeshError> {
        if let Err(MeshError::Refused(Refused::Revoked)) = answer {
            // Record the revocation here, because after a rotation ordinary handshakes fail before they can
            // report it.
            self.transport.record_refusal(issuer, Refusal::Revoked);
        }
        let mut enrolled = answer?;
        if self.is_behind(&enrolled) {
            return Err(Refused::KeyPending.into());
        }
        self.check_scope(&enrolled).map_err(|cause| MeshError::Answer { issuer, cause })?;
        // If the offered certificate is not valid at the local time, one of the two nodes has a wrong clock.
        // Reject an expired certificate that ends before the current one, and a postdated certificate while
        // the current one is valid.
        let now = self.clock.unix();
        let offered =
            self.checker(&enrolled.authorities).and_then(|all| all.check(enrolled.own.chain()).ok());
        if let (Some(offered), Some(validity)) = (offered, self.validity())
            && (offered.expires < now && offered.expires < validity.until
                || is_postdated(offered.issued, now) && self.has_valid_certificate())
        {
            let cause = "it is not valid at this node's time: check the clocks of both nodes".into();
            return Err(MeshError::Answer { issuer, cause });
        }
        // The response could come from an attacker who has the compromised key, so accept no new authorities
        // from it.
        if self.store.compromised_since().is_some() {
            let known = self.store.authorities();
            enrolled.authority =
                enrolled.authority.filter(|authority| known.contains(authority.certificate()));
            enrolled.authorities = known;
        }
        Ok(enrolled)
    }

    /// Fails if a renewal would take this node out of its scope, where its devices would get another site's commands.
    fn check_scope(&self, renewed: &Enrolled) -> Result<(), String> {
        let offered = renewed.own.chain().first().and_then(Claims::of).unwrap_or_default();
        match certified_scope(&self.claims().roles) {
            Some(scope) if !crate::policy::site_names(&offered.roles).any(|name| name == scope) => {
                Err(format!(
                    "it is not for the scope `{scope}`, because a copy of this node has used another ticket. Stop any copy, and \
                 run `macula_ctl mesh join` here with a new ticket"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether this node's certificate is valid according to the local clock.
    fn has_valid_certificate(&self) -> bool {
        self.store.certified(self.transport.identity().chain()).is_some()
    }

    /// Returns the unrevoked issuers with known addresses, in random order except that live members come
    /// first.
    fn issuers(&self) -> Vec<Contact> {
        let mut ids = self.holders();
        ids.extend(self.ticket_issuer.as_ref().map(|issuer| issuer.id).filter(|id| !ids.contains(id)));
        let route = |id| {
            // The address book may have evicted the ticket's issuer, so fall back to the addresses in the
            // ticket. They also name its relays, which a node without peers cannot look up.
            let needs_ticket = self.hooks.addrs(&id).is_empty() || self.hooks.is_alone();
            let ticket = self.ticket_issuer.as_ref().filter(|issuer| issuer.id == id && needs_ticket);
            self.route_to(id, ticket.map_or(&[][..], |issuer| &issuer.addrs))
        };
        let mut issuers: Vec<Contact> = ids.into_iter().map(route).collect();
        // Skip revoked issuers: an attacker with such a node's key could introduce other authorities.
        let is_revoked = |issuer: &Contact| self.store.status(&issuer.id) == NodeStatus::Revoked;
        issuers.retain(|issuer| !issuer.addrs.is_empty() && !is_revoked(issuer));
        macula_proto::sort::by_key(&mut issuers, |issuer| {
            (!self.hooks.is_member(&issuer.id), rand::random::<u32>())
        });
        issuers
    }

    /// Returns the addresses of `issuer`, of the members that may relay to it, and `more`.
    fn route_to(&self, issuer: NodeId, more: &[SocketAddr]) -> Contact {
        if issuer == self.transport.local().id {
            return Contact { id: issuer, addrs: more.to_vec() };
        }
        let known = [self.transport.issuer_addrs(issuer), self.hooks.addrs(&issuer)].concat();
        let mut addrs = Vec::new();
        for addr in known.into_iter().chain(more.iter().copied()).chain(self.hooks.introducers(&issuer)) {
            if !addrs.contains(&addr) {
                addrs.push(addr);
            }
        }
        Contact { id: issuer, addrs }
    }

    /// Saves an enrolment and applies it to the running node.
    async fn install(&self, enrolled: Enrolled) -> Result<(), MeshError> {
        let authority =
            self.on_disk(move |files| files.enrol(&enrolled, None).map(|()| enrolled.authority)).await?;
        self.apply_files(authority).await
    }

    /// Runs file operations on a blocking thread, so that they do not delay the node's traffic.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MeshFiles) -> Result<T, MeshError> + Send + 'static,
    ) -> Result<T, MeshError> {
        let files = self.files.clone();
        let working = spawn_blocking(move || work(&files));
        working.await.map_err(|error| MeshError::content(self.files.directory(), &error))?
    }

    /// Applies the saved files to the running node.
    async fn apply_files(&self, authority: Option<Authority>) -> Result<(), MeshError> {
        let taken = self.credentials.reload_and_record(&self.transport, &self.store).await;
        taken.map_err(|cause| MeshError::content(self.files.directory(), &cause))?;
        if let Some(authority) = authority {
            self.issuer.set_authority(authority);
        }
        self.enable_issuer();
        match self.on_disk(|files| Ok(files.realm_keys())).await {
            Ok(keys) => self.update_sealing(Some(keys)),
            Err(error) => tracing::warn!(%error, "cannot load the realm keys"),
        }
        self.wake.notify_one();

        self.hooks.certificate_changed();
        Ok(())
    }

    /// Updates the sealing mode, and replaces the realm keys if `ring` is given.
    fn update_sealing(&self, ring: Option<KeyRing>) {
        let ring = ring.unwrap_or_else(|| self.gate.sealer.ring());
        let (number, since) = self.store.realm_keys();
        let is_changing =
            self.store.authorities().len() > 1 || self.clock.unix().0.abs_diff(since.0) < KEY_TRANSITION_MS;
        let sealing = if !self.store.is_closed() {
            Sealing::Off
        } else if is_changing && !ring.lacks(number, &self.claims()) && !self.is_outdated() {
            Sealing::Former
        } else {
            Sealing::Newest
        };
        if self.gate.sealer.use_keys(ring, sealing) {
            self.hooks.realm_keys_changed();
        }
    }

    /// Starts accepting certificate requests if this node holds the authority's key.
    fn enable_issuer(&self) {
        if self.issuer.authority().is_none() {
            return;
        }
        if let Err(error) = self.transport.set_issuer(Some(Arc::new(self.issuer.clone()))) {
            tracing::warn!(%error, "cannot start issuing certificates");
        }
    }

    /// Stops accepting certificate requests.
    fn disable_issuer(&self) {
        self.issuer.forget_authorities();
        if let Err(error) = self.transport.set_issuer(None) {
            tracing::warn!(%error, "cannot stop issuing certificates");
        }
    }

    /// Saves the trusted authorities and whether the mesh is closed, in case the node restarts without peers.
    async fn persist_state(&self, saved: &mut Saved) {
        self.update_sealing(None);
        let current = || Saved { authorities: self.store.authorities(), is_closed: self.store.is_closed() };
        if current() == *saved && !self.last_save.has_failed() {
            return;
        }
        let _guard = self.change_lock.lock().await;
        let now = current();
        if now.authorities != saved.authorities {
            self.enable_issuer();
        }
        let authorities = now.authorities.clone();
        let is_closed = now.is_closed;
        let encode = self.on_disk(move |files| {
            files.add_authorities(&authorities).and_then(|()| files.set_closed(is_closed))
        });
        let outcome = encode.await;
        self.last_save.record(&outcome);
        if outcome.is_ok() {
            self.credentials.mark_loaded().await;
            *saved = now;
        }
    }

    /// Announces that the mesh is closed if the local files say so but no statement does yet. This happens
    /// when the mesh was created while the node was not running.
    fn announce_closed(&self) {
        let is_unannounced = self.store.is_closed() && !self.store.is_closed_by_authority();
        if let Some(authority) = self.issuer.authority().filter(|_| is_unannounced) {
            self.announce(&authority, &Statement::Closed { is_lifted: false });
        }
    }

    /// Signs and announces a statement, logging any failure.
    fn announce(&self, authority: &Authority, statement: &Statement) {
        if let Err(error) = self.try_announce(authority, statement, UnixMillis(0)) {
            tracing::warn!(?statement, %error, "could not announce a statement to the mesh");
        }
    }

    /// Signs and announces a statement, dated no earlier than `not_before`.
    fn try_announce(
        &self,
        authority: &Authority,
        statement: &Statement,
        not_before: UnixMillis,
    ) -> Result<(), MeshError> {
        let announced =
            self.store.announce_statement(authority, self.clock.unix().max(not_before), statement);
        announced.map_err(|refused| MeshError::Unsaid(refused.to_string()))
    }
}

#[cfg(test)]
#[path = "certificates/introduction_test.rs"]
mod introduction_tests;
