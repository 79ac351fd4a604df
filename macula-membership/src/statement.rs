//! Signed statements that members make about themselves. Other members forward them unchanged.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::atomic::{self, AtomicBool};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, ContactError, Domain, IdPrefix, KeyError, MessageError, NETWORK_TAG, NetworkInfo, NodeId,
    PublicKey, Reachability, SignedError, Signer, UnixMillis, Verifier, decode, open, seal, wire,
};
use prost::Message as _;
use sha2::{Digest, Sha256};

use crate::config::RINGS_MAX;
use crate::heartbeat::chosen_heartbeat_interval;
use crate::member::{TagsError, check_tags};
use crate::segment::{SEGMENT_TAG, Segment};
use crate::{Incarnation, TIERS_TAG, Tags};

/// Maximum size of a statement body, enough for eight addresses, the largest tags and the numeric fields.
const BODY_BYTES_MAX: usize = 1_000;

/// A member's signed statement that it is alive or is leaving.
///
/// The member list, the gossip queue and messages share one copy through an `Arc`.
pub struct Statement {
    id: NodeId,
    incarnation: Incarnation,
    content: Content,
    /// Parsed from the tags. The default if the member does not publish it.
    network: NetworkInfo,
    supports_tiers: bool,
    segment: Option<Segment>,
    signed: wire::Signed,
    verified: AtomicBool,
    positions: OnceLock<[u64; RINGS_MAX]>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Alive(Presence),
    Leave {
        /// Whether the member was told to leave, rather than stopped.
        is_final: bool,
    },
}

/// The content of an alive statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Presence {
    pub(crate) contact: Arc<Contact>,
    pub(crate) tags: Arc<Tags>,
    pub(crate) instance: u64,
}

/// An error parsing or verifying a statement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StatementError {
    /// The body exceeds the size limit.
    #[error("statement of {0} bytes exceeds the limit of {BODY_BYTES_MAX}")]
    TooLong(usize),
    /// The body could not be decoded.
    #[error("malformed statement: {0}")]
    Malformed(MessageError),
    /// The envelope's public key is invalid.
    #[error("statement: {0}")]
    Key(KeyError),
    /// The contact is invalid.
    #[error("statement: {0}")]
    Contact(ContactError),
    /// The contact's id does not match the signer.
    #[error("statement's contact id does not match its signer")]
    NotTheSigner,
    /// The tags exceed the limits.
    #[error("statement: {0}")]
    Tags(TagsError),
    /// The signature is invalid.
    #[error("statement: {0}")]
    Signature(SignedError),
}

macula_proto::from_causes!(StatementError: Malformed(MessageError), Key(KeyError), Contact(ContactError), Tags(TagsError), Signature(SignedError));

impl Statement {
    /// Creates and signs an alive statement. The caller must have validated `presence`.
    pub(crate) fn alive(
        signer: &dyn Signer,
        incarnation: Incarnation,
        presence: Presence,
        unix: UnixMillis,
    ) -> Self {
        let tag = |(key, value): (&String, &String)| wire::SwimTag { key: key.clone(), value: value.clone() };
        let body = wire::AliveBody {
            incarnation: incarnation.0,
            contact: Some(presence.contact.to_wire()),
            tags: presence.tags.iter().map(tag).collect(),
            instance: presence.instance,
            unix_ms: unix.0,
        };
        let signed = seal(signer, Domain::ALIVE, body.encode_to_vec().into());
        Self::own(presence.contact.id, incarnation, Content::Alive(presence), signed)
    }

    /// Creates and signs a leave statement.
    pub(crate) fn leave(
        signer: &dyn Signer,
        id: NodeId,
        incarnation: Incarnation,
        unix: UnixMillis,
        is_final: bool,
    ) -> Self {
        let body = wire::LeaveBody { incarnation: incarnation.0, unix_ms: unix.0, is_final };
        let signed = seal(signer, Domain::LEAVE, body.encode_to_vec().into());
        Self::own(id, incarnation, Content::Leave { is_final }, signed)
    }

    /// Parses an alive statement without verifying its signature. See [`Statement::verify`].
    pub(crate) fn parse_alive(signed: wire::Signed) -> Result<Self, StatementError> {
        let id = claimed_id(&signed)?;
        let body = decode::<wire::AliveBody>(signed.body.clone())?;
        let contact = Contact::from_wire(body.contact.as_ref())?;
        if contact.id != id {
            return Err(StatementError::NotTheSigner);
        }
        let tags: Tags = body.tags.into_iter().map(|tag| (tag.key, tag.value)).collect();
        check_tags(&tags)?;
        let presence = Presence { contact: Arc::new(contact), tags: Arc::new(tags), instance: body.instance };
        Ok(Self::claimed(id, Incarnation(body.incarnation), Content::Alive(presence), signed))
    }

    /// Parses a leave statement without verifying its signature.
    pub(crate) fn parse_leave(signed: wire::Signed) -> Result<Self, StatementError> {
        let id = claimed_id(&signed)?;
        let body = decode::<wire::LeaveBody>(signed.body.clone())?;
        Ok(Self::claimed(
            id,
            Incarnation(body.incarnation),
            Content::Leave { is_final: body.is_final },
            signed,
        ))
    }

    /// Verifies the signature over the received bytes. A successful verification is cached.
    pub(crate) fn verify(&self, verifier: &dyn Verifier) -> Result<(), StatementError> {
        if self.verified.load(atomic::Ordering::Relaxed) {
            return Ok(());
        }
        open(verifier, self.domain(), Some(&self.signed))?;
        self.verified.store(true, atomic::Ordering::Relaxed);
        Ok(())
    }

    /// Returns the id of the member that signed the statement.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the member's incarnation at the time of signing.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the signed envelope as it was received.
    pub fn signed(&self) -> &wire::Signed {
        &self.signed
    }

    /// Returns the content of an alive statement, or `None` for a leave.
    pub(crate) fn presence(&self) -> Option<&Presence> {
        match &self.content {
            Content::Alive(presence) => Some(presence),
            Content::Leave { .. } => None,
        }
    }

    pub(crate) const fn is_final_leave(&self) -> bool {
        matches!(self.content, Content::Leave { is_final: true })
    }

    pub(crate) const fn reachability(&self) -> Reachability {
        self.network.reachability
    }

    pub(crate) fn is_private(&self) -> bool {
        self.network.is_private()
    }

    pub(crate) const fn is_metered(&self) -> bool {
        self.network.is_metered
    }

    pub(crate) const fn site(&self) -> Option<IpAddr> {
        self.network.site
    }

    /// Returns whether both members are private and behind the same NAT or firewall.
    pub(crate) fn shares_site(&self, other: &Self) -> bool {
        self.is_private() && other.is_private() && self.site().is_some() && self.site() == other.site()
    }

    pub(crate) fn relays(&self) -> &[IdPrefix] {
        &self.network.relays
    }

    /// Returns whether the member publishes [`TIERS_TAG`].
    pub(crate) const fn supports_tiers(&self) -> bool {
        self.supports_tiers
    }

    /// Returns the segment that a private member has named.
    pub(crate) const fn segment(&self) -> Option<Segment> {
        self.segment
    }

    /// Returns the interval between the member's heartbeats, if it has chosen one.
    pub(crate) fn heartbeat_interval(&self) -> Option<Duration> {
        chosen_heartbeat_interval(self.presence()?.tags.get(TIERS_TAG)?)
    }

    /// Returns the member's position on each overlay ring.
    pub(crate) fn positions(&self) -> &[u64; RINGS_MAX] {
        self.positions.get_or_init(|| positions(&self.id))
    }

    /// Orders two statements by the same member, so that the greater one wins. Compares incarnations, then
    /// prefers a leave, then compares the bytes so that all members break ties the same way.
    pub(crate) fn precedence(&self, other: &Self) -> Ordering {
        if std::ptr::eq(self, other) {
            return Ordering::Equal;
        }
        let rank = |statement: &Self| (statement.incarnation, statement.presence().is_none());
        rank(self).cmp(&rank(other)).then_with(|| self.signed.body.cmp(&other.signed.body))
    }

    const fn domain(&self) -> Domain {
        match self.content {
            Content::Alive(_) => Domain::ALIVE,
            Content::Leave { .. } => Domain::LEAVE,
        }
    }

    fn own(id: NodeId, incarnation: Incarnation, content: Content, signed: wire::Signed) -> Self {
        let statement = Self::claimed(id, incarnation, content, signed);
        statement.verified.store(true, atomic::Ordering::Relaxed);
        statement
    }

    fn claimed(id: NodeId, incarnation: Incarnation, content: Content, signed: wire::Signed) -> Self {
        let verified = AtomicBool::new(false);
        let positions = OnceLock::new();
        let tag = |name: &str| match &content {
            Content::Alive(presence) => presence.tags.get(name),
            Content::Leave { .. } => None,
        };
        let network = tag(NETWORK_TAG).map(|tag| NetworkInfo::from_tag(tag)).unwrap_or_default();
        let supports_tiers = tag(TIERS_TAG).is_some();
        let segment =
            tag(SEGMENT_TAG).filter(|_| network.is_private()).and_then(|tag| Segment::from_tag(tag));
        Self {
            id,
            incarnation,
            content,
            network,
            supports_tiers,
            segment,
            signed: compact(signed),
            verified,
            positions,
        }
    }
}

impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let says = if self.presence().is_some() { "alive" } else { "leave" };
        write!(f, "Statement({} {says} {})", self.id.short(), self.incarnation)
    }
}

impl PartialEq for Statement {
    fn eq(&self, other: &Self) -> bool {
        self.signed == other.signed
    }
}

impl Eq for Statement {}

impl Hash for Statement {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.signed.signature.hash(state);
    }
}

/// Checks the body size and returns the id of the envelope's key, without verifying the signature.
fn claimed_id(signed: &wire::Signed) -> Result<NodeId, StatementError> {
    if signed.body.len() > BODY_BYTES_MAX {
        return Err(StatementError::TooLong(signed.body.len()));
    }
    Ok(PublicKey::from_bytes(&signed.public_key)?.node_id())
}

/// Copies the envelope out of its frame, since holding a slice would keep up to 64 KiB allocated.
pub(crate) fn compact(signed: wire::Signed) -> wire::Signed {
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    wire::Signed {
        body: copy(&signed.body),
        public_key: copy(&signed.public_key),
        signature: copy(&signed.signature),
    }
}

/// Returns the position of `id` on each ring.
pub(crate) fn positions(id: &NodeId) -> [u64; RINGS_MAX] {
    std::array::from_fn(|ring| {
        let hash = Sha256::new().chain_update([ring as u8]).chain_update(id.as_bytes()).finalize();
        u64::from_be_bytes(std::array::from_fn(|i| hash[i]))
    })
}
