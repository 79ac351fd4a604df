//! Signed records. The signature covers the exact bytes received.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, ContactError, Domain, Key, SignedError, Signer, UnixMillis, Verifier, decode, open, seal, wire,
};
use prost::Message;

use crate::{Record, VALUE_BYTES_MAX};

/// Longest time to live of a record.
pub const TTL_MAX: Duration = Duration::from_hours(48);

/// How long holders remember that a lasting record was withdrawn. A copy that returns later than that, from a node that
/// was cut off, would count again.
pub(super) const WITHDRAWN_TTL: Duration = Duration::from_hours(24);

/// No envelope of a valid record is larger: value, contact and signature, with room to spare.
const ENVELOPE_BYTES_MAX: usize = VALUE_BYTES_MAX + 512;

/// The signed content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordBody {
    /// The key that it is announced at.
    pub key: Key,
    /// The node that announces it.
    pub announcer: Contact,
    /// The value; empty in a withdrawal.
    pub value: Bytes,
    /// The record with the higher number is newer.
    pub sequence: u64,
    /// When it was signed, by the announcer's wall clock.
    pub issued: UnixMillis,
    /// How long it is valid after that.
    pub ttl: Duration,
    /// Whether it withdraws the records before it. A withdrawal is kept for as long as an older record may still be
    /// around.
    pub withdrawn: bool,
    /// Whether holders keep it until it is replaced or withdrawn, even when its announcer is gone.
    pub lasting: bool,
    /// Identifies the run of the announcer's process; 0 if not known.
    pub life: u64,
}

/// A record whose signature was checked, with the bytes that were signed.
#[derive(Clone, Debug, PartialEq)]
pub struct SignedRecord {
    envelope: wire::Signed,
    body: RecordBody,
}

/// Why an envelope is not a valid record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The envelope exceeds the size limit.
    #[error("a signed record of {0} bytes: at most {ENVELOPE_BYTES_MAX} are allowed")]
    TooLarge(usize),
    /// The signature is bad.
    #[error("record: {0}")]
    Signed(#[from] SignedError),
    /// The body is not a valid message.
    #[error("the record is malformed: {0}")]
    Malformed(#[from] macula_proto::MessageError),
    /// The key does not have 32 bytes.
    #[error("a record's key has 32 bytes, not {0}")]
    Key(usize),
    /// The announcer is not a valid contact.
    #[error("the record's announcer: {0}")]
    Announcer(#[from] ContactError),
    /// The signer is not the announcer.
    #[error("the record is not signed by its announcer")]
    NotTheAnnouncer,
    /// The value is too large.
    #[error("a record's value has at most {VALUE_BYTES_MAX} bytes, not {0}")]
    Value(usize),
    /// The time to live is zero or too long.
    #[error("a record lives for 1 ms to {TTL_MAX:?}, not {0:?}")]
    Ttl(Duration),
}

impl SignedRecord {
    /// Signs `body`.
    pub fn sign(signer: &dyn Signer, body: RecordBody) -> Self {
        let bytes = body.to_wire().encode_to_vec().into();
        Self { envelope: seal(signer, Domain::RECORD, bytes), body }
    }

    /// Decodes and checks a record.
    ///
    /// # Errors
    /// The first rule that it breaks. The signature is checked last, because that costs most.
    pub fn open(verifier: &dyn Verifier, envelope: wire::Signed) -> Result<Self, RecordError> {
        let body = Self::peek(&envelope)?;
        let (signer, _) = open(verifier, Domain::RECORD, Some(&envelope))?;
        if signer != body.announcer.id {
            return Err(RecordError::NotTheAnnouncer);
        }
        Ok(Self { envelope, body })
    }

    /// Decodes a record without checking its signature.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn peek(envelope: &wire::Signed) -> Result<RecordBody, RecordError> {
        let bytes = envelope.encoded_len();
        if bytes > ENVELOPE_BYTES_MAX {
            return Err(RecordError::TooLarge(bytes));
        }
        RecordBody::from_wire(decode::<wire::DhtRecord>(envelope.body.clone())?)
    }

    /// The signed content.
    pub fn body(&self) -> &RecordBody {
        &self.body
    }

    /// The bytes as they were signed, to send to others.
    pub fn envelope(&self) -> &wire::Signed {
        &self.envelope
    }

    /// Size on the wire, in bytes.
    pub fn wire_len(&self) -> usize {
        self.envelope.encoded_len()
    }

    /// How much longer it is valid. A record from the future (its announcer's clock runs ahead) counts as issued now.
    pub fn remaining(&self, now: UnixMillis) -> Duration {
        let age = Duration::from_millis(now.0.saturating_sub(self.body.issued.0));
        self.body.ttl.saturating_sub(age)
    }

    /// Whether it does not count any more. A lasting record counts until it is replaced or withdrawn.
    pub fn is_over(&self, now: UnixMillis) -> bool {
        !self.is_kept() && self.remaining(now).is_zero()
    }

    /// Whether holders keep it beyond its time to live.
    pub(super) fn is_kept(&self) -> bool {
        self.body.lasting && !self.body.withdrawn
    }

    /// The record as users see it; `None` for a withdrawal.
    pub fn to_record(&self) -> Option<Record> {
        let body = &self.body;
        let record = || Record {
            key: body.key,
            announcer: body.announcer.clone(),
            value: body.value.clone(),
            sequence: body.sequence,
        };
        (!body.withdrawn).then(record)
    }

    /// Whether users would see a difference to `other`.
    pub fn says_the_same(&self, other: &Self) -> bool {
        let a = &self.body;
        let b = &other.body;
        (a.withdrawn, a.lasting) == (b.withdrawn, b.lasting)
            && a.value == b.value
            && a.announcer == b.announcer
    }
}

impl RecordBody {
    fn to_wire(&self) -> wire::DhtRecord {
        wire::DhtRecord {
            key: Bytes::copy_from_slice(self.key.as_bytes()),
            announcer: Some(self.announcer.to_wire()),
            value: self.value.clone(),
            sequence: self.sequence,
            issued_unix_ms: self.issued.0,
            ttl_ms: u32::try_from(self.ttl.as_millis()).unwrap_or(u32::MAX),
            withdrawn: self.withdrawn,
            lasting: self.lasting,
            life: self.life,
        }
    }

    fn from_wire(message: wire::DhtRecord) -> Result<Self, RecordError> {
        if message.value.len() > VALUE_BYTES_MAX {
            return Err(RecordError::Value(message.value.len()));
        }
        let ttl = Duration::from_millis(message.ttl_ms.into());
        if ttl.is_zero() || ttl > TTL_MAX {
            return Err(RecordError::Ttl(ttl));
        }
        Ok(Self {
            key: Key::try_from(message.key.as_ref()).map_err(|_| RecordError::Key(message.key.len()))?,
            announcer: Contact::from_wire(message.announcer.as_ref())?,
            value: message.value,
            sequence: message.sequence,
            issued: UnixMillis(message.issued_unix_ms),
            ttl,
            withdrawn: message.withdrawn,
            lasting: message.lasting,
            life: message.life,
        })
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Ed25519Verifier, NodeId, SecretKey};

    use super::*;

    fn body(secret: &SecretKey) -> RecordBody {
        RecordBody {
            key: Key::from_bytes([9; 32]),
            announcer: Contact::new(secret.node_id(), "127.0.0.1:4000".parse().unwrap()),
            value: Bytes::from_static(b"value"),
            sequence: 7,
            issued: UnixMillis(1_000_000),
            ttl: Duration::from_mins(1),
            withdrawn: false,
            lasting: true,
            life: 5,
        }
    }

    fn open_one(envelope: wire::Signed) -> Result<SignedRecord, RecordError> {
        SignedRecord::open(&Ed25519Verifier, envelope)
    }

    #[test]
    fn a_record_round_trips_and_no_byte_of_it_can_be_changed() {
        let secret = SecretKey::from_seed([1; 32]);
        let signed = SignedRecord::sign(&secret, body(&secret));
        assert_eq!(open_one(signed.envelope().clone()), Ok(signed.clone()));
        for at in 0..signed.envelope().body.len() {
            let mut forged = signed.envelope().clone();
            let mut bytes = forged.body.to_vec();
            bytes[at] ^= 1;
            forged.body = bytes.into();
            assert!(open_one(forged).is_err(), "byte {at}");
        }
    }

    #[test]
    fn each_rule_has_its_error() {
        let secret = SecretKey::from_seed([1; 32]);
        let broken = |change: &dyn Fn(&mut RecordBody)| {
            let mut body = body(&secret);
            change(&mut body);
            open_one(SignedRecord::sign(&secret, body).envelope().clone()).unwrap_err()
        };
        let someone = NodeId::from_bytes([3; 32]);
        assert_eq!(broken(&|body| body.announcer.id = someone), RecordError::NotTheAnnouncer);
        assert_eq!(broken(&|body| body.value = vec![0; 1025].into()), RecordError::Value(1025));
        assert_eq!(broken(&|body| body.ttl = Duration::ZERO), RecordError::Ttl(Duration::ZERO));
        assert!(matches!(broken(&|body| body.ttl = 2 * TTL_MAX), RecordError::Ttl(_)));
        assert!(matches!(broken(&|body| body.value = vec![0; 5000].into()), RecordError::TooLarge(_)));
    }

    #[test]
    fn what_is_left_of_its_time_follows_the_wall_clock_but_never_exceeds_the_ttl() {
        let secret = SecretKey::from_seed([1; 32]);
        let signed = SignedRecord::sign(&secret, body(&secret));
        assert_eq!(signed.remaining(UnixMillis(1_010_000)), Duration::from_secs(50));
        assert_eq!(signed.remaining(UnixMillis(9_000_000)), Duration::ZERO);
        assert_eq!(signed.remaining(UnixMillis(0)), Duration::from_mins(1));
    }
}
