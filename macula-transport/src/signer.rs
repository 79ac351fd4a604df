//! Signs with a node's key through the TLS provider, whose Ed25519 is optimised for the CPU.

use macula_proto::{Domain, PublicKey, SecretKey, Signature, Signer};
use rustls::SignatureScheme;
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::quic::crypto::provider;

/// A key that the TLS provider has loaded. Ed25519 is deterministic, so its signatures equal those of the
/// [`SecretKey`].
pub(crate) struct ProviderSigner {
    public_key: PublicKey,
    signer: Box<dyn rustls::sign::Signer>,
}

impl ProviderSigner {
    /// Returns `None` if the provider does not support Ed25519.
    pub(crate) fn new(secret: &SecretKey) -> Option<Self> {
        let der = PrivatePkcs8KeyDer::from(secret.to_pkcs8());
        let key = provider().key_provider.load_private_key(der.into()).ok()?;
        let signer = key.choose_scheme(&[SignatureScheme::ED25519])?;
        Some(Self { public_key: secret.public_key(), signer })
    }
}

impl Signer for ProviderSigner {
    fn public_key(&self) -> PublicKey {
        self.public_key
    }

    fn sign(&self, domain: Domain, bytes: &[u8]) -> Signature {
        let signature = self.signer.sign(&domain.message(bytes)).expect("Ed25519 can sign any message");
        Signature::from_bytes(signature.try_into().expect("Ed25519 signatures are 64 bytes long"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_equal_those_of_the_secret_key() {
        let secret = SecretKey::from_seed([7; 32]);
        let signer = ProviderSigner::new(&secret).unwrap();
        assert_eq!(signer.public_key(), secret.public_key());
        for bytes in [&b""[..], b"21.5", &[0xFF; 1_000]] {
            assert_eq!(signer.sign(Domain::RETAINED, bytes), secret.sign(Domain::RETAINED, bytes));
        }
    }
}
