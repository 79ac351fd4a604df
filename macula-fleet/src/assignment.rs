//! Puts a site's part of the fleet file into force, as saved configuration values and lines of the users file.
//!
//! The change is an ordinary remote one, with its consent and its trial. `assignment.json` records which keys and users
//! came from the file, so that they go when it no longer has them, and so that failed settings are not tried again.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::ErrorKind;

use macula::config::fleet::{KEEP_LISTENERS_KEY, is_for_enrolment, is_listener, is_site_only};
use macula::config::{ConfigEdit, Origin, Value};
use macula::data_dir::upgrade;
use macula::{Config, Node, WeakNode};
use macula_proto::erase::boxed;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::changes::{self, Answers};
use crate::documents::digest_of;
use crate::{Assignment, AssignmentStatus, FleetError, SettingsState, files};

const FILE: &str = "assignment.json";

const USERS_FILE_KEY: &str = "gateway.users_file";

/// Maximum number of its own users that a site lists.
const OWN_USERS_MAX: usize = 16;

#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// The id of the node that has written the record.
    node: String,
    version: u64,
    /// The digest of the last assignment that was carried out to its end.
    digest: String,
    /// `None` while the settings are being changed.
    attempt: Option<u64>,
    /// The attempt for which they are being changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    begun_attempt: Option<u64>,
    settings: BTreeMap<String, String>,
    /// The keys that the file no longer has, and that had a saved value.
    removed_keys: Vec<String>,
    users: Vec<String>,
    /// Whether this record replaces a damaged one, and so may omit users and keys that came from the file.
    #[serde(default)]
    is_incomplete: bool,
    /// The reason why the settings could not be changed.
    refusal: Option<String>,
}

/// A site's part of the fleet file.
#[derive(Debug)]
pub struct SiteSettings {
    /// Also locked while the record is read or changed.
    answers: Mutex<Answers>,
}

impl SiteSettings {
    /// Completes the record of a change that a power cut has interrupted. Blocks on disk I/O.
    pub fn open(node: &Node) -> Self {
        resume(node);
        Self { answers: Mutex::default() }
    }

    /// Compares the site with its last assignment.
    ///
    /// # Errors
    /// [`FleetError::Conflict`] if the record cannot be saved.
    pub async fn status(&self, node: &Node) -> Result<AssignmentStatus, FleetError> {
        let mut answers = self.answers.lock().await;
        Record::load(node).report(node).inspect(|status| answers.add(status))
    }

    /// Tells the servers when a change at the site has outdated its [status](Self::status). Runs until the node closes.
    pub async fn watch(&self, node: &WeakNode) {
        let Some(closed) = node.upgrade().map(|node| node.closed()) else { return };
        let watching = async {
            loop {
                sleep(changes::CHECK_INTERVAL).await;
                let mut answers = self.answers.lock().await;
                let Some(node) = node.upgrade() else { return };
                if !answers.is_empty() {
                    answers.announce_change(&node, &Record::load(&node).status(&node));
                }
            }
        };
        closed.run_until_cancelled(boxed(watching)).await;
    }

    /// Puts an assignment into force. `edit_config` must change the node's configuration, or return the reason why it cannot.
    ///
    /// # Errors
    /// [`FleetError::Conflict`] if the site has a newer assignment, or cannot save this one.
    pub async fn apply<F: Future<Output = Result<(), String>>>(
        &self,
        node: &Node,
        assignment: &Assignment,
        edit_config: impl FnOnce(ConfigEdit) -> F,
    ) -> Result<AssignmentStatus, FleetError> {
        let mut answers = self.answers.lock().await;
        let mut record = Record::load(node);
        if assignment.version < record.version {
            return Err(FleetError::Conflict("it has a newer version of the file than this server".into()));
        }
        // Release 0.3.0 would lock out a user with two hashes. The server repeats a refused assignment.
        if assignment.users.values().any(|hashes| hashes.contains(' '))
            && node.operator().data_dir().is_some_and(upgrade::is_held)
        {
            let problem = "a second password has to wait until its upgrade is confirmed";
            return Err(FleetError::Conflict(problem.into()));
        }
        let has_new_settings =
            record.attempt != Some(assignment.attempt) || record.settings != assignment.settings;
        let users = record.begin(node, assignment, has_new_settings);
        files::save(node, FILE, &record)?;

        // A withdrawn password must go even if the settings fail, and these may name a users file that works.
        let mut users_set = set_users(node, &users);
        if has_new_settings {
            let earlier = users_file(node);
            record.refusal = record.change_settings(node, edit_config).await.err();
            if users_file(node) != earlier {
                users_set = set_users(node, &users);
            }
        }
        record.attempt = Some(assignment.attempt);
        record.begun_attempt = None;
        if users_set.is_ok() {
            record.users.retain(|user| assignment.users.contains_key(user));
            record.digest = assignment.digest();
        }
        files::save(node, FILE, &record)?;
        users_set?;
        // Each server asks again when it gets a new file.
        answers.clear();
        record.report(node).inspect(|status| answers.add(status))
    }
}

/// Writes each user's hashes to the gateway's users file. A user without any is removed.
fn set_users(node: &Node, users: &[(String, String)]) -> Result<(), FleetError> {
    let Some(gateway) = node.operator().gateway().filter(|_| !users.is_empty()) else { return Ok(()) };
    gateway.set_user_hashes(users).map_err(|error| FleetError::Conflict(error.to_string()))
}

/// Records an attempt that a power cut has interrupted after it had saved its settings. Once they are rolled back, nothing shows
/// that they were tried.
fn resume(node: &Node) {
    if node.operator().config_on_trial().is_empty() {
        return;
    }
    let mut record = Record::load(node);
    if record.attempt.is_none()
        && record.begun_attempt.is_some()
        && record.missing_changes(node).keys().next().is_none()
    {
        record.attempt = record.begun_attempt.take();
        record.refusal = None;
        if let Err(error) = files::save(node, FILE, &record) {
            tracing::warn!("{error}");
        }
    }
}

impl Record {
    /// Reads the record. A card that was reset has kept only its users.
    fn load(node: &Node) -> Self {
        let id = node.node_id().to_string();
        match files::load::<Self>(node, FILE) {
            Some(record) if record.node == id => record,
            Some(Self { users, is_incomplete, .. }) => {
                Self { node: id, users, is_incomplete, ..Self::default() }
            }
            // With version 0, the site would count as new, and would not wait for its stage.
            None => Self { node: id, version: 1, is_incomplete: true, ..Self::default() },
        }
    }

    /// Describes a user of the file that the gateway lacks.
    fn missing_user(&self, node: &Node) -> Option<String> {
        let present = match node.operator().gateway().filter(|_| !self.users.is_empty())?.users() {
            Ok(present) => present,
            Err(error) => return Some(error.to_string()),
        };
        let user = self.users.iter().find(|user| !present.contains(user))?;
        Some(format!("the user `{user}` was removed at the site"))
    }

    /// Describes a password that differs from the file's.
    fn changed_user(&self, present: &[(String, String)]) -> Option<String> {
        let (_, expected) = self.digest.split_once('.')?;
        let mut hashes: BTreeMap<String, String> = BTreeMap::new();
        for (user, line) in present.iter().filter(|(user, _)| self.users.binary_search(user).is_ok()) {
            // A second line for a user is a change too.
            hashes.entry(user.clone()).or_default().push_str(line);
        }
        if let Some(user) = self.users.iter().find(|user| !hashes.contains_key(*user)) {
            return Some(format!("the user `{user}` is missing from the site's users file"));
        }
        (digest_of(self.attempt?, &hashes) != expected).then(|| "a password was changed at the site".into())
    }

    /// Describes the users and saved values that may be left over from a damaged record.
    fn leftovers(&self, node: &Node) -> Option<String> {
        if !self.is_incomplete {
            return None;
        }
        let operator = node.operator();
        let users = match operator.gateway().map_or(Ok(Vec::new()), |gateway| gateway.users()) {
            Ok(users) => users,
            Err(error) => return Some(error.to_string()),
        };
        let mut names = Vec::new();
        for user in users.iter().filter(|user| !self.users.contains(user)) {
            names.push(format!("user `{user}`"));
        }
        for entry in operator.config_entries() {
            let key = entry.key.name;
            // A value that is no longer saved may stay in force until a restart.
            let has_value = entry.origin == Origin::Saved || is_saved(node, key);
            if has_value && !is_site_only(key) && !self.settings.contains_key(key) {
                names.push(format!("key `{key}`"));
            }
        }
        let advice = "add these to the file, or remove them at the site and restart it";
        (!names.is_empty()).then(|| format!("its {FILE} was damaged; {advice}: {}", names.join(", ")))
    }

    /// Adds an assignment to the keys and users that the site may have. Returns the changes to the users file.
    fn begin(
        &mut self,
        node: &Node,
        assignment: &Assignment,
        has_new_settings: bool,
    ) -> Vec<(String, String)> {
        self.version = assignment.version;
        self.digest.clear();
        if has_new_settings {
            self.attempt = None;
            self.begun_attempt = Some(assignment.attempt);
            self.removed_keys
                .extend(std::mem::replace(&mut self.settings, assignment.settings.clone()).into_keys());
            self.removed_keys.retain(|key| !assignment.settings.contains_key(key) && is_saved(node, key));
        }
        self.users.retain(|user| !assignment.users.contains_key(user));
        self.users.extend(assignment.users.keys().cloned());
        self.users
            .iter()
            .map(|user| (user.clone(), assignment.users.get(user).cloned().unwrap_or_default()))
            .collect()
    }

    async fn change_settings<F: Future<Output = Result<(), String>>>(
        &self,
        node: &Node,
        edit_config: impl FnOnce(ConfigEdit) -> F,
    ) -> Result<(), String> {
        if let Some(setting) = self.settings.get(USERS_FILE_KEY)
            && !self.users.is_empty()
            && *setting != users_file(node)
        {
            check_writable(setting)?;
        }
        // Even an empty change clears the warning about an earlier rollback.
        edit_config(self.missing_changes(node)).await?;
        match self.needs_restart(node) {
            true => node.operator().restart().map_err(|why| format!("it cannot restart: {why}")),
            false => Ok(()),
        }
    }

    fn missing_changes(&self, node: &Node) -> ConfigEdit {
        let differs = |(key, text): &(&String, &String)| {
            let Ok(next) = node.operator().get_config_at_next_start(key) else { return true };
            // A value may have been changed without saving it.
            next.value.to_string() != **text
                || (next.runtime && node.operator().config().get(key) != Ok(next.value))
        };
        let keeps_listeners = self.keeps_listeners(node);
        let (ignored, wanted): (Vec<_>, Vec<_>) =
            self.settings.iter().partition(|(key, _)| keeps_listeners && is_listener(key));
        let removed = self.removed_keys.iter().chain(ignored.into_iter().map(|(key, _)| key));
        let removals = ConfigEdit::unset(removed.filter(|key| is_saved(node, key)));
        ConfigEdit::save(wanted.into_iter().filter(differs)).and(removals)
    }

    /// Returns the value that `fleet.keep_listeners` has once these settings are in force.
    fn keeps_listeners(&self, node: &Node) -> bool {
        if let Some(value) = self.settings.get(KEEP_LISTENERS_KEY) {
            return value == "true";
        }
        // The file's value was saved because it differed from the site's own.
        let reverts = self.removed_keys.iter().any(|key| key == KEEP_LISTENERS_KEY)
            && is_saved(node, KEEP_LISTENERS_KEY);
        node.operator().config().fleet.keep_listeners != reverts
    }

    fn needs_restart(&self, node: &Node) -> bool {
        let operator = node.operator();
        self.settings.keys().chain(&self.removed_keys).any(|key| {
            let next = operator.get_config_at_next_start(key);
            next.is_ok_and(|next| !next.runtime && operator.config().get(key) != Ok(next.value))
        })
    }

    /// Returns the status, and marks the record as complete once the site is current.
    fn report(mut self, node: &Node) -> Result<AssignmentStatus, FleetError> {
        let status = self.status(node);
        // Any other state may have leftovers, or a trial whose rollback would restore them.
        if self.is_incomplete && status.state == SettingsState::Current {
            self.is_incomplete = false;
            files::save(node, FILE, &self)?;
        }
        Ok(status)
    }

    fn status(&self, node: &Node) -> AssignmentStatus {
        let operator = node.operator();
        // Read before the values, since a rollback ends the trial.
        let is_pending = self.needs_restart(node) || !operator.config_on_trial().is_empty();
        let present = user_hashes(node);
        let (state, problem) = match (self.missing_changes(node).keys().next(), &self.refusal) {
            (None, _) if !is_pending => match self
                .missing_user(node)
                .or_else(|| self.leftovers(node))
                .or_else(|| self.changed_user(present.as_ref()?))
            {
                Some(problem) => (SettingsState::Refused, Some(problem)),
                None => (SettingsState::Current, None),
            },
            (_, Some(refusal)) => (SettingsState::Refused, Some(refusal.clone())),
            (None, None) => (SettingsState::Pending, None),
            (Some(key), None) => match operator.config_rollback() {
                Some(rollback) => (SettingsState::RolledBack, Some(rollback)),
                None => (SettingsState::Refused, Some(format!("`{key}` was changed at the site"))),
            },
        };
        AssignmentStatus {
            version: self.version,
            digest: self.digest.clone(),
            state,
            problem,
            has_retained_values: operator.has_scope_values(),
            own_keys: self.own_keys(node, &present.unwrap_or_default()),
        }
    }

    /// Returns the keys that the board's configuration file, its environment or a command has set, with their origins. A user of the
    /// site's own appears as `users.NAME`.
    ///
    /// That file began as a copy of `[all]`, so it may have keys that left the fleet file even before the board enrolled.
    fn own_keys(&self, node: &Node, present: &[(String, String)]) -> BTreeMap<String, String> {
        let operator = node.operator();
        let defaults = Config::default();
        let keeps_listeners = self.keeps_listeners(node);
        let is_by_command = |origin: &Origin| matches!(origin, Origin::Saved | Origin::Runtime);
        let mut own = BTreeMap::new();
        for running in operator.config_entries() {
            let key = running.key.name;
            let is_expected = self.settings.contains_key(key)
                || is_site_only(key)
                || defaults.check_savable(key).is_err()
                || keeps_listeners && (is_listener(key) || key == KEEP_LISTENERS_KEY);
            let next = operator.get_config_at_next_start(key).ok();
            let Some(entry) = Some(running).filter(|it| is_by_command(&it.origin)).or(next) else { continue };
            let is_set =
                is_by_command(&entry.origin) || matches!(entry.origin, Origin::File { .. } | Origin::Env(_));
            // The image turns on the flags for enrolment, and may have a prefix.
            let is_unusual = match is_for_enrolment(key) {
                true => entry.value == Value::Flag(false),
                false => defaults.get(key) != Ok(entry.value),
            };
            if is_set && is_unusual && !is_expected {
                own.insert(key.to_owned(), entry.origin.to_string());
            }
        }
        let users = present.iter().map(|(user, _)| user);
        for user in users.filter(|user| self.users.binary_search(user).is_err()).take(OWN_USERS_MAX) {
            own.insert(format!("users.{user}"), "users file".into());
        }
        own
    }
}

fn users_file(node: &Node) -> String {
    node.operator().config().get(USERS_FILE_KEY).map(|value| value.to_string()).unwrap_or_default()
}

/// Checks that a users file can take the fleet's users, whose devices it would otherwise lock out. `setting` is its
/// quoted path.
fn check_writable(setting: &str) -> Result<(), String> {
    let path: String = serde_json::from_str(setting).unwrap_or_default();
    match OpenOptions::new().append(true).open(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("cannot write the users to {path}: {error}"))
        }
        _ => Ok(()),
    }
}

fn user_hashes(node: &Node) -> Option<Vec<(String, String)>> {
    node.operator().gateway()?.user_hashes().ok()
}

fn is_saved(node: &Node, key: &str) -> bool {
    node.operator().get_config_at_next_start(key).is_ok_and(|entry| entry.origin == Origin::Saved)
}

#[cfg(test)]
mod tests {
    use macula::NodeId;

    use super::*;

    #[test]
    fn only_the_files_passwords_count() {
        let users = |entries: &[(&str, &str)]| {
            Vec::from_iter(entries.iter().map(|(name, hash)| (name.to_string(), hash.to_string())))
        };
        let assignment = Assignment {
            attempt: 2,
            users: users(&[("a", "1")]).into_iter().collect(),
            ..Assignment::default()
        };
        let record = Record {
            users: vec!["a".into()],
            attempt: Some(2),
            digest: assignment.digest(),
            ..Record::default()
        };

        for (present, is_current) in [
            (users(&[("own", "3"), ("a", "1")]), true),
            (users(&[("a", "1"), ("b", "set at the site")]), true),
            (users(&[("a", "by hand")]), false),
            (users(&[("a", "by hand"), ("a", "1")]), false),
            (users(&[("own", "3")]), false),
        ] {
            assert_eq!(record.changed_user(&present).is_none(), is_current, "{present:?}");
        }
    }

    #[tokio::test]
    async fn a_value_that_is_changed_without_saving_differs_from_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).start().await.unwrap();
        let record =
            Record { settings: [("rpc.cache_enabled".into(), "false".into())].into(), ..Record::default() };
        for _ in 0..2 {
            assert_eq!(record.status(&node).state, SettingsState::Refused);
            node.operator().edit_config(&record.missing_changes(&node)).unwrap();
            assert_eq!(record.status(&node).state, SettingsState::Current);
            node.operator().set_config("rpc.cache_enabled", "true").unwrap();
        }
    }

    #[tokio::test]
    async fn a_key_that_a_command_has_changed_is_listed_while_it_is_in_force() {
        let directory = tempfile::tempdir().unwrap();
        let builder =
            || Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).set("fleet.report", "true");
        let own_keys = |node: &Node| Vec::from_iter(Record::default().own_keys(node, &[]).into_keys());
        let node = builder().start().await.unwrap();
        assert_eq!(own_keys(&node), [""; 0]);
        let changes = [("fleet.report", "false"), ("routing.k", "4")];
        node.operator().edit_config(&ConfigEdit::save(changes)).unwrap();
        assert_eq!(own_keys(&node), ["fleet.report", "routing.k"]);
        node.shutdown().await;

        let node = builder().start().await.unwrap();
        node.operator().edit_config(&ConfigEdit::unset(["routing.k"])).unwrap();
        assert_eq!(own_keys(&node), ["fleet.report", "routing.k"], "it needs a restart");
    }

    #[tokio::test]
    async fn an_interrupted_attempt_counts_only_if_its_settings_were_saved() {
        for (saved, expected) in [("other/1", Some(3)), ("earlier/1", None)] {
            let directory = tempfile::tempdir().unwrap();
            let builder = || {
                Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).set("admin.remote", "change")
            };
            let node = builder().start().await.unwrap();
            let settings = [("quic.alpn".to_owned(), r#"["other/1"]"#.to_owned())].into();
            let assignment = Assignment { version: 1, attempt: 3, settings, users: BTreeMap::new() };
            let mut record = Record::load(&node);
            record.begin(&node, &assignment, true);
            assert!(files::save(&node, FILE, &record).is_ok());
            let edit = ConfigEdit::save([("quic.alpn", saved)]).requested_by(NodeId::from_bytes([1; 32]));
            node.operator().edit_config(&edit).unwrap();
            node.shutdown().await;

            let node = builder().start().await.unwrap();
            resume(&node);
            assert_eq!(Record::load(&node).attempt, expected, "{saved}");
        }
    }
}
