//! Decides which deployment a node keeps, stores it, and puts it in force.
//!
//! Every node keeps the latest deployment and passes it on, whether or not it applies it. Only a valid policy is kept, so
//! a deployment that this release cannot read leaves the previous one in force, also across a restart.
//!
//! A node accepts a deployment only while its signer is an operator. Once the signer is revoked, the remaining operators
//! therefore sign the same text again, so that it still reaches new nodes.

mod awaited;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::{BoxFuture, boxed};
use macula_proto::{Events, NodeId, Signer, UnixMillis, report};
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::awaited::AwaitedFlag;
use super::deployment::{DEPLOYED_BYTES_MAX, Deployment, DeploymentId};
use super::{AdminLevel, AdminRefusal, AdminRequest, Policy, PolicyErrors, PolicyLoader, PolicySource};
use crate::unsaved::{SAVE_RETRY_INTERVAL, SaveStatus};
use crate::{NodeStatus, StatusSource};
use macula_files::last_good::MirroredFile;

/// The name of a deployed policy in messages, where a file's path would be.
const NAME: &str = "the deployed policy";

/// Versions from here on are not continued once their signer is revoked, so that it cannot exhaust the range.
const REVOKED_VERSION_MAX: u64 = 1 << 48;

/// An error from deploying a policy. The previous policy then stays in force everywhere.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeployError {
    /// The policy is invalid.
    #[error(transparent)]
    Invalid(#[from] PolicyErrors),
    /// The policy is too large.
    #[error("a deployed policy may have at most {DEPLOYED_BYTES_MAX} bytes")]
    TooLarge,
    /// This node may not deploy policies, for the given reason.
    #[error("this node cannot deploy a policy: {0}")]
    Forbidden(&'static str),
    /// The policy would keep this node from administering the others.
    #[error(
        "the policy does not give this node the right `admin = \"operator\"`, which it needs to manage the others"
    )]
    LocksOut,
    /// The deployment could not be written to the data directory.
    #[error("the deployed policy cannot be stored: {0}")]
    Storage(io::Error),
    /// The clock, which determines the version, is wrong for the given reason.
    #[error("{0}")]
    Clock(&'static str),
}

macula_proto::from_causes!(DeployError: Storage(io::Error));

/// The deployment that a node keeps.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeploymentStatus {
    /// Version and signer.
    pub id: DeploymentId,
    /// The policy as it was written. Empty if it was withdrawn.
    pub text: String,
    /// The parsed policy, or `None` if it was withdrawn.
    pub policy: Option<Arc<Policy>>,
}

/// The reason why a node may not be enforcing its mesh's policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeploymentProblem {
    /// The node has no deployment, and the one that its peers offer is signed by this revoked node.
    RevokedSigner(NodeId),
    /// The node's deployment comes from a mesh that it has left. It stays in force until this mesh deploys one.
    OtherMesh,
}

/// The outcome of an offered deployment, as far as the peer needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Offering it again would change nothing.
    Settled,
    /// The signer's certificate has not arrived yet, or this node is not prepared for the policy.
    Later,
}

/// A step that runs before a received policy is stored, and returns whether the node is ready for it.
pub type Preparation<'a> = &'a (dyn Fn(Option<&Policy>) -> BoxFuture<'a, bool> + Sync);

/// The [`Preparation`] of a node that needs none.
pub(super) fn unprepared<'a>(_: Option<&Policy>) -> BoxFuture<'a, bool> {
    Box::pin(async { true })
}

/// A node's copy of the mesh's deployed policy.
pub struct DeployedPolicy {
    source: Arc<PolicySource>,
    statuses: Arc<dyn StatusSource>,
    loader: PolicyLoader,
    events: Events,
    file: Option<MirroredFile>,
    state: Mutex<State>,
    /// Held from choosing a deployment until it is stored.
    replacing: tokio::sync::Mutex<()>,
    last_save: SaveStatus,
    /// Notified when the current deployment could not be stored.
    save_failed: Notify,
    /// Notified when a peer may lack the current deployment.
    pub(super) offers_due: Notify,
    awaited: AwaitedFlag,
    /// Notified when the policy may no longer be [awaited](Self::is_awaited).
    learnt: Notify,
}

macula_proto::opaque_debug!(DeployedPolicy);

#[derive(Default)]
struct State {
    current: Option<(Deployment, Option<Arc<Policy>>)>,
    is_applied: bool,
    /// The newest deployment of an operator that could not be used, and the reason.
    rejected: Option<(DeploymentId, String)>,
    /// The signer of the last offer that was refused because that signer is revoked.
    revoked_signer: Option<NodeId>,
}

impl DeployedPolicy {
    /// Loads the deployment in `file`, if there is one, and puts it in force if `is_applied` is set.
    ///
    /// # Errors
    /// Fails if the file and its copy are unusable and `is_applied` is set, because the node would allow everything.
    pub fn open(
        source: Arc<PolicySource>,
        statuses: Arc<dyn StatusSource>,
        file: Option<PathBuf>,
        is_applied: bool,
    ) -> io::Result<Self> {
        let loader = source.loader();
        let awaited = AwaitedFlag::load(file.as_deref());
        let file = file.map(MirroredFile::new);
        let load = |stored: &[u8]| {
            let deployment = Deployment::from_stored(stored).ok_or("its signature is invalid")?;
            let policy = parse(&loader, &deployment.text).map_err(|errors| errors.to_string())?;
            Ok((deployment, policy))
        };
        let current = match file.as_ref().map_or(Ok(None), |file| file.load(load)) {
            Err(why) if is_applied => {
                let remedy =
                    "delete both, and the node allows everything until a peer sends the policy again";
                return Err(io::Error::other(format!("{why}; {remedy}")));
            }
            loaded => loaded.unwrap_or_default(),
        };
        if current.is_some() {
            awaited.clear(true);
        }
        let deployed = Self {
            awaited,
            learnt: Notify::new(),
            events: source.events().clone(),
            source,
            statuses,
            loader,
            file,
            state: Mutex::new(State { current, ..State::default() }),
            replacing: tokio::sync::Mutex::default(),
            last_save: SaveStatus::new("the deployed policy"),
            save_failed: Notify::new(),
            offers_due: Notify::new(),
        };
        deployed.set_applied(is_applied);
        Ok(deployed)
    }

    /// Records that this node is new to its mesh, so that the lack of a deployment means nothing until a peer
    /// [confirms](Self::inquire) it.
    pub fn await_first(&self) {
        if self.status().is_none() {
            self.awaited.set();
        }
    }

    /// Returns whether this node has yet to learn whether a policy is deployed.
    pub(super) fn is_unknown(&self) -> bool {
        self.awaited.is_set()
    }

    pub(super) fn set_known(&self) {
        self.awaited.clear(!self.last_save.has_failed());
        self.learnt.notify_waiters();
    }

    /// Returns whether the node has no policy only because it has yet to learn that of its mesh.
    pub fn is_awaited(&self) -> bool {
        self.awaited.is_set() && self.state.lock().is_applied && self.source.own_policy().is_none()
    }

    /// Waits up to `within` until the policy is no longer [awaited](Self::is_awaited), and returns whether that happened.
    pub fn known_within(&self, within: Duration) -> impl Future<Output = bool> + Send {
        boxed(async move {
            let learnt = self.learnt.notified();
            if self.is_awaited() {
                let _ = timeout(within, learnt).await;
            }
            !self.is_awaited()
        })
    }

    /// Chooses whether the deployed policy takes the place of the node's own.
    pub fn set_applied(&self, is_applied: bool) {
        let mut state = self.state.lock();
        state.is_applied = is_applied;
        self.apply(&state);
    }

    fn apply(&self, state: &State) {
        let current = state.current.as_ref().filter(|_| state.is_applied);
        self.source.set_deployed(current.and_then(|(_, policy)| policy.clone()));
    }

    /// Returns the latest usable deployment.
    pub fn status(&self) -> Option<DeploymentStatus> {
        let state = self.state.lock();
        let (deployment, policy) = state.current.as_ref()?;
        Some(DeploymentStatus { id: deployment.id, text: deployment.text.clone(), policy: policy.clone() })
    }

    /// Returns the reason why a newer deployment is not used, if there is one.
    pub fn rejection(&self) -> Option<String> {
        self.state.lock().rejected.as_ref().map(|(_, reason)| reason.clone())
    }

    /// Returns the reason why this node lacks its mesh's deployment, if it knows of one.
    pub fn problem(&self) -> Option<DeploymentProblem> {
        let state = self.state.lock();
        match &state.current {
            Some((deployment, _)) if self.belongs_to_this_mesh(deployment) => None,
            Some((_, Some(_))) => Some(DeploymentProblem::OtherMesh),
            _ => state.revoked_signer.map(DeploymentProblem::RevokedSigner),
        }
    }

    /// Signs a policy for the whole mesh, or withdraws the deployed one if `text` is `None`. Unless `is_forced` is set,
    /// refuses a policy under which this node is no operator.
    pub async fn deploy(
        &self,
        signer: &dyn Signer,
        now: UnixMillis,
        text: Option<String>,
        is_forced: bool,
    ) -> Result<(), DeployError> {
        let own = signer.public_key().node_id();
        self.check_deployer(own).map_err(DeployError::Forbidden)?;
        let policy = match &text {
            Some(text) if text.len() > DEPLOYED_BYTES_MAX => return Err(DeployError::TooLarge),
            Some(text) => Some(Arc::new(Policy::parse_with(NAME, text, &self.loader)?)),
            None => None,
        };
        let stays_operator =
            self.authorize(policy.as_deref(), own, AdminRequest::AtLevel(AdminLevel::Operator));
        if !is_forced && stays_operator.is_err() {
            return Err(DeployError::LocksOut);
        }
        let _replacing = self.replacing.lock().await;
        let rejected = self.state.lock().rejected.as_ref().map(|(id, _)| *id);
        let known = self.current_id().into_iter().chain(rejected).filter(|id| self.counts(id));
        let version = known.map(|id| id.version.saturating_add(1)).fold(now.0, u64::max);
        let deployment = self.bound(Deployment::sign(signer, version, text.unwrap_or_default()));
        // Unlike a peer, the caller can be told that nothing has changed.
        self.store(&deployment).await?;
        self.last_save.record(&io::Result::Ok(()));
        self.install(deployment, policy);
        Ok(())
    }

    /// Signs the current deployment again if its signer is no longer an operator and this node is one. Call this at
    /// the start, and whenever the status of a node has changed.
    pub async fn review(&self, signer: &dyn Signer) {
        let _replacing = self.replacing.lock().await;
        let current = self.with_current(|deployment, policy| (deployment.clone(), policy.cloned()));
        let Some((deployment, policy)) = current else { return };
        let id = deployment.id;
        let is_orphaned = self.authorize(None, id.signer, AdminRequest::DeployPolicy).is_err();
        if is_orphaned && self.check_deployer(signer.public_key().node_id()).is_ok() {
            // The smallest step, so that a node that has missed a later deployment does not overrule it.
            let version = if self.counts(&id) { id.version.saturating_add(1) } else { 1 };
            self.replace(Deployment::sign(signer, version, deployment.text), policy).await;
            report!(
                self.events,
                Warn,
                "policy_signed_again",
                "signed the deployed policy again, because its signer is no longer an operator",
                signer = id.signer,
            );
        } else if deployment.mesh.is_none() && self.statuses.authority().is_some() {
            let deployment = self.bound(deployment);
            self.store_or_retry(&deployment).await;
            self.state.lock().current = Some((deployment, policy));
            self.offers_due.notify_one();
        }
    }

    /// Returns the reason why the current deployment is not on disk yet.
    pub fn save_failure(&self) -> Option<String> {
        self.last_save.failure()
    }

    /// Retries to store the current deployment whenever that has failed, until the future is dropped.
    pub async fn keep_saved(&self) {
        loop {
            while self.last_save.has_failed() {
                sleep(SAVE_RETRY_INTERVAL).await;
                self.flush().await;
            }
            self.save_failed.notified().await;
        }
    }

    /// Makes one attempt to store the current deployment, if it is not on disk yet.
    pub async fn flush(&self) {
        let _replacing = self.replacing.lock().await;
        let current = self.state.lock().current.as_ref().map(|(deployment, _)| deployment.clone());
        if let Some(deployment) = current.filter(|_| self.last_save.has_failed()) {
            self.store_or_retry(&deployment).await;
        }
    }

    /// Returns the id and the envelope of the deployment to pass on.
    pub(super) fn to_offer(&self) -> Option<(DeploymentId, Bytes)> {
        self.with_current(|deployment, _| (deployment.id, deployment.signed.clone()))
    }

    /// Checks that a deployment is newer than the current one, and that its signer's certificate allows it.
    pub(super) fn check_offer(&self, id: DeploymentId) -> Result<(), Verdict> {
        if self.current_id().is_some_and(|current| current >= id && self.counts(&current)) {
            return Err(Verdict::Settled);
        }
        // A node that does not know must not tell another that nothing is deployed.
        if id.version == 0 && self.is_unknown() {
            return Err(Verdict::Settled);
        }
        if self.statuses.status(&id.signer) == NodeStatus::Revoked {
            self.state.lock().revoked_signer = Some(id.signer);
            return Err(Verdict::Settled);
        }
        // A newer certificate may be on its way.
        self.authorize(None, id.signer, AdminRequest::DeployPolicy).map_err(|_| Verdict::Later)
    }

    /// Takes a deployment from a peer, once `prepare` has returned `true` for its policy.
    pub(super) async fn receive(&self, signed: Bytes, prepare: Preparation<'_>) -> Verdict {
        let Some(deployment) = Deployment::open(signed) else { return Verdict::Settled };
        let id = deployment.id;
        if let Err(verdict) = self.check_received(id) {
            return verdict;
        }
        let policy = match parse(&self.loader, &deployment.text) {
            Ok(policy) => policy,
            Err(errors) => return self.reject(id, &errors.to_string()),
        };
        if !prepare(policy.as_deref()).await {
            return Verdict::Later;
        }
        let _replacing = self.replacing.lock().await;
        // Another deployment may have arrived in the meantime.
        if let Err(verdict) = self.check_received(id) {
            return verdict;
        }
        self.replace(deployment, policy).await;
        Verdict::Settled
    }

    fn check_received(&self, id: DeploymentId) -> Result<(), Verdict> {
        self.check_offer(id)?;
        self.check_deployer(id.signer).map_err(|reason| self.reject(id, reason))
    }

    fn reject(&self, id: DeploymentId, reason: &str) -> Verdict {
        let mut state = self.state.lock();
        if state.rejected.as_ref().is_none_or(|(known, _)| *known < id) {
            let events = &self.events;
            report!(
                events,
                Warn,
                "policy_rejected",
                "a deployed policy cannot be used",
                by = id.signer,
                reason = reason
            );
            state.rejected =
                Some((id, format!("node {} deployed a policy, but {reason}", id.signer.short())));
        }
        Verdict::Settled
    }

    /// Marks a deployment as one of this mesh.
    fn bound(&self, mut deployment: Deployment) -> Deployment {
        deployment.mesh = self.statuses.authority();
        deployment
    }

    async fn store(&self, deployment: &Deployment) -> io::Result<()> {
        let Some(file) = self.file.clone() else { return Ok(()) };
        let stored = deployment.to_stored();
        spawn_blocking(move || file.write(&stored)).await?
    }

    /// Stores a deployment, or leaves that to [`keep_saved`](Self::keep_saved).
    async fn store_or_retry(&self, deployment: &Deployment) {
        self.last_save.record(&self.store(deployment).await);
        if self.last_save.has_failed() {
            self.save_failed.notify_one();
        }
    }

    /// Makes a deployment the current one, even if it cannot be stored yet.
    async fn replace(&self, deployment: Deployment, policy: Option<Arc<Policy>>) {
        let deployment = self.bound(deployment);
        self.store_or_retry(&deployment).await;
        self.install(deployment, policy);
    }

    fn install(&self, deployment: Deployment, policy: Option<Arc<Policy>>) {
        let DeploymentId { version, signer } = deployment.id;
        let mut state = self.state.lock();
        state.rejected.take_if(|(id, _)| *id <= deployment.id || !self.counts(id));
        report!(
            self.events,
            Info,
            "policy_deployed",
            "an operator changed the mesh's policy",
            by = signer,
            version = version,
            withdrawn = policy.is_none(),
            applied = state.is_applied,
        );
        state.current = Some((deployment, policy));
        self.apply(&state);
        self.set_known();
        self.offers_due.notify_one();
    }

    fn current_id(&self) -> Option<DeploymentId> {
        self.with_current(|deployment, _| deployment.id)
    }

    /// Reads the current deployment and its policy, unless it comes from another mesh.
    fn with_current<T>(&self, read: impl FnOnce(&Deployment, Option<&Arc<Policy>>) -> T) -> Option<T> {
        let state = self.state.lock();
        let (deployment, policy) = state.current.as_ref().filter(|(it, _)| self.belongs_to_this_mesh(it))?;
        Some(read(deployment, policy.as_ref()))
    }

    fn belongs_to_this_mesh(&self, deployment: &Deployment) -> bool {
        match &deployment.mesh {
            Some(authority) => self.statuses.has_had(authority),
            None => matches!(
                self.statuses.status(&deployment.id.signer),
                NodeStatus::Member(_) | NodeStatus::Revoked
            ),
        }
    }

    /// Returns whether a later deployment needs a greater id than this one.
    fn counts(&self, id: &DeploymentId) -> bool {
        id.version < REVOKED_VERSION_MAX || self.statuses.status(&id.signer) != NodeStatus::Revoked
    }

    /// Checks that a node may deploy. The current deployment decides even on a node that does not enforce it.
    fn check_deployer(&self, node: NodeId) -> Result<(), &'static str> {
        let policy =
            self.with_current(|_, policy| policy.cloned()).flatten().or_else(|| self.source.own_policy());
        self.authorize(policy.as_deref(), node, AdminRequest::DeployPolicy).map_err(|refusal| match refusal {
            AdminRefusal::NoRight(_) => {
                "the current policy does not give it the right `admin = \"operator\"`"
            }
            _ => "it needs a closed mesh, and the mesh's key or the role `operator`",
        })
    }

    fn authorize(
        &self,
        policy: Option<&Policy>,
        node: NodeId,
        request: AdminRequest,
    ) -> Result<(), AdminRefusal> {
        self.source.gate().authorizer(policy).authorize(node, None, request)
    }
}

fn parse(loader: &PolicyLoader, text: &str) -> Result<Option<Arc<Policy>>, PolicyErrors> {
    (!text.is_empty()).then(|| Policy::parse_with(NAME, text, loader).map(Arc::new)).transpose()
}

#[cfg(test)]
#[path = "deployed_test.rs"]
mod tests;
