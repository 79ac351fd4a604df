//! The decoders of notices, as fuzzing calls them.

use macula_proto::{SecretKey, wire};
use sha2::{Digest as _, Sha256};

use super::Notice;
use super::file::notices_in;
use super::notice::Content;
use super::statement::Said;

/// The file of notices, which gets a checksum that matches. Each notice has one encoding.
pub fn notices_file(input: &[u8]) -> bool {
    let Ok(notices) = notices_in(&[input, &Sha256::digest(input)].concat()) else { return false };
    for notice in notices {
        assert!(notice.content().is_ok());
        assert_eq!(Notice::from_frame(notice.frame()).ok(), Some(notice));
    }
    true
}

/// An authority's statement is the same after `key` has signed it again.
pub fn statement(signed: &wire::Signed, key: &SecretKey) -> bool {
    let Ok(said) = Said::open(signed) else { return false };
    if let Ok(Content::Statement(signed)) =
        Notice::statement(key, said.at, &said.statement).and_then(|notice| notice.content())
    {
        let again = Said::open(&signed).expect("it was read before");
        assert_eq!(again.statement.to_wire(again.at), said.statement.to_wire(said.at));
    }
    true
}
