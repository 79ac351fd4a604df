//! Fuzzing entry points for the gossip decoders.

use macula_proto::{SecretKey, wire};
use sha2::{Digest as _, Sha256};

use super::Notice;
use super::file::decode;
use super::notice::Content;
use super::statement::SignedStatement;

/// Decodes a notice file after appending a valid checksum, and checks that each notice has a canonical
/// encoding.
pub fn notices_file(input: &[u8]) -> bool {
    let Ok(notices) = decode(&[input, &Sha256::digest(input)].concat()) else { return false };
    for notice in notices {
        assert!(notice.content().is_ok());
        assert_eq!(Notice::from_frame(notice.frame()).ok(), Some(notice));
    }
    true
}

/// Checks that a statement is unchanged after it is signed again with `key`.
pub fn statement(envelope: &wire::Signed, key: &SecretKey) -> bool {
    let Ok(signed) = SignedStatement::open(envelope) else { return false };
    if let Ok(Content::Statement(resigned)) =
        Notice::statement(key, signed.at, &signed.statement).and_then(|notice| notice.content())
    {
        let again = SignedStatement::open(&resigned).expect("the statement was just signed");
        assert_eq!(again.statement.to_wire(again.at), signed.statement.to_wire(signed.at));
    }
    true
}
