//! Signed records. The signature covers the exact bytes received.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, ContactError, Domain, Key, SignedError, Signer, UnixMillis, Verifier, decode, open, seal, wire,
};
use prost::Message;

use crate::{Record, VALUE_BYTES_MAX};

/// Maximum time to live of a record.
pub const TTL_MAX: Duration = Duration::from_hours(48);

/// How long holders retain the withdrawal of a persistent record. If a partitioned node brings back a replica
/// of the record after this time, the record becomes valid again.
pub(super) const WITHDRAWN_TTL: Duration = Duration::from_hours(24);

/// Maximum envelope size, which covers the value, contact and signature with some margin.
const ENVELOPE_BYTES_MAX: usize = VALUE_BYTES_MAX + 512;

/// The signed content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordBody {
    /// The key under which the record is announced.
    pub key: Key,
    /// The announcing node and its addresses.
    pub announcer: Contact,
    /// The payload, which is empty in a withdrawal.
    pub value: Bytes,
    /// Version of the record. A higher number is newer.
    pub sequence: u64,
    /// Signing time according to the announcer's wall clock.
    pub issued: UnixMillis,
    /// Validity period, starting at `issued`.
    pub ttl: Duration,
    /// Whether this is a withdrawal of earlier versions. Withdrawals are retained for as long as an older
    /// version may exist.
    pub withdrawn: bool,
    /// Whether the record is persistent. Holders retain such a record until it is replaced or withdrawn, even
    /// if its announcer is gone.
    pub lasting: bool,
    /// The announcer's process instance, or 0 if unknown.
    pub life: u64,
}

/// A verified record and its signed envelope.
#[derive(Clone, Debug, PartialEq)]
pub struct SignedRecord {
    envelope: wire::Signed,
    body: RecordBody,
}

/// An error decoding or verifying a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The envelope exceeds the size limit.
    #[error("signed record of {0} bytes exceeds the limit of {ENVELOPE_BYTES_MAX}")]
    TooLarge(usize),
    /// The signature is invalid.
    #[error("record: {0}")]
    Signed(SignedError),
    /// The body is not a valid message.
    #[error("the record is malformed: {0}")]
    Malformed(macula_proto::MessageError),
    /// The key is not 32 bytes long.
    #[error("a record's key must be 32 bytes, got {0}")]
    Key(usize),
    /// The announcer is not a valid contact.
    #[error("the record's announcer: {0}")]
    Announcer(ContactError),
    /// The signer is not the announcer.
    #[error("the record is not signed by its announcer")]
    NotTheAnnouncer,
    /// The value is too large.
    #[error("record value is too long: {0} bytes (maximum {VALUE_BYTES_MAX})")]
    Value(usize),
    /// The time to live is zero or too long.
    #[error("a record's time to live must be between 1 ms and {TTL_MAX:?}, not {0:?}")]
    Ttl(Duration),
}

macula_proto::from_causes!(RecordError: Signed(SignedError), Malformed(macula_proto::MessageError), Announcer(ContactError));

impl SignedRecord {
    /// Signs `body`.
    pub fn sign(signer: &dyn Signer, body: RecordBody) -> Self {
        let bytes = body.to_wire().encode_to_vec().into();
        Self { envelope: seal(signer, Domain::RECORD, bytes), body }
    }

    /// Decodes a record and verifies its signature.
    ///
    /// # Errors
    /// [`RecordError`] for the first check that fails. The signature is verified last because it is the most
    /// expensive.
    pub fn open(verifier: &dyn Verifier, envelope: wire::Signed) -> Result<Self, RecordError> {
        let body = Self::peek(&envelope)?;
        let (signer, _) = open(verifier, Domain::RECORD, Some(&envelope))?;
        if signer != body.announcer.id {
            return Err(RecordError::NotTheAnnouncer);
        }
        Ok(Self { envelope, body })
    }

    /// Decodes a record without verifying its signature.
    ///
    /// # Errors
    /// [`RecordError`] if the record is malformed or exceeds a limit.
    pub fn peek(envelope: &wire::Signed) -> Result<RecordBody, RecordError> {
        let bytes = envelope.encoded_len();
        if bytes > ENVELOPE_BYTES_MAX {
            return Err(RecordError::TooLarge(bytes));
        }
        RecordBody::from_wire(decode::<wire::DhtRecord>(envelope.body.clone())?)
    }

    /// Returns the signed content.
    pub fn body(&self) -> &RecordBody {
        &self.body
    }

    /// Returns the signed envelope, for forwarding to other nodes.
    pub fn envelope(&self) -> &wire::Signed {
        &self.envelope
    }

    /// Returns the encoded size in bytes.
    pub fn wire_len(&self) -> usize {
        self.envelope.encoded_len()
    }

    /// Returns the remaining time to live. A record with a future timestamp is treated as issued now.
    pub fn remaining(&self, now: UnixMillis) -> Duration {
        let age = Duration::from_millis(now.0.saturating_sub(self.body.issued.0));
        self.body.ttl.saturating_sub(age)
    }

    /// Returns whether the record has expired. Persistent records do not expire.
    pub fn is_expired(&self, now: UnixMillis) -> bool {
        !self.is_persistent() && self.remaining(now).is_zero()
    }

    /// Returns whether holders retain the record beyond its time to live.
    pub(super) fn is_persistent(&self) -> bool {
        self.body.lasting && !self.body.withdrawn
    }

    /// Converts to the public [`Record`] type. Returns `None` for a withdrawal.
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

    /// Returns whether both records have the same value, announcer contact and flags.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let a = &self.body;
        let b = &other.body;
        (a.withdrawn, a.lasting) == (b.withdrawn, b.lasting)
            && a.value == b.value
            && a.announcer == b.announcer
    }

    /// Returns whether both records are regular ones from different instances of their announcer. Their sequence numbers
    /// then say nothing about their order if its clock has gone back.
    pub(super) const fn is_from_other_instance(&self, other: &RecordBody) -> bool {
        self.body.life != other.life && !self.body.lasting && !other.lasting
    }

    /// Returns whether a record that was just pushed takes this one's place.
    pub(super) const fn is_replaced_by(&self, pushed: &RecordBody) -> bool {
        self.body.sequence < pushed.sequence || self.is_from_other_instance(pushed)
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
    fn record_round_trips_and_rejects_tampering() {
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
    fn invalid_records_report_specific_errors() {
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
    fn remaining_time_follows_wall_clock_up_to_ttl() {
        let secret = SecretKey::from_seed([1; 32]);
        let signed = SignedRecord::sign(&secret, body(&secret));
        assert_eq!(signed.remaining(UnixMillis(1_010_000)), Duration::from_secs(50));
        assert_eq!(signed.remaining(UnixMillis(9_000_000)), Duration::ZERO);
        assert_eq!(signed.remaining(UnixMillis(0)), Duration::from_mins(1));
    }
}
