//! Reasons for refusing a certificate request.

use macula_proto::wire;
use macula_transport::Refusal;

/// Maximum length of a reason on the wire.
const REASON_BYTES_MAX: usize = 256;

/// The reason that an issuer refused a certificate request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The ticket has no uses left.
    #[error("the ticket was used up by other nodes")]
    Used,
    /// The ticket has expired.
    #[error("the ticket has expired")]
    Expired,
    /// The ticket was withdrawn.
    #[error("the ticket was withdrawn")]
    Withdrawn,
    /// The issuer has no record of the ticket.
    #[error("the node that issued the ticket no longer has a record of it")]
    Unknown,
    /// The requesting node was revoked.
    #[error(
        "this node was revoked and needs a new ticket: run `macula_ctl invite` on a node that holds the authority's key"
    )]
    Revoked,
    /// The issuer has not received the new authority's key yet.
    #[error(
        "the authority was replaced, and the contacted node does not hold its key yet: try again in a minute"
    )]
    KeyPending,
    /// Any other reason, with the issuer's description.
    #[error("{0}")]
    Other(String),
    /// The node has redeemed a later ticket, which this one would undo.
    #[error("this node has since used a newer ticket")]
    Superseded,
    /// The ticket would also change any other machine that has the node's key.
    #[error(
        "this node may be a copy of another member, which the ticket would change too. A new node needs an empty data \
         directory. If no other machine has this key, start without the ticket, then run `macula_ctl resume` and \
         `macula_ctl mesh join TICKET`"
    )]
    SharedKey,
    /// Another node has the scope that this one asks for.
    #[error(
        "another site has this name: rename this board, or run `macula_ctl fleet replace NAME` at the server"
    )]
    NameTaken,
    /// The ticket admits only nodes that an operator has approved.
    #[error("this board waits for `macula_ctl fleet approve` at the server")]
    Unapproved,
}

impl Refused {
    pub(super) fn to_wire(&self) -> wire::Certified {
        let refusal = match self {
            Self::Used => 1,
            Self::Expired => 2,
            Self::Withdrawn => 3,
            Self::Revoked => 4,
            Self::Unknown | Self::Other(_) => 5,
            Self::KeyPending => 6,
            Self::Superseded => 7,
            Self::SharedKey => 8,
            Self::NameTaken => 9,
            Self::Unapproved => 10,
        };
        let mut reason = self.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        wire::Certified { refusal, reason, ..Default::default() }
    }

    /// Decodes the refusal in a response, or returns `None` if the request succeeded.
    pub(super) fn from_wire(answer: &wire::Certified) -> Option<Self> {
        Some(match answer.refusal {
            0 => return None,
            1 => Self::Used,
            2 => Self::Expired,
            3 => Self::Withdrawn,
            4 => Self::Revoked,
            6 => Self::KeyPending,
            7 => Self::Superseded,
            8 => Self::SharedKey,
            9 => Self::NameTaken,
            10 => Self::Unapproved,
            _ => Self::Other(answer.reason.chars().filter(|c| !c.is_control()).collect()),
        })
    }

    /// Returns the refusal to report during the TLS handshake.
    pub(super) const fn in_handshake(&self) -> Refusal {
        match self {
            Self::Expired => Refusal::Expired,
            Self::Withdrawn | Self::Revoked => Refusal::Revoked,
            Self::Used
            | Self::Unknown
            | Self::KeyPending
            | Self::Other(_)
            | Self::Superseded
            | Self::SharedKey
            | Self::NameTaken
            | Self::Unapproved => Refusal::UnknownAuthority,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_round_trip() {
        let other = Refused::Other("the disk is full".into());
        let all = [
            Refused::Used,
            Refused::Expired,
            Refused::Withdrawn,
            Refused::Revoked,
            Refused::KeyPending,
            Refused::Superseded,
            Refused::SharedKey,
            other,
        ];
        for refused in all {
            assert_eq!(Refused::from_wire(&refused.to_wire()), Some(refused));
        }
        assert_eq!(Refused::from_wire(&wire::Certified::default()), None);
    }
}
