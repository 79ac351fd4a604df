//! Where a node's policy comes from: a file, which is read again when it changes, or the program.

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

/// The policy of a node.
pub(crate) struct Authorization {
    pub(crate) gate: Arc<NodeGate>,
    source: Mutex<Source>,
    has_changed: Notify,
    clock: Arc<dyn Clock>,
    events: Events,
    /// Who is told of each policy that comes into force.
    listener: OnceLock<Listener>,
}

/// Gets the digest of a policy, or `None` if there is none any more.
type Listener = Box<dyn Fn(Option<[u8; 8]>) + Send + Sync>;

#[derive(Default)]
struct Source {
    file: Option<PolicyFile>,
    /// When the policy in force came into force.
    since: Option<Timestamp>,
}

struct PolicyFile {
    path: PathBuf,
    /// What was in it when it was last judged.
    text: Text,
    /// Why that is not in force.
    trouble: Option<String>,
}

/// What is in a file, or why it cannot be read.
type Text = Result<String, String>;

impl Authorization {
    /// Without a policy.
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

    /// Takes the policy that the program brings, or else the configured one, and puts its gate in front of the program's.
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

    /// Tells this listener of the policy in force, and of each later one. There is one listener: the first.
    pub(crate) fn tell(&self, listener: impl Fn(Option<[u8; 8]>) + Send + Sync + 'static) {
        let source = self.source.lock();
        let listener = self.listener.get_or_init(|| Box::new(listener));
        listener(self.gate.policy().map(|policy| policy.digest()));
        drop(source);
    }

    /// Takes a policy from the program, or none, and follows no file any more.
    pub(crate) fn set(&self, policy: Option<Policy>) {
        self.enforce(&mut self.source.lock(), policy, None);
    }

    /// Takes the policy from a file from now on; without one, everything is allowed.
    ///
    /// # Errors
    /// What is wrong with the file. Then nothing has changed.
    pub(crate) fn use_file(&self, path: Option<&Path>) -> Result<(), ConfigErrors> {
        let Some(path) = path else {
            self.set(None);
            return Ok(());
        };
        // Whatever directory the process goes to, and for people in other ones.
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

    /// Reads the file again when it changes, until `stop`. One that cannot be used changes nothing.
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
            // The disk may be slow, and this thread carries the node's traffic.
            let looked = path.clone();
            let Ok(text) = tokio::task::spawn_blocking(move || text_of(&looked)).await else { continue };
            let now = (path, text);
            if followed.is_settled(&now) {
                self.judge(&now.0, &now.1).await;
            }
        }
    }

    /// Puts in force what is in the file, if it is another text than before.
    async fn judge(&self, path: &Path, text: &Text) {
        let is_changed = |file: &PolicyFile| file.path == path && file.text != *text;
        if !self.source.lock().file.as_ref().is_some_and(is_changed) {
            return;
        }
        let at = path.to_owned();
        let content = text.clone();
        let Ok(policy) = tokio::task::spawn_blocking(move || read(&at, &content)).await else { return };
        let mut source = self.source.lock();
        // It may have been told of another one meanwhile.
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

/// A pipe can be read once, and whoever opens it again may wait for ever.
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
            panic!("never: {what}");
        };
        write("b");
        until("the new policy is in force", &|| may_publish(&authorization, "b")).await;
        fs::write(&path, "[everybody]\npublsh = []\n").unwrap();
        until("the mistake is noted", &|| authorization.status().trouble.is_some()).await;
        let trouble = authorization.status().trouble.unwrap();
        assert!(trouble.contains("policy.toml:2: unknown key `publsh`"), "{trouble}");
        assert!(may_publish(&authorization, "b"), "the old policy stays in force");
        fs::remove_file(&path).unwrap();
        until("its loss is noted", &|| {
            authorization.status().trouble.is_some_and(|why| why.contains("No such file"))
        })
        .await;
        write("a");
        until("it is back", &|| may_publish(&authorization, "a")).await;
        assert_eq!(authorization.status().trouble, None);
        stop.cancel();
        follower.await.unwrap();
    }
}
