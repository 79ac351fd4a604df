//! Passphrase protection of the authority's key, in backups and on disk.

use std::fmt;
use std::sync::Arc;

use macula_transport::Authority;
use parking_lot::Mutex;

use super::files::authority_pem;
use crate::MeshError;

/// Encrypts the private key in an authority backup, in a format that OpenSSL can read.
///
/// Key derivation takes a few tenths of a second, which also slows down guessing.
///
/// ```
/// use macula_trust::{decrypt_backup, encrypt_backup, is_encrypted};
///
/// let authority = macula_transport::Authority::generate("home");
/// let backup = format!("{}{}", authority.certificate_pem(), authority.key_pem());
/// let locked = encrypt_backup(&backup, "correct horse")?;
/// assert!(is_encrypted(&locked) && decrypt_backup(&locked, "battery").is_err());
/// assert_eq!(decrypt_backup(&locked, "correct horse")?, backup);
/// # Ok::<(), macula_trust::MeshError>(())
/// ```
///
/// # Errors
/// [`MeshError::Authority`] if `pem` is not an authority backup.
pub fn encrypt_backup(pem: &str, passphrase: &str) -> Result<String, MeshError> {
    let authority = Authority::from_pem(pem.as_bytes(), pem.as_bytes())?;
    Ok(encrypted(&authority, passphrase))
}

/// Decrypts the private key in an authority backup.
///
/// # Errors
/// [`MeshError::Authority`] if the passphrase is wrong or `pem` is not an authority backup.
pub fn decrypt_backup(pem: &str, passphrase: &str) -> Result<String, MeshError> {
    Ok(authority_pem(&Authority::from_pem_with(pem.as_bytes(), pem.as_bytes(), passphrase)?))
}

/// Returns whether the key in a backup is encrypted.
pub fn is_encrypted(pem: &str) -> bool {
    pem.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----")
}

fn encrypted(authority: &Authority, passphrase: &str) -> String {
    format!("{}{}", authority.certificate_pem(), authority.encrypted_key_pem(passphrase))
}

/// The passphrase of the authority's key on disk. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Passphrase(Arc<Mutex<Option<Arc<str>>>>);

impl Passphrase {
    pub(super) fn set(&self, passphrase: Option<&str>) {
        *self.0.lock() = passphrase.map(Arc::from);
    }

    pub(super) fn get(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }

    /// Encodes `authority` for storage, encrypted if a passphrase is set.
    pub(super) fn encode(&self, authority: &Authority) -> String {
        self.get().map_or_else(|| authority_pem(authority), |passphrase| encrypted(authority, &passphrase))
    }
}

/// Omits the passphrase from the output.
impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Passphrase({})", if self.0.lock().is_some() { "known" } else { "none" })
    }
}
