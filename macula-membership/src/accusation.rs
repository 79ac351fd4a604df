//! Accusations: what a member says about another, signed. Others pass them on unchanged, so that nobody can accuse in
//! the name of others.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{self, AtomicBool};

use macula_proto::{Domain, NodeId, PublicKey, Signer, Verifier, decode, open, seal, wire};
use prost::Message as _;

use crate::Incarnation;
use crate::codec::CodecError;
use crate::statement::{StatementError, compact};

/// Most bytes of an accusation's body, which is an id and a number.
const BODY_BYTES_MAX: usize = 64;

/// One member's signed claim that another does not answer.
///
/// It only starts or confirms a suspicion, which the subject can refute. Each accuser counts once, and only about the
/// members that it may watch. Shared behind an `Arc`, as statements are.
pub struct Accusation {
    subject: NodeId,
    incarnation: Incarnation,
    accuser: NodeId,
    signed: wire::Signed,
    verified: AtomicBool,
}

impl Accusation {
    /// Signs that `subject`, with this `incarnation`, does not answer the signer.
    pub fn new(signer: &dyn Signer, subject: NodeId, incarnation: Incarnation) -> Self {
        let id = subject.as_bytes().to_vec().into();
        let body = wire::SuspectBody { id, incarnation: incarnation.0 }.encode_to_vec();
        let signed = compact(seal(signer, Domain::SUSPECT, body.into()));
        let accuser = signer.public_key().node_id();
        Self { subject, incarnation, accuser, signed, verified: AtomicBool::new(true) }
    }

    /// Reads an accusation. Its signature is not checked yet.
    ///
    /// # Errors
    /// [`CodecError`] if the body or the key is invalid.
    pub fn parse(signed: wire::Signed) -> Result<Self, CodecError> {
        if signed.body.len() > BODY_BYTES_MAX {
            return Err(StatementError::TooLong(signed.body.len()).into());
        }
        let accuser = PublicKey::from_bytes(&signed.public_key).map_err(StatementError::from)?.node_id();
        let body = decode::<wire::SuspectBody>(signed.body.clone()).map_err(StatementError::from)?;
        let subject = NodeId::try_from(body.id.as_ref())?;
        let incarnation = Incarnation(body.incarnation);
        Ok(Self { subject, incarnation, accuser, signed: compact(signed), verified: AtomicBool::new(false) })
    }

    /// Whether the accuser signed the bytes received. A good signature is checked only once.
    pub(crate) fn is_signed(&self, verifier: &dyn Verifier) -> bool {
        if !self.verified.load(atomic::Ordering::Relaxed) {
            let good = open(verifier, Domain::SUSPECT, Some(&self.signed)).is_ok();
            self.verified.store(good, atomic::Ordering::Relaxed);
        }
        self.verified.load(atomic::Ordering::Relaxed)
    }

    /// The member that does not answer.
    pub fn subject(&self) -> NodeId {
        self.subject
    }

    /// The subject's incarnation, as known to the accuser.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The member that says so.
    pub fn accuser(&self) -> NodeId {
        self.accuser
    }

    /// The signed bytes, as received.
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
