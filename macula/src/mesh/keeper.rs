//! Maintains a running node's membership: renews its certificate, persists what it learns by gossip, and runs
//! the issuer if the node holds the authority's key.

use std::path::Path;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Clock, Contact, NodeId, Realm, Signer as _, UnixMillis, report};
use macula_transport::{
    Authority, CertificateDer, ChainChecker, Claims, Identity, QuicTransport, Refusal, Transport as _, Trust,
};
use prometheus_client::registry::Registry;
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

use super::catch_up::CatchUpPlan;
use super::dates::is_postdated;
use super::desk::Desk;
use super::enrolment::ask;
use super::files::{Enrolled, Keys, MeshFiles};
use super::metrics::MeshMetrics;
use super::notices::{Notices, Statement};
use super::renewal::{RenewalPlan, Term};
use super::succession::holds_key;
use super::{AUTHORITY_ROLE, MeshError, Refused, Standing, passphrase};
use crate::authorization::NodeGate;
use crate::config::Config;
use crate::core::Core;
use crate::credentials::CredentialFiles;
use crate::data_dir::DataDir;
use crate::events::Layer;
use crate::join::Presence;
use crate::realm_keys::{KEYS_CHANGE_MS, KeyRing, Sealing};

/// Sleep time of a node that has not enrolled. Enrolment wakes it early.
const UNTIL_TOLD: Duration = Duration::from_secs(24 * 3_600);

/// Check interval while the node is alone or an authority is compromised.
const LOOK_SOON: Duration = Duration::from_secs(2);

/// Manages a node's certificate and, if the node holds its key, the mesh's authority.
///
/// It also exists on nodes that have not enrolled yet, so that they can create or join a mesh while running.
pub(crate) struct Keeper {
    pub(super) files: MeshFiles,
    pub(super) core: Core<QuicTransport>,
    pub(super) notices: Notices,
    pub(super) desk: Desk,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) presence: Arc<Presence<QuicTransport>>,
    /// Lifetime of the certificates issued here.
    pub(super) life: Duration,
    /// Serializes changes to the certificate and the authority.
    pub(super) changing: Mutex<()>,
    pub(super) name: String,
    /// The realms that the node is in.
    pub(super) realms: Vec<Realm>,
    credentials: CredentialFiles,
    gate: Arc<NodeGate>,
    /// The issuer of the configured ticket, if any.
    issuer: Option<Contact>,
    pub(super) wake: Notify,
    metrics: MeshMetrics,
}

/// Contents of the files, so that they are written only when something changes.
#[derive(Default, PartialEq, Eq)]
struct Saved {
    authorities: Vec<CertificateDer<'static>>,
    is_closed: bool,
}

impl Keeper {
    pub(crate) fn of_node(
        config: &Config,
        data: Option<&DataDir>,
        core: &Core<QuicTransport>,
        (notices, clock): (&Notices, Arc<dyn Clock>),
        credentials: &CredentialFiles,
        (presence, gate): (&Arc<Presence<QuicTransport>>, &Arc<NodeGate>),
    ) -> Result<Result<Arc<Self>, MeshError>, MeshError> {
        let Some(data) = data else { return Ok(Err(MeshError::NoDirectory)) };
        if let Some(key) = credentials.configured() {
            let directory = MeshFiles::of(data.path()).directory().to_owned();
            return Ok(Err(MeshError::Configured { key, directory }));
        }
        let parts = (presence.clone(), gate.clone());
        let keeper = Self::open(config, data, core, (notices, clock), credentials.clone(), parts);
        keeper.map(|keeper| Ok(Arc::new(keeper)))
    }

    fn open(
        config: &Config,
        data: &DataDir,
        core: &Core<QuicTransport>,
        (notices, clock): (&Notices, Arc<dyn Clock>),
        credentials: CredentialFiles,
        (presence, gate): (Arc<Presence<QuicTransport>>, Arc<NodeGate>),
    ) -> Result<Self, MeshError> {
        let files = MeshFiles::of(data.path());
        let metrics = MeshMetrics::default();
        let id = core.transport.local().id;
        let life = config.security.certificate_life;
        let grace = config.security.renewal_grace;
        let desk = Desk::open(&files, id, notices.clone(), clock.clone(), life, grace, metrics.clone());
        core.feed.follow(Layer::Node, desk.events());
        let keeper = Self {
            files,
            core: core.clone(),
            notices: notices.clone(),
            desk,
            clock,
            presence,
            life,
            changing: Mutex::default(),
            credentials,
            gate,
            name: config.node.name.clone(),
            realms: config.node.realms.clone(),
            issuer: config.bootstrap.ticket.as_ref().map(|ticket| ticket.issuer().clone()),
            wake: Notify::new(),
            metrics,
        };
        if !keeper.files.is_member() {
            keeper.files.use_passphrase_file(config.security.passphrase_file.as_deref())?;
            return Ok(keeper);
        }
        keeper.seal_with(Some(keeper.files.realm_keys()));
        match keeper.read_keys(config.security.passphrase_file.as_deref()) {
            Ok(Some(keys)) => keeper.take_up(keys),
            Ok(None) => {}
            // The node can still run as an ordinary member.
            Err(MeshError::Locked) => {
                tracing::warn!("{}. Until then, this node issues no certificates", MeshError::Locked);
            }
            Err(error) => return Err(error),
        }
        Ok(keeper)
    }

    /// Loads the authority's keys, if present, using the configured passphrase.
    fn read_keys(&self, file: Option<&Path>) -> Result<Option<Keys>, MeshError> {
        let Some(file) = file else { return self.files.keys() };
        let unlocked = passphrase::in_file(file).and_then(|passphrase| self.files.unlock(&passphrase));
        unlocked.map_err(|error| match self.files.keys() {
            Err(MeshError::Locked) => {
                tracing::warn!(%error, "cannot unlock the authority's key with the configured passphrase");
                MeshError::Locked
            }
            // Starting anyway would leave the key, or one that arrives later, on the disk unencrypted.
            _ => error,
        })
    }

    /// Starts issuing certificates with these keys.
    pub(super) fn take_up(&self, Keys { current, former }: Keys) {
        if let Some(former) = &former {
            self.desk.set_authority(former.clone());
        }
        self.desk.set_authority(current);
        former.iter().for_each(|former| self.vouch(former));
        self.say_closed();
        self.open_desk();
    }

    /// Registers the `mesh_*` metrics.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
    }

    /// Renews the certificate and completes rotations, until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.notices.subscribe();
        let mut mismatches = self.core.transport.trust_mismatches();
        let mut plan = RenewalPlan::new(rand::random());
        let mut catch_up = CatchUpPlan::new(self.clock.now());
        let mut saved = Saved::default();
        loop {
            let pause = self.look(&mut plan, &mut catch_up, &mut saved).await;
            let pause = catch_up.pause(self.clock.now()).map_or(pause, |sooner| sooner.min(pause));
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
    async fn look(&self, plan: &mut RenewalPlan, catch_up: &mut CatchUpPlan, saved: &mut Saved) -> Duration {
        if !self.files.is_member() {
            *catch_up = CatchUpPlan::new(self.clock.now());
            return UNTIL_TOLD;
        }
        self.keep_in_step(saved).await;
        if self.catch_up(catch_up).await {
            plan.succeeded();
        }
        self.give_up_key().await;
        self.retire_former().await;
        loop {
            let now = self.clock.unix();
            let Some(term) = self.term() else { return UNTIL_TOLD };
            self.metrics.expires.set((term.until.0 / 1_000) as i64);
            if let Some(pause) = plan.next(now, term, self.core.swim.members_len()) {
                let is_urgent =
                    self.core.swim.members_len() < 2 || self.notices.compromised_since().is_some();
                return if is_urgent { pause.min(LOOK_SOON) } else { pause };
            }
            let renewed = self.renew().await;
            // The issuer may hold only the former authority's key, or have a wrong clock.
            let is_better = |after: Term| {
                let is_later = after.until > term.until || term.is_outdated || is_postdated(term.from, now);
                is_later && !after.is_outdated && !is_postdated(after.from, self.clock.unix())
            };
            if renewed.is_ok() && self.term().is_some_and(is_better) {
                report!(self.core.events, Info, "certificate_renewed", "renewed this node's certificate");
                plan.succeeded();
                continue;
            }
            if let (Err(error), false) = (renewed, plan.has_failed()) {
                report!(
                    self.core.events,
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
    fn term(&self) -> Option<Term> {
        let own = self.core.transport.identity();
        let certified = self.checker(&self.notices.authorities())?.check(own.chain()).ok();
        // A holder that missed a rotation may have issued a later certificate, which other nodes take for this node's current one.
        let is_shadowed =
            self.notices.chain(&own.id()).is_some_and(|chain| self.is_of_former_authority(&chain));
        let is_outdated = self.is_outdated()
            || is_shadowed
            || self.gate.seals.ring().lacks(self.notices.realm_keys().0, &self.claims());
        match certified {
            Some(certified) => Some(Term { from: certified.issued, until: certified.expires, is_outdated }),
            // The certificate's authority is no longer trusted.
            None => Some(Term { from: UnixMillis(0), until: UnixMillis(0), is_outdated: true }),
        }
    }

    /// Returns the claims in the node's certificate.
    fn claims(&self) -> Claims {
        self.core.transport.identity().chain().first().and_then(Claims::of).unwrap_or_default()
    }

    /// Returns whether the authority was replaced since this node's certificate was issued.
    pub(super) fn is_outdated(&self) -> bool {
        self.is_of_former_authority(self.core.transport.identity().chain())
    }

    fn is_of_former_authority(&self, chain: &[CertificateDer<'_>]) -> bool {
        let current = self.current_authority().and_then(|current| self.checker(&[current]));
        current.is_some_and(|current| current.check(chain).is_err())
    }

    pub(super) fn checker(&self, authorities: &[CertificateDer<'static>]) -> Option<ChainChecker> {
        ChainChecker::new(&Trust::Authority { roots: authorities.to_vec(), crls: Vec::new() }).ok()
    }

    /// Returns the newest authority, which is the one that issues certificates.
    pub(super) fn current_authority(&self) -> Option<CertificateDer<'static>> {
        self.notices.authorities().pop()
    }

    /// Obtains and installs a new certificate.
    pub(super) async fn renew(&self) -> Result<(), MeshError> {
        if !self.files.is_member() {
            return Err(MeshError::NoMember);
        }
        let _one_at_a_time = self.changing.lock().await;
        let own = self.core.transport.identity();
        let is_current = |certificate| self.current_authority().as_ref() == Some(certificate);
        let enrolled = match self.desk.authority() {
            Some(authority) if is_current(authority.certificate()) && !self.is_revoked() => {
                self.certify_itself(&own)?
            }
            _ => {
                let asked = self.ask_others(&own).await;
                asked.map_err(|error| if self.is_locked() { MeshError::Locked } else { error })?
            }
        };
        self.keep(enrolled).await
    }

    pub(super) fn certify_itself(&self, own: &Identity) -> Result<Enrolled, MeshError> {
        let mut claims = own.chain().first().and_then(Claims::of).unwrap_or_default();
        if !holds_key(&claims) {
            claims.roles.push(AUTHORITY_ROLE.into());
        }
        let certificate = self.desk.issue(&own.secret().public_key(), &claims)?;
        let own = Identity::with_chain(own.secret().clone(), vec![certificate])
            .map_err(|error| MeshError::content(&self.files.certificate(), &error))?;
        let is_closed = self.notices.is_closed();
        let authorities = self.notices.authorities();
        let realm_keys = self.desk.realm_keys(&claims);
        Ok(Enrolled { own, authorities, is_closed, authority: None, realm_keys })
    }

    /// Requests a certificate from each holder of the authority's key in turn.
    pub(super) async fn ask_others(&self, own: &Identity) -> Result<Enrolled, MeshError> {
        let mut failure = if self.is_revoked() { Refused::Revoked.into() } else { MeshError::NoIssuer };
        let mut second_best = None;
        for issuer in self.issuers() {
            match self.vet(issuer.id, ask(own, own, &issuer, &self.name).await) {
                Ok(enrolled) => {
                    let current =
                        enrolled.authorities.last().and_then(|last| self.checker(slice::from_ref(last)));
                    if current.is_some_and(|current| current.check(enrolled.own.chain()).is_ok()) {
                        return Ok(enrolled);
                    }
                    // This holder does not have the new authority's key yet.
                    if self.notices.compromised_since().is_none() {
                        second_best = Some(enrolled);
                    }
                }
                Err(error) => failure = failure.or_clearer(error),
            }
        }
        second_best.ok_or(failure)
    }

    /// Checks a holder's answer to a renewal, and removes the parts that this node must not trust.
    pub(super) fn vet(
        &self,
        issuer: NodeId,
        answer: Result<Enrolled, MeshError>,
    ) -> Result<Enrolled, MeshError> {
        if let Err(MeshError::Refused(Refused::Revoked)) = answer {
            // After a rotation, ordinary handshakes fail before they can report the revocation.
            self.core.transport.record_refusal(issuer, Refusal::Revoked);
        }
        let mut enrolled = answer?;
        if self.is_behind(&enrolled) {
            return Err(Refused::KeyPending.into());
        }
        // One of the two clocks is wrong. The certificate that this node has is the safer one, unless the new one extends it.
        let now = self.clock.unix();
        let offered =
            self.checker(&enrolled.authorities).and_then(|all| all.check(enrolled.own.chain()).ok());
        if let (Some(offered), Some(term)) = (offered, self.term())
            && (offered.expires < now && offered.expires < term.until
                || is_postdated(offered.issued, now) && self.has_valid_certificate())
        {
            let cause = "it is not valid at this node's time: check the clocks of both nodes".into();
            return Err(MeshError::Answer { issuer, cause });
        }
        // The answer could come from an attacker who has the compromised key.
        if self.notices.compromised_since().is_some() {
            let known = self.notices.authorities();
            enrolled.authority =
                enrolled.authority.filter(|authority| known.contains(authority.certificate()));
            enrolled.authorities = known;
        }
        Ok(enrolled)
    }

    /// Returns whether this node's certificate is valid by its own clock.
    pub(super) fn has_valid_certificate(&self) -> bool {
        self.notices.certified(self.core.transport.identity().chain()).is_some()
    }

    /// Returns the issuers with known addresses: live members first, otherwise in random order.
    pub(super) fn issuers(&self) -> Vec<Contact> {
        let holders = self.holders().into_iter();
        let mut issuers: Vec<Contact> =
            holders.map(|id| Contact { id, addrs: self.core.book.addrs(&id) }).collect();
        if let Some(issuer) = &self.issuer {
            // The address book may have evicted it.
            match issuers.iter_mut().find(|known| known.id == issuer.id) {
                Some(known) if known.addrs.is_empty() => known.addrs.clone_from(&issuer.addrs),
                Some(_) => {}
                None => issuers.push(issuer.clone()),
            }
        }
        // An attacker with a revoked holder's key could introduce other authorities.
        let is_revoked = |issuer: &Contact| self.notices.standing(&issuer.id) == Standing::Revoked;
        issuers.retain(|issuer| !issuer.addrs.is_empty() && !is_revoked(issuer));
        issuers.sort_by_cached_key(|issuer| (!self.core.swim.is_member(&issuer.id), rand::random::<u32>()));
        issuers
    }

    /// Saves an enrolment and applies it to the running node.
    pub(super) async fn keep(&self, enrolled: Enrolled) -> Result<(), MeshError> {
        let authority =
            self.on_disk(move |files| files.enrol(&enrolled, None).map(|()| enrolled.authority)).await?;
        self.take_effect(authority).await
    }

    /// Runs file operations off the thread that handles the node's traffic.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MeshFiles) -> Result<T, MeshError> + Send + 'static,
    ) -> Result<T, MeshError> {
        let files = self.files.clone();
        let working = tokio::task::spawn_blocking(move || work(&files));
        working.await.map_err(|error| MeshError::content(self.files.directory(), &error))?
    }

    /// Applies the saved files to the running node.
    pub(super) async fn take_effect(&self, authority: Option<Authority>) -> Result<(), MeshError> {
        let taken = self.credentials.take_in(&self.core.transport, &self.notices).await;
        taken.map_err(|cause| MeshError::content(self.files.directory(), &cause))?;
        if let Some(authority) = authority {
            self.desk.set_authority(authority);
        }
        self.open_desk();
        match self.on_disk(|files| Ok(files.realm_keys())).await {
            Ok(keys) => self.seal_with(Some(keys)),
            Err(error) => tracing::warn!(%error, "cannot load the realm keys"),
        }
        self.wake.notify_one();
        // Peers that refused this node may accept it now.
        self.presence.changed.notify_one();
        Ok(())
    }

    /// Updates the sealing mode, and replaces the realm keys if `ring` is given.
    fn seal_with(&self, ring: Option<KeyRing>) {
        let ring = ring.unwrap_or_else(|| self.gate.seals.ring());
        let (number, since) = self.notices.realm_keys();
        let is_changing =
            self.notices.authorities().len() > 1 || self.clock.unix().0.abs_diff(since.0) < KEYS_CHANGE_MS;
        let sealing = if !self.notices.is_closed() {
            Sealing::Off
        } else if is_changing && !ring.lacks(number, &self.claims()) && !self.is_outdated() {
            Sealing::Former
        } else {
            Sealing::Newest
        };
        if self.gate.seals.use_keys(ring, sealing) {
            self.core.pubsub.policy_changed();
        }
    }

    /// Starts accepting certificate requests if this node holds the authority's key.
    fn open_desk(&self) {
        if self.desk.authority().is_none() {
            return;
        }
        if let Err(error) = self.core.transport.set_issuer(Some(Arc::new(self.desk.clone()))) {
            tracing::warn!(%error, "cannot start issuing certificates");
        }
    }

    /// Stops accepting certificate requests.
    pub(super) fn close_desk(&self) {
        self.desk.forget_authorities();
        if let Err(error) = self.core.transport.set_issuer(None) {
            tracing::warn!(%error, "cannot stop issuing certificates");
        }
    }

    /// Saves the trusted authorities and the closed state, in case the node restarts without peers.
    async fn keep_in_step(&self, saved: &mut Saved) {
        self.seal_with(None);
        let current =
            || Saved { authorities: self.notices.authorities(), is_closed: self.notices.is_closed() };
        if current() == *saved {
            return;
        }
        let _one_at_a_time = self.changing.lock().await;
        let now = current();
        if now.authorities != saved.authorities {
            self.open_desk();
        }
        let authorities = now.authorities.clone();
        let is_closed = now.is_closed;
        let written = self.on_disk(move |files| {
            files.add_authorities(&authorities).and_then(|()| files.set_closed(is_closed))
        });
        match written.await {
            Ok(()) => {
                self.credentials.note_read().await;
                *saved = now;
            }
            Err(error) => tracing::warn!(%error, "could not save the mesh's authorities and closed state"),
        }
    }

    /// Announces that the mesh is closed if only the local files record that, as for a mesh created offline.
    fn say_closed(&self) {
        let is_unsaid = self.notices.is_closed() && !self.notices.is_closed_by_word();
        if let Some(authority) = self.desk.authority().filter(|_| is_unsaid) {
            self.say(&authority, &Statement::Closed { is_lifted: false });
        }
    }

    /// Signs and announces a statement, logging any failure.
    pub(super) fn say(&self, authority: &Authority, statement: &Statement) {
        if let Err(error) = self.tell(authority, statement, UnixMillis(0)) {
            tracing::warn!(?statement, %error, "could not announce a statement to the mesh");
        }
    }

    /// Signs and announces a statement, dated no earlier than `not_before`.
    pub(super) fn tell(
        &self,
        authority: &Authority,
        statement: &Statement,
        not_before: UnixMillis,
    ) -> Result<(), MeshError> {
        let told = self.notices.state(authority, self.clock.unix().max(not_before), statement);
        told.map_err(|refused| MeshError::Unsaid(refused.to_string()))
    }
}
