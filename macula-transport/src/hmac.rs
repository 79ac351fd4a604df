//! HMAC-SHA-256 (RFC 2104), using the same crypto library as TLS.

#[cfg(feature = "aws-lc-rs")]
use aws_lc_rs::hmac;
#[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
use ring::hmac;

/// An HMAC-SHA-256 key.
pub(crate) struct MacKey(hmac::Key);

impl MacKey {
    pub(crate) fn new(key: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Computes the tag of the concatenation of `parts`.
    pub(crate) fn mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0);
        for part in parts {
            context.update(part);
        }
        context.sign().as_ref().try_into().expect("an HMAC-SHA-256 tag has 32 bytes")
    }

    /// Checks the tag of `message` in constant time.
    pub(crate) fn verify(&self, message: &[u8], tag: &[u8]) -> bool {
        hmac::verify(&self.0, message, tag).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc_4231_test_case_2() {
        let mac = MacKey::new(b"Jefe").mac(&[b"what do ya want ", b"for nothing?"]);
        let hex = data_encoding::HEXLOWER.encode(&mac);
        assert_eq!(hex, "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
    }
}
