//! A log's capture: the one node that stores a durable subscription's messages in the log.
//!
//! The log records the highest sequence number that it has stored in the same command as the entries, and
//! skips numbers up to it. The subscription merges all publishers, so their number is unlimited.

use bytes::Bytes;
use macula_proto::NodeId;

use super::answer::{Answer, Answered, Ended, Refusal};
use super::log::Logs;
use super::names::LogName;
use super::position::Nonce;
use super::step::Step;

/// Information about a log's capture.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct CaptureInfo {
    /// The capturing node.
    pub owner: NodeId,
    /// The topic or pattern that is captured.
    pub pattern: String,
    /// Number of messages that have been stored.
    pub stored: u64,
    /// Number of matching messages that were lost before they reached the log.
    pub missed: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Capture {
    pub(super) info: CaptureInfo,
    pub(super) nonce: Nonce,
    /// Highest sequence number that has been stored.
    pub(super) sequence: u64,
}

impl Logs {
    pub(super) fn open_capture(
        &mut self,
        step: &mut Step<'_>,
        name: &LogName,
        nonce: Nonce,
        floor: u64,
        pattern: Option<String>,
    ) -> Answered {
        if pattern.is_some() {
            let info = CaptureInfo { owner: step.by, pattern: String::new(), stored: 0, missed: 0 };
            self.get_or_create(step, name)?.capture.get_or_insert(Capture { info, nonce, sequence: 0 });
        }
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        let capture = owned_by(log.capture.as_mut(), step.by)?;
        if capture.nonce != nonce {
            capture.nonce = nonce;
            capture.sequence = capture.sequence.min(floor);
        }
        if let Some(pattern) = pattern {
            capture.info.pattern = pattern;
        }
        Ok(Answer::Done)
    }

    pub(super) fn capture(
        &mut self,
        step: &mut Step<'_>,
        name: &LogName,
        nonce: Nonce,
        first: u64,
        missed: u64,
        mut entries: Vec<Bytes>,
    ) -> Answered {
        let log = self.by_name.get_mut(name).ok_or(Refusal::LogUnknown)?;
        let capture = owned_by(log.capture.as_mut(), step.by)?;
        if capture.nonce != nonce {
            return Err(Refusal::CaptureReopened);
        }
        let preceding = first.saturating_sub(1);
        let count = entries.len() as u64;
        let known = capture.sequence.saturating_sub(preceding).min(count);
        let missed = missed.min(preceding.saturating_sub(capture.sequence));
        capture.sequence = capture.sequence.max(preceding.saturating_add(count));
        capture.info.stored = capture.info.stored.saturating_add(count - known);
        capture.info.missed = capture.info.missed.saturating_add(missed);

        let start = log.next;
        let repeated = known == count;
        if !repeated {
            log.extend(step, name, entries.split_off(known as usize), self.clock);
        }
        Ok(Answer::Appended { first: start, next: log.next, repeated })
    }

    pub(super) fn close_capture(&mut self, by: NodeId, name: &LogName, own_only: bool) -> Answer {
        let is_meant = |capture: &mut Capture| !own_only || capture.info.owner == by;
        let closed = self.by_name.get_mut(name).and_then(|log| log.capture.take_if(is_meant));
        Answer::Ended(if closed.is_some() { Ended::Held } else { Ended::Nothing })
    }
}

fn owned_by(capture: Option<&mut Capture>, node: NodeId) -> Result<&mut Capture, Refusal> {
    let capture = capture.ok_or(Refusal::CaptureUnknown)?;
    if capture.info.owner == node { Ok(capture) } else { Err(Refusal::CaptureTaken) }
}
