//! Creates a mesh in the data directory of a stopped node.

use std::path::PathBuf;

use macula_proto::{Clock as _, Realm, SystemClock};
use macula_transport::Authority;

use super::changes::{check_name, first_member};
use super::files::MeshFiles;
use super::{MeshError, name_of};
use crate::StartError;
use crate::config::{Config, Origin};
use crate::credentials::CredentialFiles;
use crate::data_dir::{DataDir, Places};

/// Creates an authority and a closed mesh whose first member is the node that `config` describes. Other nodes
/// need a ticket to join. Returns the node's data directory.
///
/// ```
/// use macula::{Config, Node};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let place = tempfile::tempdir()?;
/// let data = place.path().display();
/// let config = Config::builder().set("node.data_dir", data).set("node.address", "127.0.0.1:0").build()?;
/// macula::mesh::create(&config, "home", &[])?;
/// let node = Node::start(config).await?;
/// assert!(node.mesh().info().is_some_and(|mesh| mesh.name == "home" && mesh.is_closed));
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Fails if the node is running or already belongs to a mesh.
pub fn create(config: &Config, name: &str, realms: &[Realm]) -> Result<PathBuf, StartError> {
    check_name(name)?;
    found(config, &Authority::generate(name), realms)
}

/// Like [`create`], but uses an authority that [`Mesh::export`](super::Mesh::export) backed up with its key.
///
/// # Errors
/// As for [`create`], and also if `pem` does not contain an authority and its key.
pub fn import(config: &Config, pem: &str) -> Result<PathBuf, StartError> {
    let authority = Authority::from_pem(pem.as_bytes(), pem.as_bytes()).map_err(MeshError::from)?;
    found(config, &authority, &[])
}

fn found(config: &Config, authority: &Authority, realms: &[Realm]) -> Result<PathBuf, StartError> {
    let data = DataDir::open(Places::from_environment().data_dir(config)?)?;
    let files = MeshFiles::of(data.path());
    let credentials = CredentialFiles::of(config);
    if let Some(key) = credentials.configured() {
        let directory = files.directory().to_owned();
        return Err(MeshError::Configured { key, directory }.into());
    }
    if files.is_member() {
        let known = files.known_authorities()?;
        return Err(MeshError::Member(known.last().map(name_of).unwrap_or_default()).into());
    }
    files.use_passphrase_file(config.security.passphrase_file.as_deref())?;
    let own = credentials.identity(Some(&data))?;
    let is_chosen = config.entry("node.realms").is_ok_and(|entry| entry.origin != Origin::Default);
    let realms = if realms.is_empty() { config.node.realms.clone() } else { realms.to_vec() };
    let unnamed = config.node.realms.iter().find(|realm| is_chosen && !realms.contains(realm));
    if let Some(unnamed) = unnamed {
        return Err(MeshError::Realm(unnamed.clone()).into());
    }
    let now = SystemClock::default().unix();
    let life = config.security.certificate_life;
    files.enrol(&first_member(&own, authority, realms, true, now, life)?, None)?;
    Ok(data.path().to_owned())
}
