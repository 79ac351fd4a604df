//! An aws-lc-rs TLS provider that takes its randomness from the operating system.
//!
//! aws-lc seeds its own random number generator from CPU jitter, which adds 45 ms to a process's first
//! connection. That is three quarters of the CPU time needed to start a node and join a mesh. This provider
//! does not use that generator in normal handshakes.

use std::fmt;

use aws_lc_rs::agreement::{self, PrivateKey, PublicKey, UnparsedPublicKey};
use rand::TryRng as _;
use rand::rngs::SysRng;
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup,
};
use rustls::{Error, NamedGroup, PeerMisbehaved};

/// Length of an X25519 private or public key.
const KEY_BYTES: usize = 32;

/// Returns the provider. Key exchange groups other than X25519 still use aws-lc's generator.
pub(super) fn provider() -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.secure_random = &System;
    for group in &mut provider.kx_groups {
        if group.name() == NamedGroup::X25519 {
            *group = &X25519;
        }
    }
    provider
}

#[derive(Debug)]
struct System;

impl SecureRandom for System {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        SysRng.try_fill_bytes(bytes).map_err(|_| GetRandomFailed)
    }
}

/// Diffie-Hellman over Curve25519 (RFC 7748).
#[derive(Debug)]
struct X25519;

impl SupportedKxGroup for X25519 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut seed = [0; KEY_BYTES];
        System.fill(&mut seed)?;
        // Any 32 bytes form a valid private key.
        let refused = |cause: &dyn fmt::Display| Error::General(format!("X25519: {cause}"));
        let private =
            PrivateKey::from_private_key(&agreement::X25519, &seed).map_err(|cause| refused(&cause))?;
        let public = private.compute_public_key().map_err(|cause| refused(&cause))?;
        Ok(Box::new(Exchange { private, public }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct Exchange {
    private: PrivateKey,
    public: PublicKey,
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let refused = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);
        // aws-lc-rs would also accept other key encodings, which TLS does not allow.
        if peer.len() != KEY_BYTES {
            return Err(refused);
        }
        let peer = UnparsedPublicKey::new(&agreement::X25519, peer);
        agreement::agree(&self.private, peer, refused, |secret| Ok(secret.into()))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_secret_matches_default_x25519() {
        let usual = rustls::crypto::aws_lc_rs::kx_group::X25519;
        for other in [&X25519 as &dyn SupportedKxGroup, usual] {
            let one = X25519.start().unwrap();
            let two = other.start().unwrap();
            let from_one = one.pub_key().to_vec();
            let from_two = two.pub_key().to_vec();
            assert_ne!(from_one, from_two);
            let one = one.complete(&from_two).unwrap();
            let two = two.complete(&from_one).unwrap();
            assert_eq!(one.secret_bytes(), two.secret_bytes());
        }
    }

    #[test]
    fn keys_of_another_length_or_without_a_secret_are_refused() {
        for bad in [&[][..], &[9; 31], &[9; 33], &[0; 32]] {
            let refused = X25519.start().unwrap().complete(bad).map(drop);
            assert_eq!(refused, Err(PeerMisbehaved::InvalidKeyShare.into()), "{bad:?}");
        }
    }
}
