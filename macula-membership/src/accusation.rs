//! Signed reports that a member failed a probe. They are forwarded unchanged, so a member cannot accuse
//! another under a false identity.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{self, AtomicBool};
use std::time::Duration;

use macula_proto::{Domain, NodeId, PublicKey, Signer, Verifier, decode, open, seal, wire};
use prost::Message as _;

use crate::Incarnation;
use crate::error::CodecError;
use crate::statement::{StatementError, compact};

/// Maximum size of an accusation body, which holds an id and two numbers.
const BODY_BYTES_MAX: usize = 64;

/// Maximum grace that an accuser can give, which covers the longest interval between heartbeats.
const GRACE_SECONDS_MAX: u32 = 60;

/// A member's signed claim that another member is unresponsive.
///
/// An accusation can only start or confirm a suspicion, which the subject can refute. Each accuser counts
/// once, and only for the members that it could be monitoring. Like statements, accusations are shared
/// through an `Arc`.
pub struct Accusation {
    subject: NodeId,
    incarnation: Incarnation,
    accuser: NodeId,
    grace_s: u32,
    signed: wire::Signed,
    verified: AtomicBool,
}

impl Accusation {
    /// Creates and signs an accusation against `subject` at `incarnation`.
    pub fn new(signer: &dyn Signer, subject: NodeId, incarnation: Incarnation) -> Self {
        Self::with_grace(signer, subject, incarnation, Duration::ZERO)
    }

    /// Like [`new`](Self::new), for a subject that may be unable to hear of the accusation until `grace` has passed.
    pub(crate) fn with_grace(
        signer: &dyn Signer,
        subject: NodeId,
        incarnation: Incarnation,
        grace: Duration,
    ) -> Self {
        let grace_s = grace.as_secs_f64().ceil() as u32;
        let id = subject.as_bytes().to_vec().into();
        let body = wire::SuspectBody { id, incarnation: incarnation.0, grace_s }.encode_to_vec();
        let signed = compact(seal(signer, Domain::SUSPECT, body.into()));
        let accuser = signer.public_key().node_id();
        Self { subject, incarnation, accuser, grace_s, signed, verified: AtomicBool::new(true) }
    }

    /// Parses an accusation without verifying its signature.
    ///
    /// # Errors
    /// [`CodecError`] if the body or the public key is invalid.
    pub fn parse(signed: wire::Signed) -> Result<Self, CodecError> {
        if signed.body.len() > BODY_BYTES_MAX {
            return Err(StatementError::TooLong(signed.body.len()).into());
        }
        let accuser = PublicKey::from_bytes(&signed.public_key).map_err(StatementError::from)?.node_id();
        let body = decode::<wire::SuspectBody>(signed.body.clone()).map_err(StatementError::from)?;
        let subject = NodeId::try_from(body.id.as_ref())?;
        let incarnation = Incarnation(body.incarnation);
        let grace_s = body.grace_s;
        Ok(Self {
            subject,
            incarnation,
            accuser,
            grace_s,
            signed: compact(signed),
            verified: AtomicBool::new(false),
        })
    }

    /// Returns whether the accuser's signature is valid. A successful verification is cached.
    pub(crate) fn is_signed(&self, verifier: &dyn Verifier) -> bool {
        if !self.verified.load(atomic::Ordering::Relaxed) {
            let good = open(verifier, Domain::SUSPECT, Some(&self.signed)).is_ok();
            self.verified.store(good, atomic::Ordering::Relaxed);
        }
        self.verified.load(atomic::Ordering::Relaxed)
    }

    /// Returns the id of the accused member.
    pub fn subject(&self) -> NodeId {
        self.subject
    }

    /// Returns the subject's incarnation as known to the accuser.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the id of the member that signed the accusation.
    pub fn accuser(&self) -> NodeId {
        self.accuser
    }

    /// Returns the time for which the subject may be unable to refute, although it is alive.
    pub(crate) fn grace(&self) -> Duration {
        Duration::from_secs(self.grace_s.min(GRACE_SECONDS_MAX).into())
    }

    /// Returns the signed envelope as it was received.
    pub fn signed(&self) -> &wire::Signed {
        &self.signed
    }
}

impl fmt::Debug for Accusation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { subject, incarnation, accuser, .. } = self;
        write!(f, "Accusation(of {} {incarnation} by {})", subject.short(), accuser.short())
    }
}

impl PartialEq for Accusation {
    fn eq(&self, other: &Self) -> bool {
        self.signed == other.signed
    }
}

impl Eq for Accusation {}

impl Hash for Accusation {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.signed.signature.hash(state);
    }
}
