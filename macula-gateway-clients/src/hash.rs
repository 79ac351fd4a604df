//! A short hash that is the same on all gateways.

use sha2::{Digest as _, Sha256};

/// Returns the first 8 bytes of the SHA-256 of `parts`.
pub fn hash(parts: &[&[u8]]) -> u64 {
    let digest = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    digest[..8].iter().fold(0, |key, byte| key << 8 | u64::from(*byte))
}
