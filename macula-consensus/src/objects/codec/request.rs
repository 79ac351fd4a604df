//! Wire encoding and stateless validation of requests.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula_proto::wire;
use macula_proto::wire::object_request::Kind;

use super::super::answer::Refusal;
use super::super::command::{Request, Retention};
use super::super::limits::{
    APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, Bounded, TTL_MAX, TTL_MIN, VALUE_BYTES_MAX,
};
use super::super::position::{FencingToken, Nonce, RequestId, SessionId, WriterId, WriterSequence};
use super::{CodecError, split_one};
use crate::objects::change::LockMode;
use crate::objects::command::QueueOperation;
use crate::objects::limits::millis;

impl Request {
    /// Checks the limits that do not depend on the group's state.
    ///
    /// # Errors
    /// The [`Refusal`] that [`Objects`](crate::Objects) would answer with.
    pub fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::OpenSession { ttl, .. } => check_ttl(*ttl),
            Self::Campaign { value, .. } => check_size(Bounded::ValueBytes, value.len(), VALUE_BYTES_MAX),
            Self::Append { entries, .. } | Self::AppendFenced { entries, .. } => check_entries(entries),
            Self::Retain { retention, .. } => retention.check(),
            Self::Queue { operation, .. } => operation.check(),
            _ => Ok(()),
        }
    }

    pub(super) fn to_wire(&self) -> wire::ObjectRequest {
        let kind = match self.clone() {
            Self::OpenSession { nonce, ttl } => {
                Kind::SessionOpen(wire::SessionOpen { nonce: nonce.0, ttl_ms: millis(ttl) })
            }
            Self::CloseSession { session } => {
                Kind::SessionClose(wire::SessionClose { session: Some(session.to_wire()) })
            }
            Self::Campaign { session, election, request, value } => {
                let session = Some(session.to_wire());
                let election = election.as_str().into();
                Kind::ElectionCampaign(wire::ElectionCampaign {
                    session,
                    election,
                    request: request.0,
                    value,
                })
            }
            Self::Resign { session, election, campaign } => Kind::ElectionResign(wire::ElectionResign {
                session: Some(session.to_wire()),
                election: election.as_str().into(),
                request: campaign.0,
            }),
            Self::Acquire { session, lock, request, mode, wait } => Kind::LockAcquire(wire::LockAcquire {
                session: Some(session.to_wire()),
                lock: lock.as_str().into(),
                request: request.0,
                shared: mode == LockMode::Shared,
                wait,
            }),
            Self::Release { session, lock, acquired } => release(session, lock.as_str(), acquired, false),
            Self::Withdraw { session, lock, acquired } => release(session, lock.as_str(), acquired, true),
            Self::OpenWriter { log, nonce } => {
                Kind::LogOpenWriter(wire::LogOpenWriter { log: log.as_str().into(), nonce: nonce.0 })
            }
            Self::Append { log, writer, sequence, entries } => Kind::LogAppend(wire::LogAppend {
                log: log.as_str().into(),
                writer: Some(writer.to_wire()),
                sequence: sequence.0,
                entries: pack(&entries),
            }),
            Self::AppendFenced { token, log, writer, sequence, entries } => {
                Kind::LogAppendFenced(wire::LogAppendFenced {
                    log: log.as_str().into(),
                    writer: Some(writer.to_wire()),
                    sequence: sequence.0,
                    entries: pack(&entries),
                    token: Some(token.to_wire()),
                })
            }
            Self::Retain { log, retention } => Kind::LogRetain(wire::LogRetain {
                log: log.as_str().into(),
                entries: retention.entries,
                bytes: retention.bytes,
                age_ms: retention.age.map(millis),
            }),
            Self::DropLog { log } => Kind::LogDrop(wire::LogDrop { log: log.as_str().into() }),
            Self::Queue { log, operation } => Kind::LogQueue(operation.into_wire(log.as_str().into())),
        };
        wire::ObjectRequest { kind: Some(kind) }
    }

    pub(super) fn from_wire(request: wire::ObjectRequest) -> Result<Self, CodecError> {
        Ok(match request.kind.ok_or(CodecError::Kind("a request"))? {
            Kind::SessionOpen(open) => {
                Self::OpenSession { nonce: Nonce(open.nonce), ttl: Duration::from_millis(open.ttl_ms) }
            }
            Kind::SessionClose(close) => Self::CloseSession { session: SessionId::from_wire(close.session) },
            Kind::ElectionCampaign(campaign) => Self::Campaign {
                session: SessionId::from_wire(campaign.session),
                election: campaign.election.parse()?,
                request: RequestId(campaign.request),
                value: campaign.value,
            },
            Kind::ElectionResign(resign) => Self::Resign {
                session: SessionId::from_wire(resign.session),
                election: resign.election.parse()?,
                campaign: RequestId(resign.request),
            },
            Kind::LockAcquire(acquire) => Self::Acquire {
                session: SessionId::from_wire(acquire.session),
                lock: acquire.lock.parse()?,
                request: RequestId(acquire.request),
                mode: if acquire.shared { LockMode::Shared } else { LockMode::Exclusive },
                wait: acquire.wait,
            },
            Kind::LockRelease(release) => Self::from_release(&release)?,
            Kind::LogOpenWriter(open) => {
                Self::OpenWriter { log: open.log.parse()?, nonce: Nonce(open.nonce) }
            }
            Kind::LogAppend(append) => Self::Append {
                log: append.log.parse()?,
                writer: WriterId::from_wire(append.writer),
                sequence: WriterSequence(append.sequence),
                entries: unpack(append.entries)?,
            },
            Kind::LogAppendFenced(append) => Self::AppendFenced {
                token: FencingToken::from_wire(append.token),
                log: append.log.parse()?,
                writer: WriterId::from_wire(append.writer),
                sequence: WriterSequence(append.sequence),
                entries: unpack(append.entries)?,
            },
            Kind::LogRetain(retain) => Self::Retain {
                log: retain.log.parse()?,
                retention: Retention {
                    entries: retain.entries,
                    bytes: retain.bytes,
                    age: retain.age_ms.map(Duration::from_millis),
                },
            },
            Kind::LogDrop(log) => Self::DropLog { log: log.log.parse()? },
            Kind::LogQueue(queue) => {
                Self::Queue { log: queue.log.parse()?, operation: QueueOperation::from_wire(queue)? }
            }
        })
    }

    fn from_release(release: &wire::LockRelease) -> Result<Self, CodecError> {
        let session = SessionId::from_wire(release.session);
        let lock = release.lock.parse()?;
        let acquired = RequestId(release.request);
        Ok(match release.waiting_only {
            true => Self::Withdraw { session, lock, acquired },
            false => Self::Release { session, lock, acquired },
        })
    }
}

impl Retention {
    pub(crate) fn check(self) -> Result<(), Refusal> {
        let nothing = self.entries == 0 || self.bytes == 0 || self.age.is_some_and(|age| millis(age) == 0);
        if nothing { Err(Refusal::KeepsNothing) } else { Ok(()) }
    }
}

fn release(session: SessionId, lock: &str, acquired: RequestId, waiting_only: bool) -> Kind {
    let session = Some(session.to_wire());
    let lock = lock.into();
    Kind::LockRelease(wire::LockRelease { session, lock, request: acquired.0, waiting_only })
}

fn check_ttl(ttl: Duration) -> Result<(), Refusal> {
    let ttl = Duration::from_millis(millis(ttl));
    if (TTL_MIN..=TTL_MAX).contains(&ttl) { Ok(()) } else { Err(Refusal::Ttl(ttl)) }
}

pub(super) fn check_size(of: Bounded, given: usize, bound: usize) -> Result<(), Refusal> {
    match given <= bound {
        true => Ok(()),
        false => Err(Refusal::TooLarge { of, given: given as u64, bound: bound as u64 }),
    }
}

pub(super) fn check_entries(entries: &[Bytes]) -> Result<(), Refusal> {
    if entries.is_empty() {
        return Err(Refusal::Empty);
    }
    check_size(Bounded::AppendEntries, entries.len(), APPEND_ENTRIES_MAX)?;
    check_size(Bounded::AppendBytes, entries.iter().map(Bytes::len).sum(), APPEND_BYTES_MAX)
}

/// Packs entries with a length prefix each.
pub(super) fn pack(entries: &[Bytes]) -> Bytes {
    let mut packed = BytesMut::with_capacity(entries.iter().map(|entry| entry.len() + 4).sum());
    for entry in entries {
        prost::encoding::encode_varint(entry.len() as u64, &mut packed);
        packed.extend_from_slice(entry);
    }
    packed.freeze()
}

/// Unpacks entries without copying them.
pub(super) fn unpack(mut packed: Bytes) -> Result<Vec<Bytes>, CodecError> {
    let mut entries = Vec::new();
    while !packed.is_empty() {
        entries.push(split_one(&mut packed).ok_or(CodecError::CutShort("entries"))?);
    }
    Ok(entries)
}
