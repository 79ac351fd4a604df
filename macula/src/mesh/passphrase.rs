//! The authority's key under a passphrase: in a backup, and on the disk of a node that holds it.

use std::fmt;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use macula_transport::Authority;
use parking_lot::Mutex;

use super::files::authority_pem;
use super::{Keeper, Mesh, MeshError};
use crate::Answer;
use crate::config::first_line;

/// Puts the key in a backup of an authority, as [`Mesh::export`] wrote it, under a passphrase, as openssl reads it. That takes some
/// tenths of a second, and so does each guess.
///
/// ```
/// use macula::mesh;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let place = tempfile::tempdir()?;
/// # let node = macula::Node::builder().listen("127.0.0.1:0").data_dir(place.path()).start().await?;
/// # node.mesh().create("home", Vec::new()).await?;
/// let backup = node.mesh().export(true).await?;
/// let locked = mesh::encrypt_backup(&backup, "correct horse")?;
/// assert!(mesh::is_encrypted(&locked) && mesh::decrypt_backup(&locked, "battery").is_err());
/// assert_eq!(mesh::decrypt_backup(&locked, "correct horse")?, backup);
/// # node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// [`MeshError::Authority`]: it holds something else.
pub fn encrypt_backup(pem: &str, passphrase: &str) -> Result<String, MeshError> {
    let authority = Authority::from_pem(pem.as_bytes(), pem.as_bytes())?;
    Ok(encrypted(&authority, passphrase))
}

/// Takes the passphrase off again.
///
/// # Errors
/// [`MeshError::Authority`]: it is another one, or the text holds something else.
pub fn decrypt_backup(pem: &str, passphrase: &str) -> Result<String, MeshError> {
    Ok(authority_pem(&Authority::from_pem_with(pem.as_bytes(), pem.as_bytes(), passphrase)?))
}

/// Whether the key in a backup is under a passphrase.
pub fn is_encrypted(pem: &str) -> bool {
    pem.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----")
}

fn encrypted(authority: &Authority, passphrase: &str) -> String {
    format!("{}{}", authority.certificate_pem(), authority.encrypted_key_pem(passphrase))
}

/// Under which passphrase a node keeps its authority's key. All clones share it.
#[derive(Clone, Default)]
pub(super) struct Passphrase(Arc<Mutex<Option<Arc<str>>>>);

impl Passphrase {
    pub(super) fn set(&self, passphrase: Option<&str>) {
        *self.0.lock() = passphrase.map(Arc::from);
    }

    pub(super) fn get(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }

    /// What is written to the disk.
    pub(super) fn text_of(&self, authority: &Authority) -> String {
        self.get().map_or_else(|| authority_pem(authority), |passphrase| encrypted(authority, &passphrase))
    }
}

/// Not the secret.
impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Passphrase({})", if self.0.lock().is_some() { "known" } else { "none" })
    }
}

/// Reads the passphrase in the first line of a file.
pub(crate) fn in_file(path: &Path) -> Result<String, MeshError> {
    let bytes = fs::read(path).map_err(MeshError::file(path))?;
    let passphrase = first_line(&bytes).map_err(|error| MeshError::content(path, &error))?;
    if passphrase.is_empty() {
        return Err(MeshError::content(path, &"its first line should be a passphrase, and is empty"));
    }
    Ok(passphrase)
}

impl Keeper {
    /// Keeps the authority's key under another passphrase, or without any.
    async fn protect(&self, passphrase: Option<String>) -> Result<(), MeshError> {
        let authority = self.authority()?;
        if passphrase.as_ref().is_some_and(String::is_empty) {
            return Err(MeshError::Passphrase);
        }
        let _one_at_a_time = self.changing.lock().await;
        self.on_disk(move |files| files.protect(&authority, passphrase.as_deref())).await
    }

    /// Reads the authority's key with its passphrase, and certifies others from then on.
    async fn unlock(&self, passphrase: String) -> Result<(), MeshError> {
        if self.authority().is_ok() {
            return Ok(());
        }
        let _one_at_a_time = self.changing.lock().await;
        let unlocked = self.on_disk(move |files| files.unlock(&passphrase)).await?;
        self.take_up(unlocked.ok_or_else(|| MeshError::NoKey(self.holders()))?);
        self.wake.notify_one();
        Ok(())
    }
}

/// The passphrase of the authority's key.
impl Mesh {
    /// Keeps the authority's key on this node's disk under a passphrase; with `None`, without any again. Once the node is restarted it certifies
    /// nobody until the key is [unlocked](Self::unlock), unless `security.passphrase_file` names a file with the passphrase.
    ///
    /// # Errors
    /// [`Error::Mesh`](crate::Error::Mesh): this node does not hold the authority's key, or the passphrase is empty.
    pub fn protect(&self, passphrase: Option<&str>) -> Answer<()> {
        let passphrase = passphrase.map(str::to_owned);
        self.ask(|keeper| async move { keeper.protect(passphrase).await })
    }

    /// Has this node certify others again after a restart, if the authority's key is under a passphrase.
    ///
    /// # Errors
    /// [`Error::Mesh`](crate::Error::Mesh): the passphrase is wrong, or there is no key.
    pub fn unlock(&self, passphrase: &str) -> Answer<()> {
        let passphrase = passphrase.to_owned();
        self.ask(|keeper| async move { keeper.unlock(passphrase).await })
    }
}
