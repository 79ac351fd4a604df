//! The operations on a log's capture, consumers and shares.

use macula_proto::UnixMillis;

use super::answer::{Answer, Answered};
use super::command::QueueOperation;
use super::consumer::{Pull, Worker};
use super::log::Logs;
use super::names::LogName;
use super::step::Step;

impl Logs {
    pub(super) fn operate(
        &mut self,
        step: &mut Step<'_>,
        now: UnixMillis,
        log: &LogName,
        operation: QueueOperation,
    ) -> Answered {
        match operation {
            QueueOperation::OpenCapture { nonce, floor, pattern } => {
                self.open_capture(step, log, nonce, floor, pattern)
            }
            QueueOperation::Capture { nonce, first, missed, entries } => {
                self.capture(step, log, nonce, first, missed, entries)
            }
            QueueOperation::CloseCapture { own_only } => Ok(self.close_capture(step.by, log, own_only)),
            QueueOperation::OpenConsumer { name, options } => self.open_consumer(step, log, name, options),
            QueueOperation::DropConsumer { name } => Ok(self.drop_consumer(step, log, &name)),
            QueueOperation::Pull { consumer, session, request, count } => self.pull(
                step,
                now,
                log,
                consumer,
                &Pull { worker: Worker { session, request }, count, absent: &[] },
            ),
            QueueOperation::PullAround { consumer, session, request, count, absent } => self.pull(
                step,
                now,
                log,
                consumer,
                &Pull { worker: Worker { session, request }, count, absent: &absent },
            ),
            QueueOperation::ShareBySite { prefix } => self.share_by_site(step, log, prefix),
            QueueOperation::DeleteSite { site } => self.delete_site(step, log, site),
            QueueOperation::Evict { id, limit, bytes, first, floors } => {
                if self.by_name.get(log).is_some_and(|log| log.id == id && log.retention.bytes == limit) {
                    self.evict(step, log, bytes, first, floors);
                }
                Ok(Answer::Done)
            }
            QueueOperation::Settle { consumer, is_done, handouts } => {
                self.settle(now, log, consumer, is_done, &handouts)
            }
            QueueOperation::DeadLetter { consumer, offset, target, entry } => {
                self.dead_letter(step, log, consumer, offset, &target, entry)
            }
        }
    }
}
