//! Supplies a gate with its policy, either set directly or from a file that is reloaded when it changes.

use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, OnceLock};

use macula_proto::{Clock, Events, Gate, Timestamp, report};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::gate::NodeGate;
use super::standings::Standings;
use super::{Policy, PolicyStatus};
use crate::config::{Config, ConfigError, ConfigErrors, read_text};
use crate::followed::Followed;
use crate::thread::Extras;
use crate::{StartError, check};

/// Manages the policy of a [`NodeGate`].
pub(crate) struct Authorization {
    pub(crate) gate: Arc<NodeGate>,
    source: Mutex<Source>,
    has_changed: Notify,
    clock: Arc<dyn Clock>,
    events: Events,
    /// Notified of every policy change.
    listener: OnceLock<Listener>,
}

/// Receives the new policy's digest, or `None` if the policy was removed.
type Listener = Box<dyn Fn(Option<[u8; 8]>) + Send + Sync>;

#[derive(Default)]
struct Source {
    file: Option<PolicyFile>,
    /// When the active policy took effect.
    since: Option<Timestamp>,
}

struct PolicyFile {
    path: PathBuf,
    /// The contents at the last load attempt.
    text: Text,
    /// The error from that attempt, if it failed.
    trouble: Option<String>,
}

/// A file's contents, or the reason that it is unreadable.
type Text = Result<String, String>;

impl Authorization {
    /// Creates a source for `gate`, initially without a policy.
    pub(crate) fn new(
        standings: Arc<dyn Standings>,
        program: Arc<dyn Gate>,
        clock: Arc<dyn Clock>,
        events: Events,
    ) -> Self {
        let gate = Arc::new(NodeGate::new(standings, program, events.clone()));
        let source = Mutex::default();
        let has_changed = Notify::new();
        Self { gate, source, has_changed, clock, events, listener: OnceLock::new() }
    }

    pub(crate) fn open(
        config: &Config,
        extras: &mut Extras,
        standings: Arc<dyn Standings>,
        clock: Arc<dyn Clock>,
        events: Events,
    ) -> Result<Arc<Self>, StartError> {
        let authorization = Self::new(standings, extras.gate.clone(), clock, events);
        match extras.policy.take() {
            Some(policy) => {
                if let Some(file) = &config.security.policy_file {
                    let file = file.display();
                    tracing::warn!(%file, "`security.policy_file` has no effect: the program sets its own policy");
                }
                authorization.set(Some(policy));
            }
            None => authorization
                .use_file(config.security.policy_file.as_deref())
                .map_err(|errors| check::of_policy(config, errors))?,
        }
        extras.gate = authorization.gate.clone();
        Ok(Arc::new(authorization))
    }

    /// Calls `listener` with the digest of the active policy, now and after every change. Only the first
    /// listener is registered.
    pub(crate) fn tell(&self, listener: impl Fn(Option<[u8; 8]>) + Send + Sync + 'static) {
        let source = self.source.lock();
        let listener = self.listener.get_or_init(|| Box::new(listener));
        listener(self.gate.policy().map(|policy| policy.digest()));
        drop(source);
    }

    /// Replaces or removes the policy, and stops watching any file.
    pub(crate) fn set(&self, policy: Option<Policy>) {
        self.enforce(&mut self.source.lock(), policy, None);
    }

    /// Loads the policy from `path` and watches that file from now on. `None` removes the policy.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid, leaving the active policy unchanged.
    pub(crate) fn use_file(&self, path: Option<&Path>) -> Result<(), ConfigErrors> {
        let Some(path) = path else {
            self.set(None);
            return Ok(());
        };
        // An absolute path survives a change of working directory, and is unambiguous in messages.
        let path = absolute(path).unwrap_or_else(|_| path.into());
        let text = text_of(&path);
        let policy = read(&path, &text)?;
        let file = PolicyFile { path, text, trouble: None };
        self.enforce(&mut self.source.lock(), Some(policy), Some(file));
        Ok(())
    }

    fn enforce(&self, source: &mut Source, policy: Option<Policy>, file: Option<PolicyFile>) {
        let since = policy.is_some().then(|| self.clock.now());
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
        }
        if let Some(listener) = self.listener.get() {
            listener(policy.as_ref().map(Policy::digest));
        }
        self.gate.enforce(policy.map(Arc::new));
        *source = Source { file, since };
        self.has_changed.notify_one();
    }

    /// Reloads the file whenever it changes, until `stop` is cancelled. An invalid file leaves the active
    /// policy in place.
    pub(crate) async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let mut followed = Followed::new();
        loop {
            let path = self.source.lock().file.as_ref().map(|file| file.path.clone());
            let next = async {
                match &path {
                    Some(_) => followed.pause().await,
                    None => self.has_changed.notified().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = next => {}
            }
            let Some(path) = path else { continue };
            // Keep disk access off the thread that handles the node's traffic.
            let looked = path.clone();
            let Ok(text) = tokio::task::spawn_blocking(move || text_of(&looked)).await else { continue };
            let now = (path, text);
            if followed.is_settled(&now) {
                self.judge(&now.0, &now.1).await;
            }
        }
    }

    /// Parses and applies `text` if it differs from the previous contents.
    async fn judge(&self, path: &Path, text: &Text) {
        let is_changed = |file: &PolicyFile| file.path == path && file.text != *text;
        if !self.source.lock().file.as_ref().is_some_and(is_changed) {
            return;
        }
        let at = path.to_owned();
        let content = text.clone();
        let Ok(policy) = tokio::task::spawn_blocking(move || read(&at, &content)).await else { return };
        let mut source = self.source.lock();
        // The source may have been replaced in the meantime.
        let Some(file) = source.file.as_mut().filter(|file| is_changed(file)) else { return };
        match policy {
            Ok(policy) => {
                let file = PolicyFile { path: path.into(), text: text.clone(), trouble: None };
                self.enforce(&mut source, Some(policy), Some(file));
            }
            Err(error) => {
                report!(
                    self.events,
                    Warn,
                    "policy_unusable",
                    "the policy changed, but cannot be used; keeping the old one",
                    error = error
                );
                file.text.clone_from(text);
                file.trouble = Some(error.to_string());
            }
        }
    }

    pub(crate) fn status(&self) -> PolicyStatus {
        let source = self.source.lock();
        PolicyStatus {
            policy: self.gate.policy(),
            since: source.since.map(|since| self.clock.now().since(since)),
            trouble: source.file.as_ref().and_then(|file| file.trouble.clone()),
        }
    }
}

/// Reads a regular file. Pipes are rejected, because reopening one could block forever.
fn text_of(path: &Path) -> Text {
    match path.metadata() {
        Ok(found) if !found.is_file() => Err("it is not a regular file".into()),
        _ => read_text(path),
    }
}

fn read(path: &Path, text: &Text) -> Result<Policy, ConfigErrors> {
    match text {
        Ok(text) => Policy::parse(path, text),
        Err(cause) => {
            Err(ConfigErrors(vec![ConfigError::Unreadable { path: path.into(), cause: cause.clone() }]))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use macula_proto::AllowAll;
    use macula_transport::TokioClock;

    use super::*;
    use crate::authorization::standings::OpenMesh;
    use crate::authorization::{Permission, Principal};
    use crate::followed::LOOK_INTERVAL;

    fn may_publish(authorization: &Authorization, topic: &str) -> bool {
        let wanted = Permission::new("publish", topic).unwrap();
        let anybody = Principal::User("anybody".into());
        authorization.gate.explain(&anybody, &"home".parse().unwrap(), &wanted).is_allowed
    }

    #[tokio::test]
    async fn a_changed_file_is_in_force_and_a_broken_one_changes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("policy.toml");
        let write =
            |topic: &str| fs::write(&path, format!("[everybody]\npublish = [\"{topic}\"]\n")).unwrap();
        let authorization = Arc::new(Authorization::new(
            Arc::new(OpenMesh),
            Arc::new(AllowAll),
            Arc::new(TokioClock::default()),
            Events::default(),
        ));
        assert!(authorization.use_file(Some(&path)).is_err(), "it is missing");
        assert!(may_publish(&authorization, "a"), "there is no policy");

        let stop = CancellationToken::new();
        let following = authorization.clone();
        let follower = tokio::spawn(following.follow(stop.clone()));
        write("a");
        authorization.use_file(Some(&path)).unwrap();
        assert!(may_publish(&authorization, "a") && !may_publish(&authorization, "b"));
        tokio::time::pause();
        let until = async |what: &str, is_so: &dyn Fn() -> bool| {
            for _look in 0..1_000 {
                if is_so() {
                    return;
                }
                tokio::time::advance(LOOK_INTERVAL).await;
                tokio::task::spawn_blocking(|| ()).await.unwrap();
            }
            panic!("timed out waiting until {what}");
        };
        write("b");
        until("the new policy is in force", &|| may_publish(&authorization, "b")).await;
        fs::write(&path, "[everybody]\npublsh = []\n").unwrap();
        until("the error is reported", &|| authorization.status().trouble.is_some()).await;
        let trouble = authorization.status().trouble.unwrap();
        assert!(trouble.contains("policy.toml:2: unknown key `publsh`"), "{trouble}");
        assert!(may_publish(&authorization, "b"), "the old policy stays in force");
        fs::remove_file(&path).unwrap();
        until("the missing file is reported", &|| {
            authorization.status().trouble.is_some_and(|why| why.contains("No such file"))
        })
        .await;
        write("a");
        until("the file is loaded again", &|| may_publish(&authorization, "a")).await;
        assert_eq!(authorization.status().trouble, None);
        stop.cancel();
        follower.await.unwrap();
    }
}
