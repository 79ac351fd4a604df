//! Encoding of commands, requests and answers, used both on the wire and on disk.
//!
//! [`Request::decode`] handles input from peers and enforces all limits. [`Command::decode`] reads the
//! replicated log, on which all voters must agree, so it checks only the syntax. The state machine then
//! refuses commands that exceed a limit.

mod answer;
mod command;
pub(crate) mod queue;
mod request;

use bytes::Bytes;
use macula_proto::{IdError, MessageError, NameError, NodeId, decode};
use prost::Message;

use super::answer::{Answer, Refusal};
use super::command::{Command, Request};

/// A decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The protobuf message is malformed.
    #[error(transparent)]
    Message(#[from] MessageError),
    /// The message's kind is missing or unknown.
    #[error("{0} of an unknown kind")]
    Kind(&'static str),
    /// A name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A node id is invalid.
    #[error(transparent)]
    Id(#[from] IdError),
    /// A packed list is truncated.
    #[error("truncated list of {0}")]
    CutShort(&'static str),
    /// The request exceeds a limit.
    #[error(transparent)]
    Limit(#[from] Refusal),
}

impl Request {
    /// Encodes the request.
    pub fn encode(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// Decodes and validates a request from a peer.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed or exceeds a limit.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let request = Self::from_wire(decode(bytes)?)?;
        request.check()?;
        Ok(request)
    }
}

impl Command {
    /// Encodes the command.
    pub fn encode(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// Decodes a command from the replicated log.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        Self::from_wire(decode(bytes)?)
    }
}

impl Answer {
    /// Encodes the answer.
    pub fn encode(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        Self::from_wire(decode(bytes)?)
    }
}

/// Encodes a node id.
pub(crate) fn id_out(id: &NodeId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

/// Splits off the first length-delimited item. Returns `None` if it is truncated.
pub(crate) fn split_one(packed: &mut Bytes) -> Option<Bytes> {
    let length = prost::decode_length_delimiter(&mut *packed).ok()?;
    (length <= packed.len()).then(|| packed.split_to(length))
}

/// Size of a packed pair of numbers.
const PAIR_BYTES: usize = 16;

/// Packs pairs of numbers as big-endian bytes, since nested messages may not have repeated fields.
pub(super) fn pack(pairs: impl Iterator<Item = (u64, u64)>) -> Bytes {
    let bytes = pairs.flat_map(|(first, second)| [first.to_be_bytes(), second.to_be_bytes()]);
    bytes.flatten().collect::<Vec<u8>>().into()
}

/// Decodes the output of [`pack`]. `what` names the list in errors.
///
/// # Errors
/// [`CodecError::CutShort`] if the last pair is incomplete.
pub(super) fn unpack<T>(
    packed: &Bytes,
    what: &'static str,
    read: impl Fn(u64, u64) -> T,
) -> Result<Vec<T>, CodecError> {
    let (pairs, rest) = packed.as_chunks::<PAIR_BYTES>();
    if !rest.is_empty() {
        return Err(CodecError::CutShort(what));
    }
    let pair = |packed: &[u8; PAIR_BYTES]| {
        let both = u128::from_be_bytes(*packed);
        read((both >> 64) as u64, both as u64)
    };
    Ok(pairs.iter().map(pair).collect())
}

#[cfg(test)]
#[path = "codec_test.rs"]
mod tests;
