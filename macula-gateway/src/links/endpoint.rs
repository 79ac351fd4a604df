//! The local end of a link, which persists across reconnections.

use std::sync::Arc;

use macula::pubsub::Pattern;
use macula::{Error, Realm};
use macula_proto::report;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::calls::{Calls, Procedures};
use super::frame::Frame;
use super::inbox::Inbox;
use super::outbox::Outbox;
use super::permit::Permit;
use super::status::Status;
use super::wire::{HEARTBEAT, Wire};
use crate::hub::Hub;

/// Number of unwritten messages at which fetching from the outbox pauses.
const UNSENT_MAX: usize = 256;

/// Number of unwritten calls and replies at which fetching them pauses.
const CALLS_MAX: usize = 16;

/// Number of messages being published locally at which reading pauses.
const UNFINISHED_MAX: usize = 4_096;

/// Close reason for a connection whose client was disconnected by the gateway.
pub(super) const SIGNED_OUT: &str = "the user was signed out or the node is shutting down";

/// The topics and procedures that cross a link, seen from one end.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkScope {
    /// Patterns of the local topics to send.
    pub(super) sent: Vec<Pattern>,
    /// Patterns of the remote topics to receive.
    pub(super) received: Vec<Pattern>,
    /// Prefix added to received topics.
    pub(super) prefix_here: String,
    /// Prefix added to sent topics.
    pub(super) prefix_there: String,
    pub(super) procedures: Procedures,
}

/// One end of a link, with its queues and status.
pub(super) struct LinkEndpoint {
    hub: Arc<Hub>,
    realm: Realm,
    procedures: Procedures,
    /// Random id of this end's message numbering.
    pub(super) run: u64,
    pub(super) outbox: Outbox,
    inbox: Inbox,
    permit: Arc<Permit>,
    pub(super) status: Arc<Status>,
}

impl LinkEndpoint {
    /// Subscribes to the topics to send, and starts queueing their messages.
    pub(super) async fn open(
        hub: &Arc<Hub>,
        realm: &Realm,
        scope: LinkScope,
        permit: Arc<Permit>,
        status: Arc<Status>,
    ) -> Result<Self, Error> {
        let LinkScope { sent, received, prefix_here, prefix_there, procedures } = scope;
        let outbox = Outbox::open(&hub.node, realm, &sent, &prefix_there, &permit, &status).await?;
        let inbox = Inbox::new(&hub.node, realm, received, &prefix_here, &status);
        Ok(Self {
            hub: hub.clone(),
            realm: realm.clone(),
            procedures,
            run: rand::random(),
            outbox,
            inbox,
            permit,
            status,
        })
    }

    /// Exchanges messages and calls until the connection fails, a right is missing or `signed_out` is
    /// cancelled. Returns the reason.
    ///
    /// `run` is the peer's run id.
    pub(super) async fn exchange(
        &mut self,
        Wire { reader, writer }: &mut Wire,
        run: u64,
        signed_out: &CancellationToken,
    ) -> String {
        let permit = self.permit.clone();
        let calls = Calls::open(&self.hub, &self.realm, &self.procedures, &self.status).await;
        let mut calls = match calls {
            Ok(calls) => calls,
            Err(error) => return writer.refuse(format!("cannot register a procedure: {error}")).await,
        };
        let is_new = self.inbox.follow(run);
        self.outbox.begin(is_new).await;
        self.status.up();
        let link = self.status.name();
        report!(self.hub.events, Info, "link_up", "a link to another mesh is up", link = link);
        let mut outgoing = Frame::default();
        let mut beats = interval(HEARTBEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Other threads sign users out and change the policy, so either can happen between iterations
            // even without an await.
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
                messages = self.outbox.next(), if outgoing.messages.len() < UNSENT_MAX => outgoing.messages.extend(messages),
                (number, is_taken) = self.inbox.next() => confirm(&mut outgoing, number, is_taken),
                further = calls.next(), if outgoing.calls.len() + outgoing.answers.len() < CALLS_MAX => outgoing.add(further),
                // Heartbeat. Message numbers start at 1, so this acknowledges nothing.
                _ = beats.tick() => outgoing.taken.push(0),
            }
        }
    }

    fn handle_frame(&mut self, incoming: Frame, calls: &mut Calls, outgoing: &mut Frame) {
        for message in incoming.messages {
            if let Some((number, is_taken)) = self.inbox.take(message, |path| self.outbox.came(path)) {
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
