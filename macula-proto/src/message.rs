//! Decoding of untrusted protobuf messages with bounded memory use.

use bytes::{Buf, Bytes};
use prost::Message;

use crate::limits::{MESSAGE_BYTES_PER_ELEMENT, MESSAGE_ELEMENTS_FREE};

/// An error from decoding a protobuf message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// The bytes are not valid protobuf for this message type.
    #[error("invalid message: {0}")]
    Decode(prost::DecodeError),
    /// The message has too many fields for its size.
    #[error("{elements} fields in a message of {message_bytes} bytes")]
    TooManyElements {
        /// Number of length-delimited fields at the top level.
        elements: usize,
        /// Size of the message in bytes.
        message_bytes: usize,
    },
}

crate::from_causes!(MessageError: Decode(prost::DecodeError));

/// Decodes an untrusted message, such as a frame header, a signed body or a record value. Unknown fields are
/// skipped.
///
/// Memory use is bounded as described at [`DECODED_BYTES_PER_BYTE`](crate::limits::DECODED_BYTES_PER_BYTE).
/// Nesting deeper than 100 levels is rejected.
///
/// ```
/// use macula_proto::{decode, wire};
/// use prost::Message;
///
/// let lane = wire::LaneOpen { lane: 7 };
/// assert_eq!(decode::<wire::LaneOpen>(lane.encode_to_vec().into())?, lane);
/// # Ok::<(), macula_proto::MessageError>(())
/// ```
///
/// # Errors
/// Returns [`MessageError::TooManyElements`] before allocating anything, or [`MessageError::Decode`] if the
/// bytes are not a valid `M`.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, MessageError> {
    // An element takes at least two bytes, so the headers of most frames cannot have too many.
    let elements = if message.len() < 2 * MESSAGE_ELEMENTS_FREE { 0 } else { count_elements(&message) };
    if elements > MESSAGE_ELEMENTS_FREE + message.len() / MESSAGE_BYTES_PER_ELEMENT {
        return Err(MessageError::TooManyElements { elements, message_bytes: message.len() });
    }
    Ok(M::decode(message)?)
}

/// Counts the top-level length-delimited fields of a protobuf message without allocating. The top level is
/// sufficient because nested messages have no repeated fields, which `tests/proto_rules.rs` enforces.
///
/// Fields inside a protobuf group count as top-level fields, because the decoder skips the group and
/// continues after it. Counting stops at malformed input, which the decoder then reports.
fn count_elements(mut message: &[u8]) -> usize {
    const VARINT: u64 = 0;
    const FIXED64: u64 = 1;
    const LENGTH_DELIMITED: u64 = 2;
    const GROUP_START: u64 = 3;
    const GROUP_END: u64 = 4;
    const FIXED32: u64 = 5;
    let mut elements = 0;
    // Check for the end first, because `decode_varint` would allocate an error there.
    while !message.is_empty()
        && let Ok(key) = prost::encoding::decode_varint(&mut message)
    {
        let skip = match key & 7 {
            VARINT => prost::encoding::decode_varint(&mut message).map(|_| 0),
            FIXED64 => Ok(8),
            LENGTH_DELIMITED => {
                elements += 1;
                prost::encoding::decode_varint(&mut message)
            }
            GROUP_START | GROUP_END => Ok(0),
            FIXED32 => Ok(4),
            _ => break,
        };
        match skip {
            Ok(bytes) if bytes <= message.len() as u64 => message.advance(bytes as usize),
            _ => break,
        }
    }
    elements
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::HelloBody;

    fn hello(realms: usize) -> Vec<u8> {
        HelloBody { realms: vec!["r".into(); realms], ..HelloBody::default() }.encode_to_vec()
    }

    #[test]
    fn element_limit_depends_on_message_size() {
        assert_eq!(decode::<HelloBody>(hello(256).into()).map(|hello| hello.realms.len()), Ok(256));
        let refused = decode::<HelloBody>(hello(1000).into());
        assert_eq!(refused, Err(MessageError::TooManyElements { elements: 1000, message_bytes: 3000 }));
    }

    #[test]
    fn fields_after_a_group_are_counted() {
        const GROUP_OF_FIELD_99: [u8; 4] = [0x9b, 0x06, 0x9c, 0x06];
        let message = [&GROUP_OF_FIELD_99[..], &hello(1000)].concat();
        assert!(HelloBody::decode(message.as_slice()).is_ok(), "the group is skipped as an unknown field");
        let refused = decode::<HelloBody>(message.into());
        assert_eq!(refused, Err(MessageError::TooManyElements { elements: 1000, message_bytes: 3004 }));
    }

    #[test]
    fn deep_nesting_is_refused() {
        const GROUP_START_OF_FIELD_99: [u8; 2] = [0x9b, 0x06];
        let refused = decode::<HelloBody>(GROUP_START_OF_FIELD_99.repeat(10_000).into());
        assert!(
            matches!(&refused, Err(MessageError::Decode(cause)) if cause.to_string().contains("recursion")),
            "{refused:?}"
        );
    }
}
