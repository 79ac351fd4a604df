//! Checks that each wire message round-trips through a frame, and that each accepted input has one canonical
//! encoding.

use bytes::Bytes;
use macula_proto::MessageError;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::schema::{self, MESSAGES, Shape};

/// Checks that re-encoding an accepted input a second time changes nothing. The first pass drops unknown
/// fields and normalises field order and varint lengths.
fn check_fixpoint(shape: &Shape, input: &[u8]) -> Result<(), MessageError> {
    let once = (shape.reencode)(Bytes::copy_from_slice(input))?;
    let twice = (shape.reencode_unlimited)(&once);
    assert_eq!(once, twice, "{} has no stable encoding for {input:02x?}", shape.name);
    Ok(())
}

proptest! {
    // On failure, the seed is printed. Save it as a regression case in `xtask/fuzz/cases`.
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_message_goes_through_a_frame(seed: u64, payload in vec(any::<u8>(), 0..300)) {
        for shape in MESSAGES {
            let message = schema::seeded_message(shape, seed);
            check_fixpoint(shape, &message).expect("a generated message is valid");
            (shape.through_frame)(message.into(), Bytes::from(payload.clone()));
        }
    }

    #[test]
    fn arbitrary_bytes_are_rejected_or_reencode_stably(input in vec(any::<u8>(), 0..200)) {
        for shape in MESSAGES {
            let _ = check_fixpoint(shape, &input);
        }
    }

    #[test]
    fn wrong_message_type_is_rejected_or_reencodes_stably(seed: u64, other in 0..MESSAGES.len()) {
        let message = schema::seeded_message(&MESSAGES[other], seed);
        for shape in MESSAGES {
            let _ = check_fixpoint(shape, &message);
        }
    }

    #[test]
    fn unknown_fields_change_nothing(seed: u64, unknown in vec(any::<u8>(), 0..50)) {
        for shape in MESSAGES {
            let known = schema::seeded_message(shape, seed);
            let mut extended = known.clone();
            schema::put_bytes(&mut extended, 1000, &unknown);
            let read = |message: Vec<u8>| (shape.reencode)(message.into()).expect("valid");
            prop_assert_eq!(read(extended), read(known), "{}", shape.name);
        }
    }
}
