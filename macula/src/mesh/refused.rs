//! Why a node that asks for a certificate gets none.

use macula_proto::wire;
use macula_transport::Refusal;

/// Longest reason that is sent.
const REASON_BYTES_MAX: usize = 256;

/// What the holder of the authority's key says to a node that it does not certify.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// All of a ticket's uses are gone.
    #[error("the ticket was used up by others")]
    Used,
    /// The ticket was good until a moment that is past.
    #[error("the ticket has expired")]
    Expired,
    /// Somebody withdrew the ticket.
    #[error("the ticket was withdrawn")]
    Withdrawn,
    /// The node that issued the ticket does not know it.
    #[error("the node that made the ticket does not know it any more")]
    Unknown,
    /// The node's own key was revoked.
    #[error(
        "this node was revoked and needs a new ticket: `macula_ctl invite` makes one, at a node that holds the authority's key"
    )]
    Revoked,
    /// The node that was asked is about to get the key of the next authority.
    #[error(
        "the authority was replaced, and the node that was asked does not hold its key yet: try again in a minute"
    )]
    KeyPending,
    /// Something else, in the words of the node that was asked.
    #[error("{0}")]
    Other(String),
}

impl Refused {
    /// As it goes on the wire.
    pub(super) fn to_wire(&self) -> wire::Certified {
        let refusal = match self {
            Self::Used => 1,
            Self::Expired => 2,
            Self::Withdrawn => 3,
            Self::Revoked => 4,
            Self::Unknown | Self::Other(_) => 5,
            Self::KeyPending => 6,
        };
        let mut reason = self.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        wire::Certified { refusal, reason, ..Default::default() }
    }

    /// Reads an answer. `None` if it is no refusal.
    pub(super) fn from_wire(answer: &wire::Certified) -> Option<Self> {
        Some(match answer.refusal {
            0 => return None,
            1 => Self::Used,
            2 => Self::Expired,
            3 => Self::Withdrawn,
            4 => Self::Revoked,
            6 => Self::KeyPending,
            _ => Self::Other(answer.reason.chars().filter(|c| !c.is_control()).collect()),
        })
    }

    /// What the holder of a ticket is told in the TLS handshake already.
    pub(super) const fn in_handshake(&self) -> Refusal {
        match self {
            Self::Expired => Refusal::Expired,
            Self::Withdrawn | Self::Revoked => Refusal::Revoked,
            Self::Used | Self::Unknown | Self::KeyPending | Self::Other(_) => Refusal::UnknownAuthority,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_arrives_as_it_was_meant() {
        let other = Refused::Other("the disk is full".into());
        let all = [
            Refused::Used,
            Refused::Expired,
            Refused::Withdrawn,
            Refused::Revoked,
            Refused::KeyPending,
            other,
        ];
        for refused in all {
            assert_eq!(Refused::from_wire(&refused.to_wire()), Some(refused));
        }
        assert_eq!(Refused::from_wire(&wire::Certified::default()), None);
    }
}
