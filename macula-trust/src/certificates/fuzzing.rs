//! Fuzzing entry points for the enrolment decoders.

use macula_proto::Frame;

use super::Refused;
use super::invitation_store::{decode, encode};

/// Checks that a ticket file survives a round trip.
pub fn tickets_file(input: &[u8]) -> bool {
    let Ok(tickets) = decode(input) else { return false };
    assert_eq!(decode(&encode(&tickets).expect("encoding in memory cannot fail")), Ok(tickets));
    true
}

/// Checks that a decoded refusal contains no control characters.
pub fn certified(frame: &Frame) -> bool {
    let Some(refused) = frame.header().ok().as_ref().and_then(Refused::from_wire) else { return false };
    assert!(!refused.to_string().contains(char::is_control), "{refused:?}");
    true
}
