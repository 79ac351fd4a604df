//! [`End`]: this mesh's end of a link. It goes on from connection to connection.

use std::sync::Arc;

use macula::{Error, Pattern, Realm};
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

/// Messages that wait until they are written; then the next ones are fetched.
const SAID_MAX: usize = 256;

/// The same for calls and answers.
const CALLS_MAX: usize = 16;

/// Messages that are being published here; then the next ones are read.
const UNFINISHED_MAX: usize = 4_096;

/// Why a connection ends whose client has to go.
pub(super) const SIGNED_OUT: &str = "it was signed out, or the node stops";

/// What passes over a link, seen from one end.
#[derive(Clone, Debug, Default)]
pub(super) struct Passing {
    /// Topics here.
    pub(super) sent: Vec<Pattern>,
    /// Topics there.
    pub(super) received: Vec<Pattern>,
    /// In front of what is received.
    pub(super) prefix_here: String,
    /// In front of what is sent.
    pub(super) prefix_there: String,
    pub(super) procedures: Procedures,
}

/// See the module.
pub(super) struct End {
    hub: Arc<Hub>,
    realm: Realm,
    procedures: Procedures,
    /// Names the count of its messages.
    pub(super) run: u64,
    pub(super) outbox: Outbox,
    inbox: Inbox,
    permit: Arc<Permit>,
    pub(super) status: Arc<Status>,
}

impl End {
    /// Collects what is for the other mesh from now on.
    pub(super) async fn open(
        hub: &Arc<Hub>,
        realm: &Realm,
        passing: Passing,
        permit: Arc<Permit>,
        status: Arc<Status>,
    ) -> Result<Self, Error> {
        let Passing { sent, received, prefix_here, prefix_there, procedures } = passing;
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

    /// Passes messages and calls until the connection is lost, a right is missing or `signed_out` is cancelled, and returns the reason.
    /// `run` is the other end's.
    pub(super) async fn talk(
        &mut self,
        Wire { reader, writer }: &mut Wire,
        run: u64,
        signed_out: &CancellationToken,
    ) -> String {
        let permit = self.permit.clone();
        let calls = Calls::open(&self.hub, &self.realm, &self.procedures, &self.status).await;
        let mut calls = match calls {
            Ok(calls) => calls,
            Err(error) => return writer.refuse(format!("a procedure cannot be offered: {error}")).await,
        };
        let is_new = self.inbox.follow(run);
        self.outbox.begin(is_new).await;
        self.status.up();
        let link = self.status.name();
        report!(self.hub.events, Info, "link_up", "a link to another mesh is up", link = link);
        let mut said = Frame::default();
        let mut beats = interval(HEARTBEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Other threads sign users out and change the policy, so both can happen between two rounds that do not wait.
            if signed_out.is_cancelled() {
                return SIGNED_OUT.into();
            }
            let is_written = said.is_empty() && writer.is_flushed();
            tokio::select! {
                heard = reader.next(), if self.inbox.len() < UNFINISHED_MAX => match heard {
                    Ok(Frame { hello: Some(hello), .. }) => return hello.refusal,
                    Ok(_) if signed_out.is_cancelled() => {}
                    Ok(heard) => match permit.check() {
                        Ok(()) => self.hear(heard, &mut calls, &mut said),
                        Err(why) => return writer.refuse(why).await,
                    },
                    Err(why) => return why,
                },
                written = permit.guard(writer.write(&mut said)), if !is_written => if let Err(why) = written {
                    return writer.refuse(why).await;
                },
                messages = self.outbox.next(), if said.messages.len() < SAID_MAX => said.messages.extend(messages),
                (number, is_taken) = self.inbox.next() => confirm(&mut said, number, is_taken),
                further = calls.next(), if said.calls.len() + said.answers.len() < CALLS_MAX => said.add(further),
                // This confirms no message. It only shows that this end is there.
                _ = beats.tick() => said.taken.push(0),
            }
        }
    }

    fn hear(&mut self, heard: Frame, calls: &mut Calls, said: &mut Frame) {
        for message in heard.messages {
            if let Some((number, is_taken)) = self.inbox.take(message, |path| self.outbox.came(path)) {
                confirm(said, number, is_taken);
            }
        }
        heard.taken.into_iter().for_each(|number| self.outbox.confirm(number, true));
        heard.missed.into_iter().for_each(|number| self.outbox.confirm(number, false));
        said.answers.extend(heard.calls.into_iter().filter_map(|call| calls.called(call).err()));
        heard.answers.into_iter().for_each(|answer| calls.answered(answer));
        heard.cancelled.into_iter().for_each(|number| calls.cancelled(number));
    }
}

fn confirm(said: &mut Frame, number: u64, is_taken: bool) {
    let numbers = if is_taken { &mut said.taken } else { &mut said.missed };
    numbers.push(number);
}
