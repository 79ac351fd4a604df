//! Wire encoding of answers.

use std::time::Duration;

use macula_proto::wire;
use macula_proto::wire::object_answer::Kind;

use super::super::answer::{Answer, Ended, GrantStatus, Refusal};
use super::super::limits::Bounded;
use super::super::position::{
    Epoch, FencingToken, LogId, LogIndex, LogOffset, RequestId, SessionId, WriterId, WriterSequence,
};
use super::CodecError;
use crate::objects::group_version::GroupVersion;
use crate::objects::limits::millis;

impl Answer {
    pub(super) fn to_wire(&self) -> wire::ObjectAnswer {
        let kind = match self {
            Self::SessionOpened { session, ttl } => Kind::SessionOpened(wire::SessionOpened {
                session: Some(session.to_wire()),
                ttl_ms: millis(*ttl),
            }),
            Self::Ended(was) => Kind::Ended(wire::ObjectEnded { was: was.to_wire() }),
            Self::Standing(grant_status) => Kind::Standing(grant_status.to_wire()),
            Self::WriterOpened { log, writer } => Kind::LogWriterOpened(wire::LogWriterOpened {
                log: Some(log.to_wire()),
                writer: Some(writer.to_wire()),
            }),
            Self::Appended { first, next, repeated } => {
                Kind::LogAppended(wire::LogAppended { first: first.0, next: next.0, repeated: *repeated })
            }
            Self::Done => Kind::Done(wire::ObjectDone {}),
            Self::Refused(refusal) => Kind::Refused(refusal.to_wire()),
        };
        wire::ObjectAnswer { kind: Some(kind) }
    }

    pub(super) fn from_wire(answer: wire::ObjectAnswer) -> Result<Self, CodecError> {
        Ok(match answer.kind.ok_or(CodecError::Kind("an answer"))? {
            Kind::SessionOpened(opened) => Self::SessionOpened {
                session: SessionId::from_wire(opened.session),
                ttl: Duration::from_millis(opened.ttl_ms),
            },
            Kind::Ended(ended) => Self::Ended(Ended::from_wire(ended.was)?),
            Kind::Standing(grant_status) => Self::Standing(GrantStatus::from_wire(&grant_status)?),
            Kind::LogWriterOpened(opened) => Self::WriterOpened {
                log: LogId::from_wire(opened.log),
                writer: WriterId::from_wire(opened.writer),
            },
            Kind::LogAppended(appended) => Self::Appended {
                first: LogOffset(appended.first),
                next: LogOffset(appended.next),
                repeated: appended.repeated,
            },
            Kind::Done(wire::ObjectDone {}) => Self::Done,
            Kind::Refused(refusal) => Self::Refused(Refusal::from_wire(&refusal)?),
        })
    }
}

impl Ended {
    const fn to_wire(self) -> u32 {
        match self {
            Self::Nothing => 0,
            Self::Waited => 1,
            Self::Held => 2,
        }
    }

    fn from_wire(was: u32) -> Result<Self, CodecError> {
        let all = [Self::Nothing, Self::Waited, Self::Held];
        all.into_iter().find(|ended| ended.to_wire() == was).ok_or(CodecError::Kind("an end"))
    }
}

impl GrantStatus {
    fn to_wire(self) -> wire::ObjectStanding {
        match self {
            Self::Granted(token) => {
                wire::ObjectStanding { kind: 1, token: Some(token.to_wire()), ..Default::default() }
            }
            Self::Waiting { ahead } => wire::ObjectStanding { kind: 2, ahead, ..Default::default() },
            Self::Busy => wire::ObjectStanding { kind: 3, ..Default::default() },
        }
    }

    fn from_wire(grant_status: &wire::ObjectStanding) -> Result<Self, CodecError> {
        match grant_status.kind {
            1 => Ok(Self::Granted(FencingToken::from_wire(grant_status.token))),
            2 => Ok(Self::Waiting { ahead: grant_status.ahead }),
            3 => Ok(Self::Busy),
            _ => Err(CodecError::Kind("a grant status")),
        }
    }
}

impl Refusal {
    fn to_wire(&self) -> wire::ObjectRefusal {
        let of = match self {
            Self::Full { of, .. } | Self::TooLarge { of, .. } => of.to_wire(),
            // Older releases ignore this mark, and report a stale token.
            Self::TokenUnknown(_) => 1,
            _ => 0,
        };
        let (code, place, number, bound) = match self {
            Self::SessionUnknown(session) => (1, Some(session.to_wire()), 0, 0),
            Self::SessionForeign(session) => (2, Some(session.to_wire()), 0, 0),
            Self::Ttl(ttl) => (3, None, millis(*ttl), 0),
            Self::RequestOver(request) => (4, None, request.0, 0),
            Self::RequestLate(request) => (5, None, request.0, 0),
            Self::Full { bound, .. } => (6, None, 0, *bound),
            Self::TooLarge { given, bound, .. } => (7, None, *given, *bound),
            Self::Empty => (8, None, 0, 0),
            Self::KeepsNothing => (9, None, 0, 0),
            Self::LogUnknown => (10, None, 0, 0),
            Self::WriterUnknown(writer) => (11, Some(writer.to_wire()), 0, 0),
            Self::WriterForeign(writer) => (12, Some(writer.to_wire()), 0, 0),
            Self::SequenceGap { expected } => (13, None, expected.0, 0),
            Self::SequenceOver { last } => (14, None, last.0, 0),
            Self::EpochPast(epoch) => (15, None, epoch.0, 0),
            Self::IndexPast { given, last } => (16, None, given.0, last.0),
            Self::Recovering => (17, None, 0, 0),
            Self::Fenced { given, seen } => (18, Some(given.to_wire()), seen.epoch.0, seen.index.0),
            Self::Version { needed, present } => (19, None, needed.0.into(), present.0.into()),
            Self::DiskFull => (20, None, 0, 0),
            // Older releases ignore the number, and report a full disk.
            Self::ShareFull => (20, None, 1, 0),
            Self::CaptureUnknown => (21, None, 0, 0),
            Self::CaptureTaken => (22, None, 0, 0),
            Self::CaptureReopened => (23, None, 0, 0),
            Self::ConsumerUnknown => (24, None, 0, 0),
            Self::ConsumerOptions => (25, None, 0, 0),
            Self::TokenUnknown(token) => (18, Some(token.to_wire()), 0, 0),
        };
        wire::ObjectRefusal { code, place, number, bound, of }
    }

    fn from_wire(refusal: &wire::ObjectRefusal) -> Result<Self, CodecError> {
        let unknown = CodecError::Kind("a refusal");
        let number = refusal.number;
        let bound = refusal.bound;
        let of = Bounded::from_wire(refusal.of);
        Ok(match refusal.code {
            1 => Self::SessionUnknown(SessionId::from_wire(refusal.place)),
            2 => Self::SessionForeign(SessionId::from_wire(refusal.place)),
            3 => Self::Ttl(Duration::from_millis(number)),
            4 => Self::RequestOver(RequestId(number)),
            5 => Self::RequestLate(RequestId(number)),
            6 => Self::Full { of: of.ok_or(unknown)?, bound },
            7 => Self::TooLarge { of: of.ok_or(unknown)?, given: number, bound },
            8 => Self::Empty,
            9 => Self::KeepsNothing,
            10 => Self::LogUnknown,
            11 => Self::WriterUnknown(WriterId::from_wire(refusal.place)),
            12 => Self::WriterForeign(WriterId::from_wire(refusal.place)),
            13 => Self::SequenceGap { expected: WriterSequence(number) },
            14 => Self::SequenceOver { last: WriterSequence(number) },
            15 => Self::EpochPast(Epoch(number)),
            16 => Self::IndexPast { given: LogIndex(number), last: LogIndex(bound) },
            17 => Self::Recovering,
            18 if refusal.of == 1 => Self::TokenUnknown(FencingToken::from_wire(refusal.place)),
            18 => Self::Fenced {
                given: FencingToken::from_wire(refusal.place),
                seen: FencingToken::new(Epoch(number), LogIndex(bound)),
            },
            19 => {
                let version = |number| u32::try_from(number).map(GroupVersion).map_err(|_| unknown.clone());
                Self::Version { needed: version(number)?, present: version(bound)? }
            }
            20 if number == 1 => Self::ShareFull,
            20 => Self::DiskFull,
            21 => Self::CaptureUnknown,
            22 => Self::CaptureTaken,
            23 => Self::CaptureReopened,
            24 => Self::ConsumerUnknown,
            25 => Self::ConsumerOptions,
            _ => return Err(unknown),
        })
    }
}
