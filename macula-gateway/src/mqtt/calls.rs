//! Procedure calls over MQTT 5. Clients publish to `$call/…` to call a procedure, and subscribe to `$serve/…`
//! to serve one.

use std::collections::BTreeMap;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use macula::authorization::Right;
use macula::pubsub::Payload;
use macula::{CallRequest, Error, HandlerError, Name, Reply};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::offers::{IncomingCall, Offer, OfferError, PROCEDURES_MAX};
use macula_gateway_core::properties::{CORRELATION_DATA, RESPONSE_TOPIC, is_special};
use macula_mqtt::codec::Reason;
use macula_mqtt::topics;
use macula_proto::erase::boxed;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Maximum number of pending calls per client in each direction.
const CALLS_MAX: usize = 64;

/// The user property that carries the error of a failed call.
const ERROR: &str = "error";

/// A message addressed to a single client.
pub(super) type DirectMessage = (Name, Payload);

/// The incoming and outgoing calls of one client.
pub(super) struct Calls {
    /// Outgoing calls. Each task returns the response to deliver.
    outgoing: JoinSet<Option<DirectMessage>>,
    offers: BTreeMap<Name, Offer>,
    incoming: mpsc::Receiver<IncomingCall>,
    sender: mpsc::Sender<IncomingCall>,
    /// Incoming calls that await the client's reply.
    open: BTreeMap<u64, oneshot::Sender<Result<Reply, HandlerError>>>,
    last_number: u64,
}

impl Default for Calls {
    fn default() -> Self {
        let (sender, incoming) = mpsc::channel(CALLS_MAX);
        let outgoing = JoinSet::new();
        let offers = BTreeMap::new();
        let open = BTreeMap::new();
        Self { outgoing, offers, incoming, sender, open, last_number: 0 }
    }
}

impl Calls {
    /// Starts a call. The reply is delivered on the request's Response Topic, to this client only.
    pub(super) fn call(
        &mut self,
        hub: &Hub,
        client: &Client,
        procedure: Name,
        request: Payload,
        timeout: Option<Duration>,
    ) -> Reason {
        if let Err(error) = client.may(Right::Call, procedure.as_str()) {
            tracing::info!(%error, "refused a client's call");
            return Reason::NotAuthorized;
        }
        if self.outgoing.len() >= CALLS_MAX {
            return Reason::QuotaExceeded;
        }
        let Ok(charge) = hub.quotas.request(client.user(), request.bytes.len()) else {
            return Reason::QuotaExceeded;
        };
        let response_topic = request.headers.get(RESPONSE_TOPIC).and_then(|topic| str::from_utf8(topic).ok());
        let Ok(response_topic) = response_topic.map(topics::name).transpose() else {
            return Reason::TopicInvalid;
        };
        let correlation = request.headers.get(CORRELATION_DATA).cloned();
        let Ok(procedure) = hub.namespace.mesh_name(&procedure) else { return Reason::TopicInvalid };
        let mut call =
            CallRequest::new(procedure.into_owned()).realm(hub.node.realm()).payload(request.bytes.clone());
        call = call.content_type(&*request.content_type);
        call.user = Some(client.user().clone());
        for (name, value) in request.headers.iter().filter(|(name, _)| !is_special(name)) {
            call = call.header(name, String::from_utf8_lossy(value));
        }
        if let Some(timeout) = timeout {
            call = call.timeout(timeout);
        }
        let node = hub.node.clone();
        self.outgoing.spawn(boxed(async move {
            let result = node.call_with(call).await;
            drop(charge);
            response_topic.map(|topic| (topic, answer(result, correlation)))
        }));
        Reason::Success
    }

    /// Registers the client as a provider of `procedure`.
    pub(super) async fn serve(&mut self, hub: &Hub, client: &Client, procedure: Name) -> Result<(), Reason> {
        if self.offers.len() >= PROCEDURES_MAX && !self.offers.contains_key(&procedure) {
            return Err(Reason::QuotaExceeded);
        }
        let offered =
            hub.offers.serve(&hub.node, &hub.quotas, client, procedure.clone(), self.sender.clone()).await;
        let offer = offered.map_err(|error| {
            tracing::info!(%procedure, %error, "refused a client's request to serve a procedure");
            match error {
                OfferError::Forbidden(_) => Reason::NotAuthorized,
                OfferError::Quota(_) => Reason::QuotaExceeded,
                OfferError::Mesh(_) => Reason::Unspecified,
            }
        })?;
        self.offers.insert(procedure, offer);
        Ok(())
    }

    /// Stops serving `procedure`. Returns whether it was being served.
    pub(super) fn stop_serving(&mut self, procedure: &Name) -> bool {
        self.offers.remove(procedure).is_some()
    }

    /// Completes an incoming call with the client's reply.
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
        // The caller may have cancelled.
        let _ = answer.send(reply);
        Reason::Success
    }

    /// Polls for the next reply or incoming call to deliver.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<DirectMessage> {
        while let Poll::Ready(Some(answered)) = self.outgoing.poll_join_next(context) {
            // A join error means that the task panicked or the runtime is shutting down.
            if let Ok(Some(answer)) = answered {
                return Poll::Ready(answer);
            }
        }
        while let Poll::Ready(Some(incoming)) = self.incoming.poll_recv(context) {
            if let Some(message) = self.deliver_call(incoming) {
                return Poll::Ready(message);
            }
        }
        Poll::Pending
    }

    /// Builds the message that delivers a call. Returns `None` if too many are pending, and the caller then
    /// sees a stopped handler.
    fn deliver_call(&mut self, incoming: IncomingCall) -> Option<DirectMessage> {
        self.open.retain(|_, answer| !answer.is_closed());
        let IncomingCall { call, answer } = incoming;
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
    // Correlation Data goes first, so that it takes precedence over a reply header of the same name.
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
