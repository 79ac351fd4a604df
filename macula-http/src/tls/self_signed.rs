//! The certificates that a node generates for listeners that have none configured.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::encoding::{AsDer as _, Pkcs8V1Der};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair,
};
use macula::Node;
use macula::config::tls_files::{certificates_pem, certified_key, private_key_pem};
use macula::data_dir::file::replace_own;
use parking_lot::Mutex;
use rcgen::{
    CertificateParams, DnType, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256, PublicKeyData, SerialNumber,
    SignatureAlgorithm, SigningKey, date_time_ymd,
};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

/// Validity period of a generated certificate. Browsers reject longer ones.
const LIFETIME: Duration = Duration::from_secs(825 * 86_400);

/// Age at which a generated certificate is replaced the next time it is loaded.
const AGE_MAX: Duration = Duration::from_secs(600 * 86_400);

/// Serializes certificate generation, because all listeners of a node share the files. Each [`KeyType`] has
/// its own lock, so that a slow RSA key does not delay other handshakes.
static GENERATION_LOCKS: [Mutex<()>; 2] = [Mutex::new(()), Mutex::new(())];

/// The algorithm of a generated certificate's key.
#[derive(Clone, Copy)]
pub(super) enum KeyType {
    Ecdsa,
    /// Generating such a key takes seconds on a small machine.
    Rsa,
}

/// Loads the node's self-signed certificate, or generates one.
pub(super) fn certificate(
    node: &Node,
    key_type: KeyType,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let _one_at_a_time = GENERATION_LOCKS[key_type as usize].lock();
    let file_name = match key_type {
        KeyType::Ecdsa => "https.pem",
        KeyType::Rsa => "https-rsa.pem",
    };
    let stored_path = node.operator().data_dir().map(|directory| directory.join(file_name));
    let is_fresh = |path: &&PathBuf| {
        let made = fs::metadata(path).and_then(|file| file.modified());
        made.is_ok_and(|made| made.elapsed().unwrap_or_default() < AGE_MAX)
    };
    let names = names(node);
    // Regenerate the certificate if it is too old, is corrupt or does not cover every name.
    let known = stored_path.as_ref().filter(is_fresh).and_then(|path| certified_key(path, path).ok());
    if let Some(known) = known.filter(|known| covers(known, &names)) {
        return Ok(known);
    }
    // Reuse the previous key, because devices and gateways in other meshes may have pinned it.
    let key = stored_path.as_deref().and_then(|path| Key::stored(path, key_type));
    let key = key.map_or_else(|| Key::generate(key_type), Ok).map_err(|_| "a TLS key cannot be generated")?;
    let chain = vec![generate_certificate(node, names, &key).map_err(|error| error.to_string())?];
    let key = key.to_der().map_err(|_| "the TLS key cannot be encoded")?;
    if let Some(path) = &stored_path {
        let text = format!("{}{}", certificates_pem(&chain), private_key_pem(&key));
        if let Err(error) = replace_own(path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "could not save the self-signed HTTPS certificate; it will change at the next start");
        }
    }
    CertifiedKey::from_der(chain, key.into(), provider).map_err(|error| error.to_string())
}

/// Returns the host names and addresses that the generated certificate must cover.
fn names(node: &Node) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".into(), "::1".into()];
    names.extend(node.operator().config().admin.http_names.iter().cloned());
    names.extend(node.operator().contact().addrs.iter().map(|addr| addr.ip().to_string()));
    names.sort_unstable();
    names.dedup();
    names
}

fn covers(certificate: &CertifiedKey, names: &[String]) -> bool {
    let certificate = certificate.end_entity_cert().and_then(ParsedCertificate::try_from);
    certificate.is_ok_and(|certificate| {
        let lacks = |name: &String| {
            ServerName::try_from(&**name).is_ok_and(|name| verify_server_name(&certificate, &name).is_err())
        };
        !names.iter().any(lacks)
    })
}

fn generate_certificate(
    node: &Node,
    names: Vec<String>,
    key: &Key,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    // A client that trusts both certificates looks them up by subject.
    let suffix = if matches!(key, Key::Rsa(_)) { " (RSA)" } else { "" };
    params.distinguished_name.push(DnType::CommonName, format!("Macula node {}{suffix}", node.name()));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let yesterday = now.saturating_sub(Duration::from_secs(86_400));
    params.not_before = date_time_ymd(1970, 1, 1) + yesterday;
    params.not_after = date_time_ymd(1970, 1, 1) + yesterday + LIFETIME;
    let mut serial: [u8; 16] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from(serial.to_vec()));
    Ok(params.self_signed(key)?.der().clone())
}

/// A private key that implements rcgen's signing traits.
enum Key {
    Ecdsa(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl Key {
    fn generate(key_type: KeyType) -> Result<Self, Unspecified> {
        match key_type {
            KeyType::Ecdsa => EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).map(Self::Ecdsa),
            // Small devices lack the memory for larger keys.
            KeyType::Rsa => RsaKeyPair::generate(KeySize::Rsa2048).map(Self::Rsa),
        }
    }

    /// Returns the key of the previously generated certificate, unless it is missing or corrupt.
    fn stored(path: &Path, key_type: KeyType) -> Option<Self> {
        let key = PrivateKeyDer::from_pem_file(path).ok()?;
        let der = key.secret_der();
        match key_type {
            KeyType::Ecdsa => {
                EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der).ok().map(Self::Ecdsa)
            }
            KeyType::Rsa => RsaKeyPair::from_pkcs8(der).ok().map(Self::Rsa),
        }
    }

    fn to_der(&self) -> Result<PrivatePkcs8KeyDer<'static>, Unspecified> {
        let secret: Vec<u8> = match self {
            Self::Ecdsa(key) => key.to_pkcs8v1()?.as_ref().to_vec(),
            Self::Rsa(key) => {
                let der: Pkcs8V1Der<'static> = key.as_der()?;
                der.as_ref().to_vec()
            }
        };
        Ok(secret.into())
    }
}

impl PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        match self {
            Self::Ecdsa(key) => key.public_key().as_ref(),
            Self::Rsa(key) => key.public_key().as_ref(),
        }
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self {
            Self::Ecdsa(_) => &PKCS_ECDSA_P256_SHA256,
            Self::Rsa(_) => &PKCS_RSA_SHA256,
        }
    }
}

impl SigningKey for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let random = SystemRandom::new();
        let signature = match self {
            Self::Ecdsa(key) => key.sign(&random, message).map(|signature| signature.as_ref().to_vec()),
            Self::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature).map(|()| signature)
            }
        };
        signature.map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
