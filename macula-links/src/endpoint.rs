//! The local end of a link, which persists across reconnections.

use std::sync::Arc;

use macula::Error;
use macula_proto::report;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::calls::Calls;
use crate::context::LinkContext;
use crate::frame::{Frame, Hello};
use crate::inbox::Inbox;
use crate::outbox::{Outbox, SENT_MAX};
use crate::source::BATCH;
use crate::wire::{HEARTBEAT, Wire};

/// Number of unwritten messages at which fetching from the outbox pauses.
const UNSENT_MAX: usize = 256;

/// Number of unwritten calls and replies at which fetching them pauses.
const CALLS_MAX: usize = 16;

/// Number of unpublished messages at which reading pauses. A well-behaved peer never reaches it, so its calls
/// and confirmations are still read while publishing is stalled.
const UNFINISHED_MAX: usize = SENT_MAX + BATCH;

/// Close reason for a connection whose client was disconnected by the gateway.
pub(crate) const SIGNED_OUT: &str = "the user was signed out or the node is shutting down";

/// One end of a link, with its queues.
pub(crate) struct LinkEndpoint {
    pub(crate) link: Arc<LinkContext>,
    /// Random id for this end's message sequence, which lets the peer detect a restart.
    run: u64,
    pub(crate) outbox: Outbox,
    pub(crate) inbox: Inbox,
}

impl LinkEndpoint {
    /// Subscribes to the topics to send, and starts queueing their messages.
    pub(crate) async fn open(link: &Arc<LinkContext>) -> Result<Self, Error> {
        let outbox = Outbox::open(link).await?;
        Ok(Self { link: link.clone(), run: rand::random(), outbox, inbox: Inbox::new(link) })
    }

    /// Adds this end's state to `hello`.
    pub(crate) fn hello(&self, hello: Hello) -> Hello {
        Hello { run: self.run, is_resumed: self.inbox.is_resumed(), ..hello }
    }

    /// Exchanges messages and calls until the connection fails, a permission check fails or `signed_out` is
    /// cancelled. Returns the close reason.
    pub(crate) async fn exchange(
        &mut self,
        Wire { reader, writer }: &mut Wire,
        peer: &Hello,
        signed_out: &CancellationToken,
    ) -> String {
        let link = self.link.clone();
        let LinkContext { hub, realm, scope, permit, status, .. } = &*link;
        let calls = Calls::open(hub, realm, &scope.procedures, status).await;
        let mut calls = match calls {
            Ok(calls) => calls,
            Err(error) => return writer.refuse(format!("cannot register a procedure: {error}")).await,
        };
        let is_new_run = self.inbox.begin(peer.run);
        self.outbox.begin(peer, is_new_run).await;
        status.up();
        report!(hub.events, Info, "link_up", "a link to another mesh is up", link = status.name());
        let mut outgoing = Frame::default();
        let mut beats = interval(HEARTBEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Recheck on every iteration. Other threads can sign the user out or change the policy even if
            // this task never yields.
            if signed_out.is_cancelled() {
                return SIGNED_OUT.into();
            }
            let is_written = outgoing.is_empty() && writer.is_flushed();
            tokio::select! {
                incoming = reader.next(), if self.inbox.len() < UNFINISHED_MAX => match incoming {
                    Ok(Frame { hello: Some(hello), .. }) => return hello.refusal,
                    Ok(_) if signed_out.is_cancelled() => {}
                    Ok(incoming) => match permit.check() {
                        Ok(()) => self.handle_frame(incoming, &mut calls, &mut outgoing),
                        Err(why) => return writer.refuse(why).await,
                    },
                    Err(why) => return why,
                },
                written = permit.guard(writer.write(&mut outgoing)), if !is_written => if let Err(why) = written {
                    return writer.refuse(why).await;
                },
                messages = self.outbox.next(), if outgoing.messages.len() < UNSENT_MAX => match messages {
                    Ok(messages) => outgoing.messages.extend(messages),
                    Err(why) => return writer.refuse(permit.check().err().unwrap_or(why)).await,
                },
                (number, is_taken) = self.inbox.next() => confirm(&mut outgoing, number, is_taken),
                further = calls.next(), if outgoing.calls.len() + outgoing.answers.len() < CALLS_MAX => outgoing.add(further),
                // The next iteration checks whether the queue may stay on disk.
                () = hub.policy_changed.notified() => {}
                // Heartbeat. Message numbers start at 1, so this acknowledges nothing.
                _ = beats.tick() => outgoing.taken.push(0),
            }
        }
    }

    fn handle_frame(&mut self, incoming: Frame, calls: &mut Calls, outgoing: &mut Frame) {
        for message in incoming.messages {
            if let Some((number, is_taken)) =
                self.inbox.receive(message, |path| self.outbox.note_remote(path))
            {
                confirm(outgoing, number, is_taken);
            }
        }
        incoming.taken.into_iter().for_each(|number| self.outbox.confirm(number, true));
        incoming.missed.into_iter().for_each(|number| self.outbox.confirm(number, false));
        outgoing.answers.extend(incoming.calls.into_iter().filter_map(|call| calls.called(call).err()));
        incoming.answers.into_iter().for_each(|answer| calls.answered(answer));
        incoming.cancelled.into_iter().for_each(|number| calls.cancelled(number));
    }
}

fn confirm(outgoing: &mut Frame, number: u64, is_taken: bool) {
    let numbers = if is_taken { &mut outgoing.taken } else { &mut outgoing.missed };
    numbers.push(number);
}
