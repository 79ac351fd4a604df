//! Procedures that a client serves over its WebSocket.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use macula::pubsub::Payload;
use macula::{Call, HandlerError, Name, Reply};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::offers::{IncomingCall, Offer, PROCEDURES_MAX};
use macula_http::answer::millis;
use macula_http::messaging::text_headers;
use macula_http::{ErrorCode, Failure};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::writer::Responses;
use crate::http::content::JsonPayload;

/// The result of a call.
pub(super) type Outcome = Result<Reply, HandlerError>;

/// One connection's procedures and pending calls. Cheap to clone.
#[derive(Clone)]
pub(super) struct ServedProcedures {
    /// Queue through which calls reach the connection.
    calls: mpsc::Sender<IncomingCall>,
    offers: Arc<Mutex<BTreeMap<Name, Offered>>>,
    pending: Arc<Mutex<HashMap<u64, PendingCall>>>,
}

struct PendingCall {
    call: Arc<Call>,
    reply: oneshot::Sender<Outcome>,
}

struct Offered {
    /// Request id of the `serve` command.
    id: u32,
    /// `None` until registration completes.
    _offer: Option<Offer>,
}

/// The message that delivers a call to the client.
#[derive(Serialize)]
struct CallNotification {
    call: CallDetails,
}

#[derive(Serialize)]
struct CallDetails {
    number: u64,
    serve: u32,
    procedure: String,
    #[serde(flatten)]
    content: JsonPayload,
    caller: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    timeout_ms: u64,
}

impl ServedProcedures {
    pub(super) fn new(calls: mpsc::Sender<IncomingCall>) -> Self {
        Self { calls, offers: Arc::default(), pending: Arc::default() }
    }

    /// Registers the client as a provider of `procedure`.
    pub(super) async fn offer(
        self,
        hub: Arc<Hub>,
        client: Arc<Client>,
        id: u32,
        procedure: Name,
    ) -> Result<(), Failure> {
        // Prepare for calls first, since they can arrive before registration returns.
        self.expect_calls(id, &procedure)?;
        let outcome =
            hub.offers.serve(&hub.node, &hub.quotas, &client, procedure.clone(), self.calls.clone()).await;
        let mut offers = self.offers.lock();
        match outcome {
            Ok(offer) => {
                if let Some(offered) = offers.get_mut(&procedure).filter(|offered| offered.id == id) {
                    offered._offer = Some(offer);
                }
                Ok(())
            }
            Err(error) => {
                offers.remove(&procedure);
                Err(error.into())
            }
        }
    }

    fn expect_calls(&self, id: u32, procedure: &Name) -> Result<(), Failure> {
        let mut offers = self.offers.lock();
        if offers.contains_key(procedure) {
            let why = format!("this connection already serves `{procedure}`");
            return Err(Failure::new(ErrorCode::Conflict, why));
        }
        if offers.len() >= PROCEDURES_MAX {
            let why = format!("a connection can serve at most {PROCEDURES_MAX} procedures");
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        offers.insert(procedure.clone(), Offered { id, _offer: None });
        Ok(())
    }

    /// Stops serving `procedure`. Returns whether it was being served.
    pub(super) fn withdraw(&self, procedure: &Name) -> bool {
        self.offers.lock().remove(procedure).is_some()
    }

    /// Forwards a call to the client and relays its reply. Notifies the client if the caller cancels.
    pub(super) async fn forward(self, number: u64, incoming: IncomingCall, answers: Responses) {
        let IncomingCall { call, mut answer } = incoming;
        let Some(serve) = self.offers.lock().get(&call.procedure).map(|offered| offered.id) else { return };
        let called = CallDetails {
            number,
            serve,
            procedure: call.procedure.to_string(),
            content: JsonPayload::new(&call.payload, &call.content_type, call.headers.clone()),
            caller: call.caller.to_string(),
            user: call.user.as_deref().map(str::to_owned),
            timeout_ms: millis(call.remaining()),
        };
        let (reply, replied) = oneshot::channel();
        self.pending.lock().insert(number, PendingCall { call: Arc::new(call), reply });
        if !answers.notify(&CallNotification { call: called }).await {
            self.pending.lock().remove(&number);
            let _ = answer.send(Err(HandlerError::new(
                "the client that serves this procedure is not reading from its connection",
            )));
            return;
        }
        tokio::select! {
            outcome = replied => {
                if let Ok(outcome) = outcome {
                    // The caller may have just cancelled, which is not an error.
                    let _ = answer.send(outcome);
                }
            }
            () = answer.closed() => {
                self.pending.lock().remove(&number);
                answers.notify(&json!({ "cancelled": number })).await;
            }
        }
    }

    /// Sends a part of a streamed reply, and waits while the caller is reading slowly.
    pub(super) async fn progress(self, call: u64, part: Reply) -> Result<(), Failure> {
        let ended = || Failure::not_found(format!("call {call} has ended"));
        let call = self.pending.lock().get(&call).map(|pending| pending.call.clone()).ok_or_else(ended)?;
        call.progress(part).await.map_err(|_| ended())
    }

    /// Completes a call with the client's reply. Does nothing if the call is no longer pending.
    pub(super) fn answer(&self, call: u64, outcome: Outcome) {
        if let Some(pending) = self.pending.lock().remove(&call) {
            let _ = pending.reply.send(outcome);
        }
    }
}

/// Converts a payload to a reply.
pub(super) fn reply(payload: Payload) -> Reply {
    let reply = Reply::new(payload.bytes.clone()).content_type(&*payload.content_type);
    text_headers(&payload.headers).into_iter().fold(reply, |reply, (name, value)| reply.header(name, value))
}
