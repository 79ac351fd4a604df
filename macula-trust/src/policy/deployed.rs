//! Decides which deployment a node keeps, stores it, and puts it in force.
//!
//! Every node keeps the latest deployment and passes it on, whether or not it applies it. Only a valid policy is kept, so
//! a deployment that this release cannot read leaves the previous one in force, also across a restart.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Events, NodeId, Realm, Signer, UnixMillis, report};
use macula_transport::file::replace_own;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::deployment::{DEPLOYED_BYTES_MAX, Deployment, DeploymentId};
use super::{AdminLevel, Policy, PolicyErrors, PolicyLoader, PolicySource, Principal, Request};
use crate::certificates::AUTHORITY_ROLE;
use crate::{NodeStatus, StatusSource};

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
    Storage(#[from] io::Error),
}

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

/// The outcome of an offered deployment, as far as the peer needs to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Offering it again would change nothing.
    Settled,
    /// The signer's certificate has not arrived yet, or the disk failed.
    Later,
}

/// A node's copy of the mesh's deployed policy.
pub struct DeployedPolicy {
    source: Arc<PolicySource>,
    statuses: Arc<dyn StatusSource>,
    loader: PolicyLoader,
    events: Events,
    file: Option<PathBuf>,
    state: Mutex<State>,
    /// Held from choosing a deployment until it is stored.
    replacing: tokio::sync::Mutex<()>,
    /// Notified when a peer may lack the current deployment.
    pub(super) offers_due: Notify,
}

#[derive(Default)]
struct State {
    current: Option<(Deployment, Option<Arc<Policy>>)>,
    is_applied: bool,
    /// The newest deployment of an operator that could not be used, and the reason.
    rejected: Option<(DeploymentId, String)>,
}

impl DeployedPolicy {
    /// Loads the deployment in `file`, if there is one, and puts it in force if `is_applied` is set.
    ///
    /// # Errors
    /// Fails if the file is unusable and `is_applied` is set, because the node would otherwise allow everything.
    pub fn open(
        source: Arc<PolicySource>,
        statuses: Arc<dyn StatusSource>,
        file: Option<PathBuf>,
        is_applied: bool,
    ) -> io::Result<Self> {
        let loader = source.loader();
        let load = |signed: Vec<u8>| {
            let deployment = Deployment::open(signed.into()).ok_or("it is damaged")?;
            let policy = parse(&loader, &deployment.text).map_err(|errors| errors.to_string())?;
            Ok::<_, String>((deployment, policy))
        };
        let advise =
            |why| io::Error::other(format!("{why}; delete it, and the node fetches the policy again"));
        let current = match file
            .as_ref()
            .map(|file| std::fs::read(file).and_then(|it| load(it).map_err(advise)))
        {
            Some(Err(error)) if is_applied && error.kind() != io::ErrorKind::NotFound => return Err(error),
            loaded => loaded.and_then(Result::ok),
        };
        let deployed = Self {
            events: source.events().clone(),
            source,
            statuses,
            loader,
            file,
            state: Mutex::new(State { current, ..State::default() }),
            replacing: tokio::sync::Mutex::default(),
            offers_due: Notify::new(),
        };
        deployed.set_applied(is_applied);
        Ok(deployed)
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
        let roles = self.operator_roles(&own).map_err(|_| {
            DeployError::Forbidden("it needs a closed mesh, and the mesh's key or the role `operator`")
        })?;
        self.check_active_policy(own, &roles).map_err(DeployError::Forbidden)?;
        let policy = match &text {
            Some(text) if text.len() > DEPLOYED_BYTES_MAX => return Err(DeployError::TooLarge),
            Some(text) => Some(Arc::new(Policy::parse_with(NAME, text, &self.loader)?)),
            None => None,
        };
        if !is_forced && policy.as_ref().is_some_and(|policy| !is_operator(policy, own, &roles)) {
            return Err(DeployError::LocksOut);
        }
        let _replacing = self.replacing.lock().await;
        let rejected = self.state.lock().rejected.as_ref().map(|(id, _)| *id);
        let known = self.current_id().into_iter().chain(rejected).filter(|id| self.counts(id));
        let version = known.map(|id| id.version.saturating_add(1)).fold(now.0, u64::max);
        Ok(self.replace(Deployment::sign(signer, version, text.unwrap_or_default()), policy).await?)
    }

    /// Returns the id and the envelope of the deployment to pass on.
    pub(super) fn to_offer(&self) -> Option<(DeploymentId, Bytes)> {
        self.state.lock().current.as_ref().map(|(deployment, _)| (deployment.id, deployment.signed.clone()))
    }

    /// Checks that a deployment is newer than the current one, and that its signer's certificate allows it.
    pub(super) fn check_offer(&self, id: DeploymentId) -> Result<Vec<String>, Verdict> {
        if self.current_id().is_some_and(|current| current >= id && self.counts(&current)) {
            return Err(Verdict::Settled);
        }
        self.operator_roles(&id.signer)
    }

    /// Takes a deployment from a peer.
    pub(super) async fn receive(&self, signed: Bytes) -> Verdict {
        let Some(deployment) = Deployment::open(signed) else { return Verdict::Settled };
        let id = deployment.id;
        let _replacing = self.replacing.lock().await;
        let roles = match self.check_offer(id) {
            Ok(roles) => roles,
            Err(verdict) => return verdict,
        };
        if let Err(reason) = self.check_active_policy(id.signer, &roles) {
            return self.reject(id, reason, Verdict::Settled);
        }
        let policy = match parse(&self.loader, &deployment.text) {
            Ok(policy) => policy,
            Err(errors) => return self.reject(id, &errors.to_string(), Verdict::Settled),
        };
        match self.replace(deployment, policy).await {
            Ok(()) => Verdict::Settled,
            Err(error) => self.reject(id, &DeployError::Storage(error).to_string(), Verdict::Later),
        }
    }

    fn reject(&self, id: DeploymentId, reason: &str, verdict: Verdict) -> Verdict {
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
        verdict
    }

    async fn replace(&self, deployment: Deployment, policy: Option<Arc<Policy>>) -> io::Result<()> {
        if let Some(file) = self.file.clone() {
            let signed = deployment.signed.clone();
            spawn_blocking(move || replace_own(&file, &signed)).await??;
        }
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
        self.offers_due.notify_one();
        Ok(())
    }

    fn current_id(&self) -> Option<DeploymentId> {
        self.state.lock().current.as_ref().map(|(deployment, _)| deployment.id)
    }

    /// Returns whether a later deployment needs a greater id than this one.
    fn counts(&self, id: &DeploymentId) -> bool {
        id.version < REVOKED_VERSION_MAX || self.statuses.status(&id.signer) != NodeStatus::Revoked
    }

    /// Returns a node's roles, if its certificate lets it deploy. A policy cannot grant that, because a new node has
    /// none to go by.
    fn operator_roles(&self, node: &NodeId) -> Result<Vec<String>, Verdict> {
        let may_deploy = |role: &String| role == AUTHORITY_ROLE || role == AdminLevel::Operator.word();
        match self.statuses.status(node) {
            NodeStatus::Member(claims) if claims.roles.iter().any(may_deploy) => Ok(claims.roles.clone()),
            NodeStatus::Revoked => Err(Verdict::Settled),
            // A newer certificate may be on its way.
            _ => Err(Verdict::Later),
        }
    }

    /// Checks that the deployed policy has not demoted an operator. A holder of the key can always repair a policy.
    fn check_active_policy(&self, node: NodeId, roles: &[String]) -> Result<(), &'static str> {
        let policy = self.state.lock().current.as_ref().and_then(|(_, policy)| policy.clone());
        let policy = policy.or_else(|| self.source.status().policy);
        let is_allowed = roles.iter().any(|role| role == AUTHORITY_ROLE)
            || policy.is_none_or(|policy| is_operator(&policy, node, roles));
        is_allowed.then_some(()).ok_or("the current policy does not give it the right `admin = \"operator\"`")
    }
}

fn is_operator(policy: &Policy, node: NodeId, roles: &[String]) -> bool {
    let wanted = Request::Admin(AdminLevel::Operator);
    policy.explain(&Principal::Node(node), roles, &Realm::default(), wanted).is_allowed
}

fn parse(loader: &PolicyLoader, text: &str) -> Result<Option<Arc<Policy>>, PolicyErrors> {
    (!text.is_empty()).then(|| Policy::parse_with(NAME, text, loader).map(Arc::new)).transpose()
}

#[cfg(test)]
#[path = "deployed_test.rs"]
mod tests;
