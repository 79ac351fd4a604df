//! Wire encoding and stateless validation of the operations on captures and consumers.

use std::time::Duration;

use bytes::Bytes;
use macula_consensus_store::shares::{Floor, ShareRules};
use macula_proto::limits::NAME_BYTES_MAX;
use macula_proto::wire;
use macula_proto::wire::log_queue::Operation;

use super::super::answer::Refusal;
use super::super::consumer::{Handout, Settings};
use super::super::limits::{Bounded, OPEN_ENTRIES_MAX};
use super::super::position::{ConsumerId, LogId, LogOffset, Nonce, RequestId, SessionId};
use super::request::{self, check_entries, check_size};
use super::{CodecError, pack, unpack};
use crate::objects::command::{ConsumerOptions, QueueOperation};
use crate::objects::limits::millis;

impl QueueOperation {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        match self {
            Self::OpenCapture { pattern: Some(pattern), .. }
            | Self::ShareBySite { prefix: pattern }
            | Self::DeleteSite { site: pattern } => {
                check_size(Bounded::PatternBytes, pattern.len(), NAME_BYTES_MAX)
            }
            Self::Capture { entries, .. } => check_entries(entries),
            Self::OpenConsumer { options, .. } => Settings::DEFAULT.with(*options).check(),
            Self::Settle { handouts, .. } => check_size(Bounded::Handouts, handouts.len(), OPEN_ENTRIES_MAX),
            Self::DeadLetter { entry, .. } => check_entries(std::slice::from_ref(entry)),
            _ => Ok(()),
        }
    }

    pub(super) fn into_wire(self, log: String) -> wire::LogQueue {
        let queue = wire::LogQueue { log, ..Default::default() };
        let pull = |consumer: ConsumerId, session: SessionId, request: RequestId, count, absent| {
            Operation::ConsumerPull(wire::ConsumerPull {
                consumer: Some(consumer.to_wire()),
                session: Some(session.to_wire()),
                request: request.0,
                count,
                absent,
            })
        };
        let operation = match self {
            Self::ShareBySite { prefix } => return wire::LogQueue { share_prefix: Some(prefix), ..queue },
            Self::DeleteSite { site } => return wire::LogQueue { deleted_site: Some(site), ..queue },
            Self::Evict { id, limit, bytes, first, floors } => {
                let mut rules = ShareRules::default();
                let floor = |(site, offset): (String, LogOffset)| {
                    (site, Floor { offset: offset.0, is_eviction: true })
                };
                rules.floors.extend(floors.into_iter().map(floor));
                let floors = rules.encode().into();
                let eviction =
                    wire::LogEviction { log: Some(id.to_wire()), limit, bytes, first: first.0, floors };
                return wire::LogQueue { eviction: Some(eviction), ..queue };
            }
            Self::OpenCapture { nonce, floor, pattern } => {
                Operation::CaptureOpen(wire::CaptureOpen { nonce: nonce.0, floor, pattern })
            }
            Self::Capture { nonce, first, missed, entries } => {
                let entries = request::pack(&entries);
                Operation::CaptureAppend(wire::CaptureAppend { nonce: nonce.0, first, missed, entries })
            }
            Self::CloseCapture { own_only } => Operation::CaptureClose(wire::CaptureClose { own_only }),
            Self::OpenConsumer { name, options } => Operation::ConsumerOpen(wire::ConsumerOpen {
                name: name.as_str().into(),
                timeout_ms: options.timeout.map(millis),
                retry_delay_ms: options.retry_delay.map(millis),
                attempts: options.attempts,
                from: options.from.map(|from| from.0),
            }),
            Self::DropConsumer { name } => {
                Operation::ConsumerDrop(wire::ConsumerDrop { name: name.as_str().into() })
            }
            Self::Pull { consumer, session, request, count } => pull(consumer, session, request, count, None),
            Self::PullAround { consumer, session, request, count, absent } => pull(
                consumer,
                session,
                request,
                count,
                Some(pack(absent.into_iter().map(|gap| (gap.start, gap.end)))),
            ),
            Self::Settle { consumer, is_done, handouts } => Operation::ConsumerSettle(wire::ConsumerSettle {
                consumer: Some(consumer.to_wire()),
                is_done,
                handouts: pack_handouts(&handouts),
            }),
            Self::DeadLetter { consumer, offset, target, entry } => {
                Operation::ConsumerDeadLetter(wire::ConsumerDeadLetter {
                    consumer: Some(consumer.to_wire()),
                    offset: offset.0,
                    target: target.as_str().into(),
                    entry,
                })
            }
        };
        wire::LogQueue { operation: Some(operation), ..queue }
    }

    pub(super) fn from_wire(queue: wire::LogQueue) -> Result<Self, CodecError> {
        if let Some(wire::LogEviction { log, limit, bytes, first, floors }) = queue.eviction {
            let floors = ShareRules::decode(&floors).ok_or(CodecError::CutShort("floors"))?.floors;
            let floors = floors.into_iter().map(|(site, floor)| (site, LogOffset(floor.offset))).collect();
            return Ok(Self::Evict {
                id: LogId::from_wire(log),
                limit,
                bytes,
                first: LogOffset(first),
                floors,
            });
        } else if let Some(prefix) = queue.share_prefix {
            return Ok(Self::ShareBySite { prefix });
        } else if let Some(site) = queue.deleted_site {
            return Ok(Self::DeleteSite { site });
        }
        Ok(match queue.operation.ok_or(CodecError::Kind("a queue operation"))? {
            Operation::CaptureOpen(open) => {
                Self::OpenCapture { nonce: Nonce(open.nonce), floor: open.floor, pattern: open.pattern }
            }
            Operation::CaptureAppend(append) => Self::Capture {
                nonce: Nonce(append.nonce),
                first: append.first,
                missed: append.missed,
                entries: request::unpack(append.entries)?,
            },
            Operation::CaptureClose(close) => Self::CloseCapture { own_only: close.own_only },
            Operation::ConsumerOpen(open) => Self::OpenConsumer {
                name: open.name.parse()?,
                options: ConsumerOptions {
                    timeout: open.timeout_ms.map(Duration::from_millis),
                    retry_delay: open.retry_delay_ms.map(Duration::from_millis),
                    attempts: open.attempts,
                    from: open.from.map(LogOffset),
                },
            },
            Operation::ConsumerDrop(consumer) => Self::DropConsumer { name: consumer.name.parse()? },
            Operation::ConsumerPull(pull) => {
                let consumer = ConsumerId::from_wire(pull.consumer);
                let session = SessionId::from_wire(pull.session);
                let request = RequestId(pull.request);
                match pull
                    .absent
                    .map(|absent| unpack(&absent, "gaps", |start, end| start..end))
                    .transpose()?
                {
                    Some(absent) => {
                        Self::PullAround { consumer, session, request, count: pull.count, absent }
                    }
                    None => Self::Pull { consumer, session, request, count: pull.count },
                }
            }
            Operation::ConsumerSettle(settle) => Self::Settle {
                consumer: ConsumerId::from_wire(settle.consumer),
                is_done: settle.is_done,
                handouts: unpack_handouts(&settle.handouts)?,
            },
            Operation::ConsumerDeadLetter(letter) => Self::DeadLetter {
                consumer: ConsumerId::from_wire(letter.consumer),
                offset: LogOffset(letter.offset),
                target: letter.target.parse()?,
                entry: letter.entry,
            },
        })
    }
}

pub(crate) fn pack_handouts(handouts: &[Handout]) -> Bytes {
    pack(handouts.iter().map(|handout| (handout.offset.0, u64::from(handout.attempt))))
}

pub(crate) fn unpack_handouts(packed: &Bytes) -> Result<Vec<Handout>, CodecError> {
    unpack(packed, "handouts", |offset, attempt| Handout {
        offset: LogOffset(offset),
        attempt: u32::try_from(attempt).unwrap_or(u32::MAX),
    })
}
