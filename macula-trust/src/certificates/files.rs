//! The `mesh` directory inside a node's data directory, which stores the node's credentials for a closed
//! mesh.
//!
//! ```text
//!  mesh/
//!  ├── node.pem            the node's certificate; without it and its copy, the other files are ignored
//!  ├── authorities.pem     certificates of the mesh's current and former authorities
//!  ├── *.pem.copy          copies, from which those two are repaired
//!  ├── closed              empty marker: only certified nodes are admitted
//!  ├── realm.keys          keys of the realms in the certificate
//!  ├── ticket              id of the ticket that the node enrolled with
//!  ├── superseded          ids of its earlier tickets, one per line
//!  ├── authority.key       on issuers: the authority's certificate and private key
//!  ├── authority.old.key   the previous authority, until it is retired
//!  ├── backed-up           the authority's certificate, once its key has a backup
//!  ├── restored            empty marker: the key was recently restored from a backup
//!  ├── rebuilt             empty marker: the node entered the mesh by importing the key
//!  ├── issued              latest start date of any certificate issued here
//!  ├── tickets.json        tickets created here; its journal has the latest uses of fleet tickets
//!  └── tickets.last-use    the ticket and the number of the last such use
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use macula_files::{create_adopted, load_or_quarantine, replace_own};
use macula_proto::{Clock as _, NodeId, Realm, SystemClock};
use macula_transport::{
    Authority, AuthorityError, CertificateDer, CredentialError, Identity, Trust, certificate_key,
    certificate_name, certificates_pem,
};

use super::operations::first_member;
use super::passphrase::{Passphrase, is_encrypted};
use crate::MeshError;
use crate::realm_keys::{IssuedKeys, KeyRing};
use macula_files::last_good::MirroredFile;

/// Maximum size of the realm key file.
const REALM_KEYS_BYTES_MAX: u64 = 1 << 20;

/// The files in a node's `mesh` directory. Each is replaced atomically and is readable only by its owner.
#[derive(Clone, Debug)]
pub struct MeshFiles {
    directory: PathBuf,
    /// Passphrase of the authority's key.
    pub(super) passphrase: Passphrase,
}

/// The authorities whose keys this node holds.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) current: Authority,
    /// The previous authority. Other nodes may still use certificates that it signed.
    pub(super) former: Option<Authority>,
}

/// The result of an enrolment or renewal.
#[derive(Debug)]
pub(super) struct Enrolled {
    /// The node's key with its new certificate.
    pub(super) own: Identity,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) is_closed: bool,
    /// The authority with its private key, if the node is to become an issuer.
    pub(super) authority: Option<Authority>,
    pub(super) realm_keys: IssuedKeys,
}

impl MeshFiles {
    /// Creates a handle to the files under the data directory `data`. The files need not exist.
    pub fn of(data: &Path) -> Self {
        Self { directory: data.join("mesh"), passphrase: Passphrase::default() }
    }

    /// Returns the path of the `mesh` directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    pub(crate) fn certificate(&self) -> PathBuf {
        self.directory.join("node.pem")
    }

    pub(crate) fn authorities(&self) -> PathBuf {
        self.directory.join("authorities.pem")
    }

    pub(crate) fn closed(&self) -> PathBuf {
        self.directory.join("closed")
    }

    pub(super) fn tickets(&self) -> PathBuf {
        self.directory.join("tickets.json")
    }

    pub(super) fn latest_issue(&self) -> PathBuf {
        self.directory.join("issued")
    }

    fn realm_key_file(&self) -> PathBuf {
        self.directory.join("realm.keys")
    }

    fn ticket(&self) -> PathBuf {
        self.directory.join("ticket")
    }

    fn superseded(&self) -> PathBuf {
        self.directory.join("superseded")
    }

    pub(super) fn backed_up(&self) -> PathBuf {
        self.directory.join("backed-up")
    }

    pub(super) fn restored(&self) -> PathBuf {
        self.directory.join("restored")
    }

    pub(super) fn rebuilt(&self) -> PathBuf {
        self.directory.join("rebuilt")
    }

    pub(super) fn key(&self) -> PathBuf {
        self.directory.join("authority.key")
    }

    fn old_key(&self) -> PathBuf {
        self.directory.join("authority.old.key")
    }

    /// Returns whether the node has a certificate from its mesh.
    ///
    /// Also returns `true` if the directory is inaccessible, as it may be after
    /// `sudo macula_ctl mesh create`. The node then fails to load its certificate instead of starting in an
    /// open mesh.
    pub fn is_member(&self) -> bool {
        MirroredFile::new(self.certificate()).exists()
    }

    /// Restores the node's certificate and the authorities from their copies if they are damaged or missing. Without a
    /// usable copy, loading them fails later.
    pub fn repair(&self) {
        let check = |content: &[u8]| match Trust::authority_from_pem(content, &[]) {
            Ok(Trust::Authority { roots, .. }) if roots.iter().all(|it| certificate_key(it).is_some()) => {
                Ok(())
            }
            _ => Err("it has no valid certificate".to_owned()),
        };
        for path in [self.certificate(), self.authorities()] {
            let _ = MirroredFile::new(path).load(check);
        }
    }

    /// Returns whether the mesh was closed when this node last saved its state.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed().try_exists().unwrap_or(true)
    }

    /// Returns the name of the mesh that the node belongs to, or `None` if it has not enrolled.
    pub fn mesh_name(&self) -> Result<Option<String>, MeshError> {
        if !self.is_member() {
            return Ok(None);
        }
        Ok(Some(self.known_authorities()?.last().map(certificate_name).unwrap_or_default()))
    }

    /// Writes the files of a closed mesh whose first member is `own`, for a node that is not running.
    ///
    /// The caller must have checked that the node is not a [member](Self::is_member) of a mesh yet.
    pub fn create_mesh(
        &self,
        own: &Identity,
        authority: &Authority,
        realms: Vec<Realm>,
        lifetime: Duration,
    ) -> Result<(), MeshError> {
        let now = SystemClock::default().unix();
        self.enrol(&first_member(own, authority, realms, true, now, lifetime)?, None)
    }

    /// Saves an enrolment. The certificate is written after the files it depends on, so a crash cannot leave
    /// a partial membership.
    pub(super) fn enrol(&self, enrolled: &Enrolled, ticket: Option<NodeId>) -> Result<(), MeshError> {
        create_adopted(&self.directory).map_err(MeshError::file(&self.directory))?;
        if let Some(authority) = &enrolled.authority {
            self.renew_authority(authority)?;
        }
        self.add_authorities(&enrolled.authorities)?;
        self.set_closed(enrolled.is_closed)?;
        if !enrolled.realm_keys.realms.is_empty() {
            let mut keys = if self.is_member() { self.realm_keys() } else { KeyRing::default() };
            keys.renew(enrolled.realm_keys.clone());
            write(&self.realm_key_file(), keys.to_text().as_bytes())?;
        }
        let certify = || self.save_certificate(&enrolled.own);
        let Some(ticket) = ticket else { return certify() };
        if let Some(earlier) = self.used_ticket() {
            self.supersede_ticket(earlier)?;
        }
        let record_ticket = || write(&self.ticket(), format!("{ticket}\n").as_bytes());
        if self.is_member() {
            // Record the ticket last, so that enrolment is retried if saving the certificate fails.
            certify().and_then(|()| record_ticket())
        } else {
            // Enrolment is always retried without a certificate. A certificate without a recorded ticket would make each
            // start wait for the issuer.
            record_ticket().and_then(|()| certify())
        }
    }

    /// Loads the realm keys. A damaged file yields an empty key ring, which triggers a certificate renewal.
    pub(super) fn realm_keys(&self) -> KeyRing {
        let read = |text: &[u8]| {
            std::str::from_utf8(text).ok().and_then(KeyRing::from_text).ok_or("not a realm key file")
        };
        load_or_quarantine(&self.realm_key_file(), "realm keys", REALM_KEYS_BYTES_MAX, read)
            .unwrap_or_default()
    }

    pub(super) fn save_certificate(&self, own: &Identity) -> Result<(), MeshError> {
        write_mirrored(&self.certificate(), &own.chain_pem())
    }

    /// Returns the id of the ticket that the node enrolled with, if any.
    pub fn used_ticket(&self) -> Option<NodeId> {
        fs::read_to_string(self.ticket()).ok()?.trim().parse().ok()
    }

    /// Returns whether the node has enrolled with the ticket `id`, or with a later one in its place.
    pub fn is_ticket_spent(&self, id: NodeId) -> bool {
        self.used_ticket() == Some(id) || self.superseded_tickets().contains(&id.to_string())
    }

    pub(super) fn supersede_ticket(&self, id: NodeId) -> Result<(), MeshError> {
        write(&self.superseded(), format!("{id}\n{}", self.superseded_tickets()).as_bytes())
    }

    /// Reads the list of earlier tickets. Its loss is harmless, because their issuers refuse them too.
    fn superseded_tickets(&self) -> String {
        fs::read_to_string(self.superseded()).unwrap_or_default()
    }

    /// Appends the authorities that are not saved yet. The last one in the file is the newest.
    pub(super) fn add_authorities(&self, authorities: &[CertificateDer<'static>]) -> Result<(), MeshError> {
        let mut all = if self.is_member() { self.known_authorities()? } else { Vec::new() };
        let known = all.len();
        for authority in authorities {
            if !all.contains(authority) {
                all.push(authority.clone());
            }
        }
        if all.len() > known { write_mirrored(&self.authorities(), &certificates_pem(&all)) } else { Ok(()) }
    }

    pub(super) fn known_authorities(&self) -> Result<Vec<CertificateDer<'static>>, MeshError> {
        let path = self.authorities();
        let content = fs::read(&path).map_err(MeshError::file(&path))?;
        match Trust::authority_from_pem(&content, &[]).map_err(|error| MeshError::content(&path, &error))? {
            Trust::Authority { roots, .. } => Ok(roots),
            _ => Ok(Vec::new()),
        }
    }

    pub(super) fn set_closed(&self, is_closed: bool) -> Result<(), MeshError> {
        let path = self.closed();
        match (is_closed, self.is_closed()) {
            (true, false) => write(&path, b""),
            (false, true) => remove(&path),
            _ => Ok(()),
        }
    }

    /// Loads the authority's keys, if present. If a passphrase is set and the current key is stored
    /// unencrypted, rewrites it encrypted.
    ///
    /// # Errors
    /// [`MeshError::Locked`] if the key is encrypted and no passphrase is set.
    pub(super) fn keys(&self) -> Result<Option<Keys>, MeshError> {
        let Some((current, is_encrypted)) = self.read_authority(&self.key())? else { return Ok(None) };
        let former = self.read_authority(&self.old_key())?.map(|(former, _)| former);
        if !is_encrypted && self.passphrase.get().is_some() {
            self.save_authority(&current)?;
        }
        Ok(Some(Keys { current, former }))
    }

    /// Sets the passphrase for authority keys that are written from now on.
    pub fn set_passphrase(&self, passphrase: Option<&str>) {
        self.passphrase.set(passphrase);
    }

    /// Like [`keys`](Self::keys), but tries `passphrase` and remembers it if it is correct.
    pub(super) fn unlock(&self, passphrase: &str) -> Result<Option<Keys>, MeshError> {
        self.passphrase.set(Some(passphrase));
        self.keys().inspect_err(|_| self.passphrase.set(None))
    }

    /// Rewrites the authority's key files encrypted with `passphrase`, or unencrypted if it is `None`.
    pub(super) fn protect(&self, authority: &Authority, passphrase: Option<&str>) -> Result<(), MeshError> {
        let former = self.read_authority(&self.old_key())?;
        self.passphrase.set(passphrase);
        if let Some((former, _)) = former {
            self.rewrite_former(&former)?;
        }
        self.save_authority(authority)
    }

    /// Returns whether an authority key exists, even if it is locked.
    pub(super) fn has_key(&self) -> bool {
        self.key().exists()
    }

    fn read_authority(&self, path: &Path) -> Result<Option<(Authority, bool)>, MeshError> {
        let content = match fs::read(path) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(MeshError::file(path)(error)),
        };
        let is_encrypted = is_encrypted(&String::from_utf8_lossy(&content));
        let authority = match self.passphrase.get().filter(|_| is_encrypted) {
            Some(passphrase) => Authority::from_pem_with(&content, &content, &passphrase),
            None if is_encrypted => return Err(MeshError::Locked),
            None => Authority::from_pem(&content, &content),
        };
        let is_mistyped = matches!(authority, Err(AuthorityError::Content(CredentialError::Passphrase)));
        let failure =
            |error| if is_mistyped { MeshError::from(error) } else { MeshError::content(path, &error) };
        Ok(Some((authority.map_err(failure)?, is_encrypted)))
    }

    pub(super) fn save_authority(&self, authority: &Authority) -> Result<(), MeshError> {
        write(&self.key(), self.passphrase.encode(authority).as_bytes())
    }

    /// Saves an authority key that was delivered with a certificate. If it replaces a different key, the old
    /// key is retained, because new members need the realm keys derived from both.
    fn renew_authority(&self, authority: &Authority) -> Result<(), MeshError> {
        let path = self.key();
        match fs::read(&path) {
            Ok(former) if self.is_member() && !former.starts_with(authority.certificate_pem().as_bytes()) => {
                write(&self.old_key(), &former)?;
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(MeshError::file(&path)(error)),
        }
        self.save_authority(authority)
    }

    /// Rewrites the previous authority's key with the current passphrase. Preserves the file's modification
    /// time, which records the date of the rotation.
    fn rewrite_former(&self, former: &Authority) -> Result<(), MeshError> {
        let path = self.old_key();
        let replaced_at = self.replaced_at();
        write(&path, self.passphrase.encode(former).as_bytes())?;
        replaced_at.map_or(Ok(()), |at| self.set_replaced_at(at))
    }

    /// Sets the recorded date of the last rotation.
    pub(super) fn set_replaced_at(&self, replaced_at: SystemTime) -> Result<(), MeshError> {
        let path = self.old_key();
        let dated =
            fs::File::options().write(true).open(&path).and_then(|file| file.set_modified(replaced_at));
        dated.map_err(MeshError::file(&path))
    }

    /// Installs `new` as the authority, and retains `old` so that it can endorse its successor until it is
    /// retired.
    pub(super) fn replace_authority(&self, old: &Authority, new: &Authority) -> Result<(), MeshError> {
        write(&self.old_key(), self.passphrase.encode(old).as_bytes())?;
        self.save_authority(new)
    }

    pub(super) fn forget_old_authority(&self) -> Result<(), MeshError> {
        remove(&self.old_key())
    }

    /// Removes all authority keys.
    pub(super) fn forget_authorities(&self) -> Result<(), MeshError> {
        self.forget_old_authority()?;
        remove(&self.key())
    }

    /// Returns when the authority was last replaced, if the previous key still exists.
    pub(super) fn replaced_at(&self) -> Option<SystemTime> {
        fs::metadata(self.old_key()).ok()?.modified().ok()
    }
}

/// Encodes the certificate and the key as one PEM document, which is also the backup format.
pub(super) fn authority_pem(authority: &Authority) -> String {
    format!("{}{}", authority.certificate_pem(), authority.key_pem())
}

fn write(path: &Path, content: &[u8]) -> Result<(), MeshError> {
    replace_own(path, content).map_err(MeshError::file(path))
}

fn write_mirrored(path: &Path, pem: &str) -> Result<(), MeshError> {
    MirroredFile::new(path).write(pem.as_bytes()).map_err(MeshError::file(path))
}

fn remove(path: &Path) -> Result<(), MeshError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(MeshError::file(path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Signer as _, UnixMillis};
    use macula_transport::Claims;

    use super::*;

    fn home() -> Claims {
        Claims { realms: Some(vec![Realm::default()]), ..Claims::default() }
    }

    fn enrolled(authority: &Authority) -> Enrolled {
        let own = Identity::generate();
        let certificate = authority.certify(
            &own.secret().public_key(),
            &home(),
            UnixMillis(0),
            UnixMillis(4_000_000_000_000),
        );
        Enrolled {
            own: Identity::with_chain(own.secret().clone(), vec![certificate.unwrap()]).unwrap(),
            authorities: vec![authority.certificate().clone()],
            is_closed: true,
            authority: Some(authority.clone()),
            realm_keys: IssuedKeys::of(&home(), &[(authority, 0)]),
        }
    }

    #[test]
    fn enrolment_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let stored = || files.keys().unwrap().map(|keys| (keys.current.id(), keys.former.map(|it| it.id())));
        assert!(!files.is_member() && !files.is_closed() && stored().is_none());
        let authority = Authority::generate("home");
        let ticket = NodeId::from_bytes([7; 32]);
        let enrolled = enrolled(&authority);
        files.enrol(&enrolled, Some(ticket)).unwrap();
        assert!(files.is_member() && files.is_closed());
        assert_eq!(files.used_ticket(), Some(ticket));
        assert_eq!(stored(), Some((authority.id(), None)));
        assert_eq!(files.known_authorities().unwrap(), enrolled.authorities);
        assert_eq!(files.realm_keys().to_text().lines().count(), 2);

        let next = Authority::generate("home");
        files.replace_authority(&authority, &next).unwrap();
        files.add_authorities(&[next.certificate().clone(), authority.certificate().clone()]).unwrap();
        assert_eq!(files.known_authorities().unwrap().last(), Some(next.certificate()));
        assert_eq!(stored(), Some((next.id(), Some(authority.id()))));
        files.forget_old_authority().unwrap();
        files.set_closed(false).unwrap();
        assert_eq!(stored(), Some((next.id(), None)));
        assert!(!files.is_closed());
    }

    #[test]
    fn new_key_retains_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let [first, next] = ["home"; 2].map(Authority::generate);
        for authority in [&first, &next, &next] {
            files.enrol(&enrolled(authority), None).unwrap();
        }
        let keys = files.keys().unwrap().unwrap();
        assert_eq!((keys.current.id(), keys.former.map(|it| it.id())), (next.id(), Some(first.id())));
    }

    #[test]
    fn encrypted_key_needs_its_passphrase() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let former = Authority::generate("home");
        let authority = Authority::generate("home");
        files.enrol(&enrolled(&former), None).unwrap();
        files.replace_authority(&former, &authority).unwrap();
        let replaced_at = files.replaced_at();
        files.protect(&authority, Some("secret")).unwrap();
        assert_eq!(files.replaced_at(), replaced_at);

        let restarted = MeshFiles::of(dir.path());
        assert!(matches!(restarted.keys(), Err(MeshError::Locked)) && restarted.has_key());
        assert!(restarted.unlock("guess").is_err());
        assert!(matches!(restarted.keys(), Err(MeshError::Locked)), "a wrong passphrase is not remembered");
        let keys = restarted.unlock("secret").unwrap().unwrap();
        assert_eq!((keys.current.id(), keys.former.map(|it| it.id())), (authority.id(), Some(former.id())));
        restarted.protect(&authority, None).unwrap();
        assert!(MeshFiles::of(dir.path()).keys().is_ok());
    }

    #[test]
    fn interrupted_enrolment_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let first = Authority::generate("first");
        let second = Authority::generate("second");
        files.enrol(&enrolled(&first), None).unwrap();
        for name in ["node.pem", "node.pem.copy"] {
            fs::remove_file(files.directory().join(name)).unwrap();
        }
        files.enrol(&enrolled(&second), None).unwrap();
        assert_eq!(files.known_authorities().unwrap(), [second.certificate().clone()]);
    }

    #[test]
    fn a_node_is_no_member_until_its_first_ticket_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let enrolled = enrolled(&Authority::generate("home"));
        let ticket = NodeId::from_bytes([1; 32]);
        fs::create_dir_all(files.ticket()).unwrap();
        assert!(files.enrol(&enrolled, Some(ticket)).is_err());
        assert!(!files.is_member());
        fs::remove_dir(files.ticket()).unwrap();
        files.enrol(&enrolled, Some(ticket)).unwrap();
        assert!(files.is_member() && files.is_ticket_spent(ticket));
    }

    #[test]
    fn a_later_ticket_is_recorded_after_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        let authority = Authority::generate("home");
        let [first, second] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
        files.enrol(&enrolled(&authority), Some(first)).unwrap();
        fs::remove_file(files.certificate()).unwrap();
        fs::create_dir(files.certificate()).unwrap();
        assert!(files.enrol(&enrolled(&authority), Some(second)).is_err());
        assert_eq!(files.used_ticket(), Some(first));
    }

    #[cfg(unix)]
    #[test]
    fn inaccessible_directory_counts_as_closed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("mesh"), "").unwrap();
        let files = MeshFiles::of(dir.path());
        assert!(files.is_member() && files.is_closed());
    }

    #[cfg(unix)]
    #[test]
    fn files_are_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        files.enrol(&enrolled(&Authority::generate("home")), None).unwrap();
        for entry in fs::read_dir(files.directory()).unwrap() {
            let entry = entry.unwrap();
            assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o077, 0, "{:?}", entry.path());
        }
    }
}
