//! Creates a mesh in the data directory of a stopped node.

use std::path::PathBuf;

use macula_config::credentials::{self, read_passphrase};
use macula_config::data_dir::BaseDirs;
use macula_proto::Realm;
use macula_transport::Authority;
use macula_trust::{MeshError, MeshFiles, check_mesh_name};

use crate::StartError;
use crate::config::{Config, Origin};
use crate::data_dir::DataDir;

/// Creates an authority and a closed mesh whose first member is the node that `config` describes. Other nodes
/// need a ticket to join. Returns the node's data directory.
///
/// ```
/// use macula::{Config, Node};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let data = dir.path().display();
/// let config = Config::builder().set("node.data_dir", data).set("node.address", "127.0.0.1:0").build()?;
/// macula::mesh::create(&config, "home", &[])?;
/// let node = Node::start(config).await?;
/// assert!(node.operator().mesh().info().is_some_and(|mesh| mesh.name == "home" && mesh.is_closed));
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Fails if the node is running or already belongs to a mesh.
pub fn create(config: &Config, name: &str, realms: &[Realm]) -> Result<PathBuf, StartError> {
    check_mesh_name(name)?;
    create_with(config, &Authority::generate(name), realms)
}

/// Like [`create`], but uses an authority that [`Mesh::export`](super::Mesh::export) backed up with its key.
///
/// # Errors
/// As for [`create`], and also if `pem` does not contain an authority and its key.
pub fn import(config: &Config, pem: &str) -> Result<PathBuf, StartError> {
    let authority = Authority::from_pem(pem.as_bytes(), pem.as_bytes()).map_err(MeshError::from)?;
    let directory = create_with(config, &authority, &[])?;
    let files = MeshFiles::of(&directory);
    files.mark_rebuilt()?;
    files.mark_restored()?;
    Ok(directory)
}

fn create_with(config: &Config, authority: &Authority, realms: &[Realm]) -> Result<PathBuf, StartError> {
    let data = DataDir::open(BaseDirs::from_environment().data_dir(config)?)?;
    let files = MeshFiles::of(data.path());
    let credentials = credentials::files(config, None);
    if let Some(key) = credentials.configured() {
        let directory = files.directory().to_owned();
        return Err(MeshError::Configured { key, directory }.into());
    }
    if let Some(name) = files.mesh_name()? {
        return Err(MeshError::Member(name).into());
    }
    let passphrase = config.security.passphrase_file.as_deref().map(read_passphrase).transpose()?;
    files.set_passphrase(passphrase.as_deref());
    let own = credentials::identity(&credentials, Some(&data))?;
    let is_chosen = config.entry("node.realms").is_ok_and(|entry| entry.origin != Origin::Default);
    let realms = if realms.is_empty() { config.node.realms.clone() } else { realms.to_vec() };
    let unnamed = config.node.realms.iter().find(|realm| is_chosen && !realms.contains(realm));
    if let Some(unnamed) = unnamed {
        return Err(MeshError::Realm(unnamed.clone()).into());
    }
    files.create_mesh(&own, authority, realms, config.security.certificate_life)?;
    Ok(data.path().to_owned())
}

/// Returns whether a data directory has the key of a mesh's authority.
pub fn holds_key_in(data_dir: &std::path::Path) -> bool {
    MeshFiles::of(data_dir).key_version().is_some()
}
