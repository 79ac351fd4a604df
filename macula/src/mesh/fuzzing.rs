//! The decoders of enrolment, as fuzzing calls them.

use macula_proto::Frame;

use super::Refused;
use super::invitations::{read, written};

/// The file of an issuer's tickets is the same after it is written and read again.
pub fn tickets_file(input: &[u8]) -> bool {
    let Ok(tickets) = read(input) else { return false };
    assert_eq!(read(&written(&tickets).expect("it is in memory")), Ok(tickets));
    true
}

/// An issuer's refusal is shown without control characters.
pub fn certified(frame: &Frame) -> bool {
    let Some(refused) = frame.header().ok().as_ref().and_then(Refused::from_wire) else { return false };
    assert!(!refused.to_string().contains(char::is_control), "{refused:?}");
    true
}
