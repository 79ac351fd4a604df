//! Keeps the copy of a node from redeeming a ticket.
//!
//! The mesh goes by the newest certificate of a key, so a ticket that a copy redeems also changes the original. No single
//! check finds every copy:
//!
//! | Evidence | Effect |
//! |---|---|
//! | A member reports another process with the key, or the files are known to be a copy | The node sends no request |
//! | The node was recently moved, restored or renamed | The issuer refuses any change of its claims |
//! | None, as for a cloned card whose original is off | The issuer lets no starting node leave its scope |

use std::time::Duration;

use bytes::Bytes;
use macula_proto::Contact;
use macula_transport::{QuicTransport, Refusal, Transport as _, TransportError};
use tokio::time::timeout;

use super::refused::Refused;

/// Time in which a member must report another process with this node's key.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const STARTING: u8 = 1;
const MAY_BE_COPY: u8 = 2;
/// Set by the releases whose stored messages follow a new name.
const FOLLOWS_NAME: u8 = 0x80;

/// A node's knowledge of whether another machine has its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Provenance {
    /// Nothing suggests that the node is a copy.
    #[default]
    Original,
    /// The node may be a copy, so a ticket must not change the realms or roles of its key.
    Uncertain,
    /// The node is a copy, and redeems no ticket.
    Copy,
}

/// The checks that precede the redemption of a ticket.
pub struct CopyGuard {
    provenance: Provenance,
    transport: Option<QuicTransport>,
    is_starting: bool,
}

macula_proto::opaque_debug!(CopyGuard);

/// The state of the node that redeems a ticket, which is the payload of its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RedemptionContext {
    /// Whether the ticket comes from the node's configuration, and not from an operator's command.
    pub(super) is_starting: bool,
    pub(super) may_be_copy: bool,
}

impl CopyGuard {
    /// Creates the guard of a starting node. If the node has a certificate, `transport` should present it, so that a member
    /// can report another process with the same key.
    pub const fn at_start(provenance: Provenance, transport: Option<QuicTransport>) -> Self {
        Self { provenance, transport, is_starting: true }
    }

    pub(super) const fn while_running(provenance: Provenance, transport: Option<QuicTransport>) -> Self {
        Self { provenance, transport, is_starting: false }
    }

    /// Fails if this node is a copy. Otherwise returns the context by which `issuer` decides.
    pub(super) async fn check(&self, issuer: &Contact) -> Result<RedemptionContext, Refused> {
        if self.provenance == Provenance::Copy
            || timeout(PROBE_TIMEOUT, self.is_duplicate(issuer)).await.unwrap_or(false)
        {
            return Err(Refused::SharedKey);
        }
        let may_be_copy = self.provenance == Provenance::Uncertain;
        Ok(RedemptionContext { is_starting: self.is_starting, may_be_copy })
    }

    async fn is_duplicate(&self, issuer: &Contact) -> bool {
        let Some(transport) = self.transport.as_ref().filter(|it| it.local().id != issuer.id) else {
            return false;
        };
        let mut outcome = transport.reconnect(issuer.clone()).await;
        // The ticket of a private issuer has the addresses of its relays.
        if let Err(TransportError::WrongPeer { found, addr, .. }) = outcome {
            outcome = transport.reconnect(Contact::new(found, addr)).await;
        }
        matches!(outcome, Err(TransportError::Refused { refusal: Refusal::Duplicate(_), .. }))
    }
}

impl RedemptionContext {
    pub(super) fn encode(self) -> Bytes {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        Bytes::copy_from_slice(&[flag(self.is_starting, STARTING)
            | flag(self.may_be_copy, MAY_BE_COPY)
            | FOLLOWS_NAME])
    }

    /// Returns whether the sender of a request keeps its messages if it gets another name than it asks for.
    pub(super) fn follows_name(payload: &[u8]) -> bool {
        payload.first().is_some_and(|flags| flags & FOLLOWS_NAME != 0)
    }

    /// Returns `None` for the request of a release before 0.4.0.
    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        let flags = payload.first()?;
        Some(Self { is_starting: flags & STARTING != 0, may_be_copy: flags & MAY_BE_COPY != 0 })
    }
}
