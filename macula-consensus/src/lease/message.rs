//! Keep-alive messages and their replies.

use bytes::Bytes;
use macula_proto::{decode, wire};
use prost::Message;

use crate::objects::{CodecError, SessionId};

/// A request to renew a session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct KeepAlive {
    /// The session to renew.
    pub session: SessionId,
    /// Sequence number, unique within the session.
    pub number: u64,
}

/// The reply to a [`KeepAlive`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct KeptAlive {
    /// The keep-alive being answered.
    pub to: KeepAlive,
    /// The result.
    pub outcome: KeepAliveOutcome,
}

/// The result of a keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum KeepAliveOutcome {
    /// The session was renewed for a full TTL from the keep-alive's arrival.
    Alive,
    /// The session has ended or is about to.
    Ended,
    /// The responder is not the leader, or could not confirm it. Try another voter.
    NotLeader,
    /// Too many keep-alives are pending.
    Busy,
}

impl KeepAlive {
    /// Encodes the keep-alive.
    pub fn encode(&self) -> Vec<u8> {
        wire::SessionKeepAlive { session: Some(self.session.to_wire()), number: self.number }.encode_to_vec()
    }

    /// Decodes a keep-alive.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let message: wire::SessionKeepAlive = decode(bytes)?;
        Ok(Self { session: SessionId::from_wire(message.session), number: message.number })
    }
}

impl KeptAlive {
    /// Encodes the reply.
    pub fn encode(&self) -> Vec<u8> {
        let outcome = self.outcome.to_wire();
        let session = Some(self.to.session.to_wire());
        let number = self.to.number;
        wire::SessionKept { session, number, outcome }.encode_to_vec()
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let message: wire::SessionKept = decode(bytes)?;
        let to = KeepAlive { session: SessionId::from_wire(message.session), number: message.number };
        Ok(Self { to, outcome: KeepAliveOutcome::from_wire(message.outcome)? })
    }
}

impl KeepAliveOutcome {
    const fn to_wire(self) -> u32 {
        match self {
            Self::Alive => 1,
            Self::Ended => 2,
            Self::NotLeader => 3,
            Self::Busy => 4,
        }
    }

    fn from_wire(outcome: u32) -> Result<Self, CodecError> {
        let all = [Self::Alive, Self::Ended, Self::NotLeader, Self::Busy];
        all.into_iter().find(|reply| reply.to_wire() == outcome).ok_or(CodecError::Kind("an outcome"))
    }
}

#[cfg(test)]
#[path = "message_test.rs"]
mod tests;
