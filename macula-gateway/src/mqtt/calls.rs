//! Procedures by way of MQTT 5: `$call/…` calls one, and who subscribes to `$serve/…` answers calls.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula::authorization::Right;
use macula::{CallRequest, Error, HandlerError, Name, Payload, Reply};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::codec::Reason;
use super::payload::{CORRELATION_DATA, RESPONSE_TOPIC, is_special};
use super::topics;
use crate::client::Client;
use crate::hub::Hub;
use crate::offers::{Asked, Offer, OfferError, PROCEDURES_MAX};

/// Most calls of one client that wait for their answers, and most that it has not answered.
const CALLS_MAX: usize = 64;

/// The user property that says why a call has no result.
const ERROR: &str = "error";

/// A message for the client alone.
pub(super) type Letter = (Name, Payload);

/// The calls of one client, in both directions.
pub(super) struct Calls {
    /// Those that it makes: what it is answered.
    made: JoinSet<Option<Letter>>,
    offers: BTreeMap<Name, Offer>,
    asked: mpsc::Receiver<Asked>,
    ask: mpsc::Sender<Asked>,
    /// Those that it is to answer.
    open: BTreeMap<u64, oneshot::Sender<Result<Reply, HandlerError>>>,
    last_number: u64,
}

impl Default for Calls {
    fn default() -> Self {
        let (ask, asked) = mpsc::channel(CALLS_MAX);
        let made = JoinSet::new();
        let offers = BTreeMap::new();
        let open = BTreeMap::new();
        Self { made, offers, asked, ask, open, last_number: 0 }
    }
}

impl Calls {
    /// Calls a procedure. The answer goes to the message's response topic, and to this client alone.
    pub(super) fn call(
        &mut self,
        hub: &Hub,
        client: &Client,
        procedure: Name,
        request: Payload,
        timeout: Option<Duration>,
    ) -> Reason {
        if let Err(error) = client.may(Right::Call, procedure.as_str()) {
            tracing::info!(%error, "a client's call is refused");
            return Reason::NotAuthorized;
        }
        if self.made.len() >= CALLS_MAX {
            return Reason::QuotaExceeded;
        }
        let answer_to = request.headers.get(RESPONSE_TOPIC).and_then(|topic| str::from_utf8(topic).ok());
        let Ok(answer_to) = answer_to.map(topics::name).transpose() else { return Reason::TopicInvalid };
        let correlation = request.headers.get(CORRELATION_DATA).cloned();
        let mut call = CallRequest::new(procedure).realm(hub.node.realm()).payload(request.bytes.clone());
        call = call.content_type(&*request.content_type);
        for (name, value) in request.headers.iter().filter(|(name, _)| !is_special(name)) {
            call = call.header(name, String::from_utf8_lossy(value));
        }
        if let Some(timeout) = timeout {
            call = call.timeout(timeout);
        }
        let node = hub.node.clone();
        self.made.spawn(async move {
            let result = node.call_with(call).await;
            answer_to.map(|topic| (topic, answer(result, correlation)))
        });
        Reason::Success
    }

    /// Has the client answer calls of a procedure.
    pub(super) async fn serve(&mut self, hub: &Hub, client: &Client, procedure: Name) -> Result<(), Reason> {
        if self.offers.len() >= PROCEDURES_MAX && !self.offers.contains_key(&procedure) {
            return Err(Reason::QuotaExceeded);
        }
        let offered = hub.offers.serve(&hub.node, client, procedure.clone(), self.ask.clone()).await;
        let offer = offered.map_err(|error| {
            tracing::info!(%procedure, %error, "a client may not answer calls");
            match error {
                OfferError::Forbidden(_) => Reason::NotAuthorized,
                OfferError::Mesh(_) => Reason::Unspecified,
            }
        })?;
        self.offers.insert(procedure, offer);
        Ok(())
    }

    /// Ends that. Returns whether it did answer them.
    pub(super) fn stop_serving(&mut self, procedure: &Name) -> bool {
        self.offers.remove(procedure).is_some()
    }

    /// The client answers a call.
    pub(super) fn answer(&mut self, number: u64, payload: &Payload) -> Reason {
        let Some(answer) = self.open.remove(&number) else { return Reason::NoMatchingSubscribers };
        let reply = match payload.headers.get(ERROR) {
            Some(error) => Err(HandlerError::new(String::from_utf8_lossy(error))),
            None => {
                let reply = Reply::new(payload.bytes.clone()).content_type(&*payload.content_type);
                let headers = payload.headers.iter().filter(|(name, _)| !is_special(name));
                Ok(headers
                    .fold(reply, |reply, (name, value)| reply.header(name, String::from_utf8_lossy(value))))
            }
        };
        // An error: the caller does not wait any more.
        let _ = answer.send(reply);
        Reason::Success
    }

    /// The next message about calls for the client. Cancel-safe.
    pub(super) async fn next(&mut self) -> Letter {
        loop {
            tokio::select! {
                Some(answered) = self.made.join_next() => {
                    // An error: the call's task panicked, or the program ends.
                    if let Ok(Some(answer)) = answered {
                        return answer;
                    }
                }
                Some(asked) = self.asked.recv() => {
                    if let Some(question) = self.ask_client(asked) {
                        return question;
                    }
                }
            }
        }
    }

    /// The message that asks the client. `None`: it has too many open already, and the caller is told that the handler was stopped.
    fn ask_client(&mut self, asked: Asked) -> Option<Letter> {
        self.open.retain(|_, answer| !answer.is_closed());
        let Asked { call, answer } = asked;
        if self.open.len() >= CALLS_MAX {
            return None;
        }
        self.last_number += 1;
        self.open.insert(self.last_number, answer);
        let topic = topics::name(&format!("$serve/{}", topics::topic(call.procedure.as_str()))).ok()?;
        let payload = Payload::new(call.payload).content_type(&call.content_type);
        let payload = payload.header(RESPONSE_TOPIC, format!("$answer/{}", self.last_number));
        let headers = call.headers.iter();
        Some((topic, headers.fold(payload, |payload, (name, value)| payload.header(name, value.clone()))))
    }
}

fn answer(result: Result<Reply, Error>, correlation: Option<Bytes>) -> Payload {
    // It stands first, so that it counts whichever headers the reply has.
    let payload =
        correlation.into_iter().fold(Payload::default(), |it, data| it.header(CORRELATION_DATA, data));
    match result {
        Ok(reply) => {
            let payload = Payload { bytes: reply.payload, ..payload }.content_type(&reply.content_type);
            reply.headers.iter().fold(payload, |payload, (name, value)| payload.header(name, value.clone()))
        }
        Err(error) => payload.header(ERROR, error.to_string()),
    }
}
