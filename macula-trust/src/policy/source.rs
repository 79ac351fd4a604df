//! Supplies a gate with its policy, either set directly or from a file that is reloaded when it changes.

use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_proto::{Clock, Events, Timestamp, report};
use macula_transport::tasks::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{NodeGate, Policy, PolicyError, PolicyErrors, PolicyLoader};
use crate::file_watch::FileWatch;
use macula_files::last_good::LastGood;

/// The name under which the copy of the policy file is kept.
const SETTING: &str = "security.policy_file";

/// Maximum number of ineffective rules that are logged when a policy takes effect.
const RULES_LOGGED_MAX: usize = 16;

/// Manages the policy of a [`NodeGate`].
pub struct PolicySource {
    gate: Arc<NodeGate>,
    loader: PolicyLoader,
    source: Mutex<State>,
    has_changed: Notify,
    clock: Arc<dyn Clock>,
    events: Events,
    /// Notified of every policy change.
    listener: OnceLock<Listener>,
    last_good: LastGood,
}

macula_proto::opaque_debug!(PolicySource);

/// The state of a [`PolicySource`].
#[derive(Clone, Debug)]
pub struct SourceStatus {
    /// The active policy, if any.
    pub policy: Option<Arc<Policy>>,
    /// How long the policy has been active.
    pub since: Option<Duration>,
    /// The error from the latest reload of the policy file, if it failed.
    pub reload_error: Option<String>,
}

/// Callback that receives the new policy's digest, and the policy itself if it is the deployed one.
type Listener = Box<dyn Fn(Option<[u8; 8]>, Option<&Policy>) + Send + Sync>;

#[derive(Default)]
struct State {
    /// The policy that was set directly or loaded from `file`.
    own: Option<Arc<Policy>>,
    file: Option<PolicyFile>,
    /// The mesh's policy, which takes the place of `own`.
    deployed: Option<Arc<Policy>>,
    /// When the active policy took effect.
    since: Option<Timestamp>,
}

struct PolicyFile {
    path: PathBuf,
    /// The contents at the last load attempt.
    text: Text,
    /// The error from that attempt, if it failed.
    reload_error: Option<String>,
}

/// A file's contents, or the reason that it is unreadable.
type Text = Result<String, String>;

impl PolicySource {
    /// Creates a source for `gate`, initially without a policy.
    pub fn new(gate: Arc<NodeGate>, loader: PolicyLoader, clock: Arc<dyn Clock>, events: Events) -> Self {
        let source = Mutex::default();
        let has_changed = Notify::new();
        let last_good = LastGood::default();
        Self { gate, loader, source, has_changed, clock, events, listener: OnceLock::new(), last_good }
    }

    /// Keeps a copy of the policy file, for [`use_file_at_start`](Self::use_file_at_start).
    #[must_use]
    pub fn with_last_good(self, last_good: LastGood) -> Self {
        Self { last_good, ..self }
    }

    /// Calls `listener` with the digest of the active policy, now and after every change. Only the first
    /// listener is registered.
    pub fn set_listener(&self, listener: impl Fn(Option<[u8; 8]>) + Send + Sync + 'static) {
        self.set_deployment_listener(move |digest, _| listener(digest));
    }

    /// Like [`set_listener`](Self::set_listener), and also passes the active policy if it is the deployed one.
    pub fn set_deployment_listener(
        &self,
        listener: impl Fn(Option<[u8; 8]>, Option<&Policy>) + Send + Sync + 'static,
    ) {
        let source = self.source.lock();
        let listener = self.listener.get_or_init(|| Box::new(listener));
        listener(self.gate.policy().map(|policy| policy.digest()), source.deployed.as_deref());
        drop(source);
    }

    /// Replaces or removes the policy, and stops watching any file.
    pub fn set(&self, policy: Option<Arc<Policy>>) {
        self.enforce(&mut self.source.lock(), policy, None);
    }

    /// Loads the policy from `path` and watches that file from now on. `None` removes the policy.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, leaving the active policy unchanged.
    pub fn use_file(&self, path: Option<&Path>) -> Result<(), PolicyErrors> {
        let Some(path) = path else {
            self.set(None);
            return Ok(());
        };
        // An absolute path survives a change of working directory, and is unambiguous in messages.
        let path = absolute(path).unwrap_or_else(|_| path.into());
        let text = read_regular_file(&self.loader, &path);
        let policy = read_and_keep(&self.loader, &self.last_good, &path, &text)?;
        let file = PolicyFile { path, text, reload_error: None };
        self.enforce(&mut self.source.lock(), Some(Arc::new(policy)), Some(file));
        Ok(())
    }

    /// Like [`use_file`](Self::use_file), but if the file has become unusable, continues with its last usable content,
    /// as a running node does.
    ///
    /// # Errors
    /// Fails if the file is unusable, and was not the last one in use.
    pub fn use_file_at_start(&self, path: &Path) -> Result<(), PolicyErrors> {
        let path = absolute(path).unwrap_or_else(|_| path.into());
        let text = read_regular_file(&self.loader, &path);
        let mut reload_error = None;
        let policy = read_and_keep(&self.loader, &self.last_good, &path, &text).or_else(|error| {
            let copy = self.last_good.get(SETTING, &path).and_then(|copy| String::from_utf8(copy).ok());
            let Some(policy) = copy.and_then(|copy| Policy::parse_with(&path, &copy, &self.loader).ok())
            else {
                return Err(error);
            };
            self.report_unusable(&error);
            reload_error = Some(error.to_string());
            Ok(policy)
        })?;
        let file = PolicyFile { path, text, reload_error };
        self.enforce(&mut self.source.lock(), Some(Arc::new(policy)), Some(file));
        Ok(())
    }

    fn report_unusable(&self, error: &PolicyErrors) {
        report!(
            self.events,
            Warn,
            "policy_unusable",
            "the policy changed, but cannot be used; keeping the old one",
            error = error
        );
    }

    fn enforce(&self, source: &mut State, policy: Option<Arc<Policy>>, file: Option<PolicyFile>) {
        source.own = policy;
        source.file = file;
        if source.deployed.is_none() {
            self.activate(source);
        }
        self.has_changed.notify_one();
    }

    /// Puts the mesh's policy in force, or with `None` the node's own again.
    pub(super) fn set_deployed(&self, policy: Option<Arc<Policy>>) {
        let mut source = self.source.lock();
        if source.deployed.as_ref().map(Arc::as_ptr) != policy.as_ref().map(Arc::as_ptr) {
            source.deployed = policy;
            self.activate(&mut source);
        }
    }

    /// Returns the policy that is in force while none is deployed.
    pub(super) fn own_policy(&self) -> Option<Arc<Policy>> {
        self.source.lock().own.clone()
    }

    pub(super) fn gate(&self) -> &NodeGate {
        &self.gate
    }

    pub(super) const fn loader(&self) -> PolicyLoader {
        self.loader
    }

    pub(super) const fn events(&self) -> &Events {
        &self.events
    }

    fn activate(&self, source: &mut State) {
        let policy = source.deployed.clone().or_else(|| source.own.clone());
        source.since = policy.is_some().then(|| self.clock.now());
        if let Some(policy) = &policy {
            let file = policy.path().display();
            let rules = policy.len();
            let warnings = policy.warnings().len();
            report!(
                self.events,
                Info,
                "policy_in_force",
                "policy is in force",
                file = file,
                rules = rules,
                warnings = warnings
            );
            for rule in policy.ineffective_rules().iter().take(RULES_LOGGED_MAX) {
                report!(
                    self.events,
                    Warn,
                    "policy_rule_ineffective",
                    "a policy rule may have no effect",
                    rule = rule
                );
            }
        }
        if let Some(listener) = self.listener.get() {
            listener(policy.as_deref().map(Policy::digest), source.deployed.as_deref());
        }
        self.gate.enforce(policy);
    }

    /// Reloads the file whenever it changes, until `stop` is cancelled. An invalid file leaves the active
    /// policy in place.
    pub async fn watch_file(self: Arc<Self>, stop: CancellationToken) {
        let mut watch = FileWatch::new();
        loop {
            let path = self.source.lock().file.as_ref().map(|file| file.path.clone());
            let next = async {
                match &path {
                    Some(_) => watch.pause().await,
                    None => self.has_changed.notified().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = next => {}
            }
            let Some(path) = path else { continue };
            // Read on a blocking thread, so that disk access does not delay the node's traffic.
            let loader = self.loader;
            let polled = path.clone();
            let Ok(text) = spawn_blocking(move || read_regular_file(&loader, &polled)).await else {
                continue;
            };
            let now = (path, text);
            if watch.is_settled(&now) {
                self.reload(&now.0, &now.1).await;
            }
        }
    }

    /// Parses and applies `text` if it differs from the previous contents.
    async fn reload(&self, path: &Path, text: &Text) {
        let is_changed = |file: &PolicyFile| file.path == path && file.text != *text;
        if !self.source.lock().file.as_ref().is_some_and(is_changed) {
            return;
        }
        let at = path.to_owned();
        let content = text.clone();
        let loader = self.loader;
        let last_good = self.last_good.clone();
        let parse = move || read_and_keep(&loader, &last_good, &at, &content);
        let Ok(policy) = spawn_blocking(parse).await else { return };
        let mut source = self.source.lock();
        // The policy file may have been switched or reloaded while this one was being parsed.
        let Some(file) = source.file.as_mut().filter(|file| is_changed(file)) else { return };
        match policy {
            Ok(policy) => {
                let file = PolicyFile { path: path.into(), text: text.clone(), reload_error: None };
                self.enforce(&mut source, Some(Arc::new(policy)), Some(file));
            }
            Err(error) => {
                self.report_unusable(&error);
                file.text.clone_from(text);
                file.reload_error = Some(error.to_string());
            }
        }
    }

    /// Returns the active policy and the result of the latest reload.
    pub fn status(&self) -> SourceStatus {
        let source = self.source.lock();
        SourceStatus {
            policy: self.gate.policy(),
            since: source.since.map(|since| self.clock.now().since(since)),
            reload_error: source.file.as_ref().and_then(|file| file.reload_error.clone()),
        }
    }
}

/// Reads a regular file. Pipes are rejected, because reopening one could block forever.
fn read_regular_file(loader: &PolicyLoader, path: &Path) -> Text {
    match path.metadata() {
        Ok(found) if !found.is_file() => Err("it is not a regular file".into()),
        _ => (loader.read_text)(path),
    }
}

/// Parses a file's text, and keeps a copy if it is valid.
fn read_and_keep(
    loader: &PolicyLoader,
    last_good: &LastGood,
    path: &Path,
    text: &Text,
) -> Result<Policy, PolicyErrors> {
    let text = text.as_ref().map_err(|cause| {
        PolicyErrors(vec![PolicyError::Unreadable { path: path.into(), cause: cause.clone() }])
    })?;
    Policy::parse_with(path, text, loader).inspect(|_| last_good.keep(SETTING, path, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_proto::AllowAll;
    use macula_transport::TokioClock;

    use super::*;
    use crate::OpenMesh;
    use crate::file_watch::POLL_INTERVAL;
    use crate::policy::{Principal, Request, Right};

    fn may_publish(policy_source: &PolicySource, topic: &str) -> bool {
        let wanted = Request::To(Right::Publish, topic);
        let anybody = Principal::User("anybody".into());
        policy_source.gate.explain(&anybody, &"home".parse().unwrap(), wanted).is_allowed
    }

    #[tokio::test]
    async fn changed_file_is_applied_and_invalid_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("policy.toml");
        let write =
            |topic: &str| fs::write(&path, format!("[everybody]\npublish = [\"{topic}\"]\n")).unwrap();
        let policy_source = Arc::new(PolicySource::new(
            Arc::new(NodeGate::new(Arc::new(OpenMesh), Arc::new(AllowAll), Events::default())),
            PolicyLoader::default(),
            Arc::new(TokioClock::default()),
            Events::default(),
        ));
        assert!(policy_source.use_file(Some(&path)).is_err(), "it is missing");
        assert!(may_publish(&policy_source, "a"), "there is no policy");

        let stop = CancellationToken::new();
        let following = policy_source.clone();
        let follower = tokio::spawn(following.watch_file(stop.clone()));
        write("a");
        policy_source.use_file(Some(&path)).unwrap();
        assert!(may_publish(&policy_source, "a") && !may_publish(&policy_source, "b"));
        tokio::time::pause();
        let until = async |what: &str, condition: &dyn Fn() -> bool| {
            for _look in 0..1_000 {
                if condition() {
                    return;
                }
                tokio::time::advance(POLL_INTERVAL).await;
                spawn_blocking(|| ()).await.unwrap();
            }
            panic!("timed out waiting until {what}");
        };
        write("b");
        until("the new policy is in force", &|| may_publish(&policy_source, "b")).await;
        fs::write(&path, "[everybody]\npublsh = []\n").unwrap();
        until("the error is reported", &|| policy_source.status().reload_error.is_some()).await;
        let reload_error = policy_source.status().reload_error.unwrap();
        assert!(reload_error.contains("policy.toml:2: unknown key `publsh`"), "{reload_error}");
        assert!(may_publish(&policy_source, "b"), "the old policy stays in force");
        fs::remove_file(&path).unwrap();
        until("the missing file is reported", &|| {
            policy_source.status().reload_error.is_some_and(|why| why.contains("(os error 2)"))
        })
        .await;
        write("a");
        until("the file is loaded again", &|| may_publish(&policy_source, "a")).await;
        assert_eq!(policy_source.status().reload_error, None);
        stop.cancel();
        follower.await.unwrap();
    }
}
