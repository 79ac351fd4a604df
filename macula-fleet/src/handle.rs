//! The handle through which a program applies a fleet file and follows its rollout.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use macula::authorization::Policy;
use macula::config::ConfigErrors;
use macula::config::fleet::{FleetFile, UserEntry, is_hash};
use macula::tasks::spawn_blocking;
use macula::{Node, NodeId, WeakNode};
use macula_proto::erase::boxed;
use macula_proto::report;
use parking_lot::Mutex;

use crate::rollout::Rollout;
use crate::{Fleet, FleetError, SettingsState};

/// The name of the file in errors.
const FILE_NAME: &str = "fleet file";

/// The user that the audit trail names.
const USER: &str = "program";

/// The rollouts that [`FleetRollout::of`] finds. A builder returns only its node, which cannot hold this crate's types.
static REGISTERED: Mutex<Vec<FleetRollout>> = Mutex::new(Vec::new());

/// A server's fleet file, and its state at each site. Returned by `macula_console::Admin::rollout` and
/// [`FleetRollout::of`].
///
/// The sites get the file while `Admin::serve` or [`run`](Self::run) runs. Cheap to clone, and does not keep the node running.
///
/// ```
/// use macula::Node;
/// use macula_fleet::{ApplyOptions, FleetRollout};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let directory = tempfile::tempdir()?;
/// let node = Node::builder().listen("127.0.0.1:0").data_dir(&directory).start().await?;
/// node.operator().mesh().create("fleet", Vec::new()).await?;
/// let rollout = FleetRollout::open(&node);
/// tokio::spawn(rollout.clone().run());
///
/// rollout.apply("[all]\nscope.export = ['meter/#']", ApplyOptions::default().batch(5)).await?;
/// for site in rollout.sites() {
///     println!("{} is {:?}", site.name, site.state);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct FleetRollout {
    node: WeakNode,
    rollout: Arc<Rollout>,
}

/// Options of [`FleetRollout::apply`]. By default, all sites change at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApplyOptions {
    batch: u32,
    is_retry: bool,
}

/// The state of a site's part of the fleet file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SiteRollout {
    /// The id of the site's node.
    pub id: NodeId,
    /// The scope in its certificate, by which the file selects it.
    pub name: String,
    /// Whether the part is in force.
    pub state: SettingsState,
    /// The reason for a refusal or a rollback, or why the site cannot get its part.
    pub problem: Option<String>,
    /// The keys that a current site has [from its own configuration](FleetRollout::own_keys_of).
    pub own_keys: BTreeMap<String, String>,
}

/// An error from applying a fleet file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// The file has mistakes, each of which names its line.
    #[error(transparent)]
    Invalid(#[from] ConfigErrors),
    /// The node does not hold its mesh's key, or cannot save the file.
    #[error("{0}")]
    Refused(String),
    /// The node has stopped.
    #[error("the node has stopped")]
    Closed,
}

impl FleetRollout {
    /// Loads a node's fleet file. Blocks on disk I/O.
    ///
    /// A node may have only one rollout, and `macula_console::Admin` opens its own.
    pub fn open(node: &Node) -> Self {
        Self { node: node.downgrade(), rollout: Rollout::open(node) }
    }

    /// Returns the rollout of a running node that was built with the admin socket, and `None` for any other.
    pub fn of(node: &Node) -> Option<Self> {
        let is_same = |other: Node| other.node_id() == node.node_id() && !other.closed().is_cancelled();
        let rollouts = REGISTERED.lock().clone();
        rollouts.into_iter().find(|it| it.node.upgrade().is_some_and(is_same))
    }

    /// Decides whether [`of`](Self::of) finds this rollout.
    #[doc(hidden)]
    pub fn set_registered(&self, is_registered: bool) {
        let mut registered = REGISTERED.lock();
        registered.retain(|it| !Arc::ptr_eq(&it.rollout, &self.rollout));
        registered.extend(is_registered.then(|| self.clone()));
    }

    /// Updates the sites and replaces the marked boards, until the node closes.
    pub async fn run(self) {
        let Some(closed) = self.node.upgrade().map(|node| node.closed()) else { return };
        closed.run_until_cancelled(boxed(self.rollout.run())).await;
    }

    /// Tells [`run`](Self::run) that a board has been marked for replacement.
    pub fn wake(&self) {
        self.rollout.wake();
    }

    /// Replaces the fleet file, and returns its new version once it is saved. Does not wait for the sites.
    ///
    /// The node's gateway hashes the passwords, and an unchanged one keeps its hash. A node without a gateway accepts only hashes.
    /// [`macula::config::fleet::read`] reads the text from a file.
    ///
    /// # Errors
    /// Returns an [`ApplyError`], and keeps the previous file.
    pub async fn apply(&self, text: &str, options: ApplyOptions) -> Result<u64, ApplyError> {
        let handle = self.clone();
        let text = text.to_owned();
        spawn_blocking(move || handle.apply_blocking(&text, options)).await.map_err(|_| ApplyError::Closed)?
    }

    /// Returns the applied file, with a hash in the place of each password.
    pub fn file(&self) -> Option<Fleet> {
        Some(self.rollout.fleet()).filter(|fleet| fleet.version != 0)
    }

    /// Returns the last known state of each enrolled site, including those that are offline. Empty until a file is applied.
    pub fn sites(&self) -> Vec<SiteRollout> {
        let Some(node) = self.node.upgrade() else { return Vec::new() };
        let mut sites = Vec::new();
        for site in node.operator().known_sites() {
            if let Some(name) = node.operator().mesh().scope_of(&site.id)
                && let Some((state, problem)) = self.rollout.state_of(&node, site.id)
            {
                sites.push(SiteRollout {
                    id: site.id,
                    name,
                    state,
                    problem,
                    own_keys: self.own_keys_of(site.id),
                });
            }
        }
        sites
    }

    /// Returns the state of a site or of another server with any problem, or `None` if no file applies to it.
    pub fn state_of(&self, id: NodeId) -> Option<(SettingsState, Option<String>)> {
        self.rollout.state_of(&self.node.upgrade()?, id)
    }

    /// Returns the keys that a current site's part lacks, but that the board itself sets, each with its origin, such as a file and line.
    pub fn own_keys_of(&self, id: NodeId) -> BTreeMap<String, String> {
        self.rollout.own_keys_of(id)
    }

    /// Describes the topics and users of the applied file that would not work under `policy`.
    pub fn policy_warnings(&self, policy: &Policy) -> Vec<String> {
        self.node
            .upgrade()
            .map(|node| self.rollout.policy_warnings(policy, &node.realm()))
            .unwrap_or_default()
    }

    /// Checks that the node holds its mesh's key, and so may have a fleet file.
    ///
    /// # Errors
    /// [`FleetError::NotServer`] if it does not.
    pub fn check_server(&self) -> Result<(), FleetError> {
        self.server().map(drop)
    }

    /// Replaces the file with one whose passwords are hashed, on behalf of `user`. Returns its version, unless the node has
    /// that version or a later one. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns a [`FleetError`], and keeps the previous file.
    pub fn store(&self, fleet: Fleet, user: &str) -> Result<Option<u64>, FleetError> {
        let node = self.server()?;
        let Some(version) = self.rollout.replace(&node, fleet)? else { return Ok(None) };
        let operator = node.operator();
        report!(
            operator.admin_events(),
            Info,
            "fleet_applied",
            "applied a fleet file",
            version = version,
            user = user
        );
        Ok(Some(version))
    }

    fn server(&self) -> Result<Node, FleetError> {
        let is_server =
            |node: &Node| node.operator().mesh().info().is_some_and(|mesh| mesh.holds_key || mesh.is_locked);
        self.node.upgrade().filter(is_server).ok_or(FleetError::NotServer)
    }

    fn apply_blocking(&self, text: &str, options: ApplyOptions) -> Result<u64, ApplyError> {
        let node =
            self.node.upgrade().filter(|node| !node.closed().is_cancelled()).ok_or(ApplyError::Closed)?;
        let applied = self.rollout.fleet();
        let hash = |user: &UserEntry, known: &[String]| hash_passwords(&node, user, known);
        let fleet = Fleet {
            text: FleetFile::parse(FILE_NAME, &applied.text)?.prepare_successor(FILE_NAME, text, &hash)?,
            version: 0,
            attempt: applied.attempt + u64::from(options.is_retry),
            batch: options.batch.into(),
        };
        match self.store(fleet, USER) {
            Ok(version) => Ok(version.expect("the node has chosen a new version")),
            Err(error) => Err(ApplyError::Refused(error.to_string())),
        }
    }
}

impl fmt::Debug for FleetRollout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FleetRollout")
    }
}

impl ApplyOptions {
    /// Sets the number of sites per stage, or 0 for all at once. A stage begins when all earlier ones are current.
    #[must_use]
    pub const fn batch(self, sites: u32) -> Self {
        Self { batch: sites, ..self }
    }

    /// Makes the sites try settings again that they have refused or rolled back.
    #[must_use]
    pub const fn retry(self) -> Self {
        Self { is_retry: true, ..self }
    }
}

fn hash_passwords(node: &Node, user: &UserEntry, known: &[String]) -> Result<Vec<String>, String> {
    match node.operator().gateway() {
        Some(gateway) => {
            gateway.hash_passwords(&user.name, &user.passwords, known).map_err(|error| error.to_string())
        }
        None if user.passwords.iter().all(|password| is_hash(password)) => Ok(user.passwords.clone()),
        None => Err("a node without a gateway cannot hash a password".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_valid_file_at_a_running_server_is_applied() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().listen("127.0.0.1:0").data_dir(&directory).start().await.unwrap();
        let rollout = FleetRollout { node: node.downgrade(), rollout: Rollout::open(&node) };
        let options = ApplyOptions::default().batch(2).retry();
        assert!(matches!(rollout.apply("[all]", options).await, Err(ApplyError::Refused(_))));
        assert!(rollout.file().is_none());

        node.operator().mesh().create("fleet", Vec::new()).await.unwrap();
        let version = rollout.apply("\u{feff}[all]\r\n", options).await.unwrap();
        for (text, cause) in
            [("", "no section"), ("[all]\nnode.meterd = true", ":2: "), ("[all]\nusers.a = 'secret'", ":2: ")]
        {
            let error = rollout.apply(text, options).await.unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
        let file = rollout.file().unwrap();
        assert_eq!((file.version, file.batch, file.attempt), (version, 2, 1));

        node.shutdown().await;
        assert!(matches!(rollout.apply("[all]", options).await, Err(ApplyError::Closed)));
    }
}
