//! The realms and roles that a certificate grants to a node.
//!
//! Claims are encoded as URIs in the subject alternative names (RFC 5280 §4.2.1.6), so OpenSSL can write them
//! too: `subjectAltName=URI:macula:realm:home,URI:macula:role:sensor`.

use macula_proto::Realm;
use macula_proto::limits::REALMS_MAX;
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

const REALM: &str = "macula:realm:";
const ROLE: &str = "macula:role:";
/// Maximum length of a role name, in bytes.
const ROLE_BYTES_MAX: usize = 63;
/// Maximum number of roles per node.
const ROLES_MAX: usize = 64;

/// The realms and roles in a certificate. They are only meaningful if the certificate chains to a trusted
/// authority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// The 1 to 64 realms that the node may join. With `None`, the node may join any realm that it announces.
    pub realms: Option<Vec<Realm>>,
    /// Up to 64 roles that policies can refer to. Each name has 1 to 63 bytes of `[A-Za-z0-9._-]`.
    pub roles: Vec<String>,
}

/// Errors from validating [`Claims`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClaimsError {
    /// The list of realms is empty or too long.
    #[error("a certificate's realm list must have 1 to {REALMS_MAX} entries, found {0}")]
    Realms(usize),
    /// There are too many roles.
    #[error("a certificate can have at most {ROLES_MAX} roles, found {0}")]
    Roles(usize),
    /// A role name is invalid.
    #[error("role `{}`: the name must have 1 to {ROLE_BYTES_MAX} bytes of A-Z, a-z, 0-9, `.`, `_` and `-`", .0.escape_debug())]
    Role(String),
}

impl Claims {
    /// Reads the claims of a certificate, or returns `None` if it cannot be parsed. Invalid realm and role
    /// names are skipped.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let mut claims = Self::default();
        for name in certificate.valid_uri_names() {
            if let Some(realm) = name.strip_prefix(REALM) {
                // Create the list even if the name is invalid, because `None` would allow all realms.
                claims.realms.get_or_insert_default().extend(realm.parse::<Realm>().ok());
            } else if let Some(role) = name.strip_prefix(ROLE).filter(|role| is_role(role)) {
                claims.roles.push(role.to_owned());
            }
        }
        Some(claims)
    }

    /// Returns whether the claims allow the node to join `realm`.
    pub fn is_in(&self, realm: &Realm) -> bool {
        self.realms.as_ref().is_none_or(|realms| realms.contains(realm))
    }

    /// Checks that the claims can be written into a certificate.
    ///
    /// # Errors
    /// Returns the first limit that is violated.
    pub fn check(&self) -> Result<(), ClaimsError> {
        let realms = self.realms.as_ref().map_or(1, Vec::len);
        if !(1..=REALMS_MAX).contains(&realms) {
            return Err(ClaimsError::Realms(realms));
        }
        if self.roles.len() > ROLES_MAX {
            return Err(ClaimsError::Roles(self.roles.len()));
        }
        match self.roles.iter().find(|role| !is_role(role)) {
            Some(role) => Err(ClaimsError::Role(role.clone())),
            None => Ok(()),
        }
    }

    /// Returns the claims as subject alternative name URIs.
    pub(crate) fn uris(&self) -> impl Iterator<Item = String> {
        let realms = self.realms.iter().flatten().map(|realm| format!("{REALM}{realm}"));
        realms.chain(self.roles.iter().map(|role| format!("{ROLE}{role}")))
    }
}

fn is_role(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=ROLE_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed)
}
