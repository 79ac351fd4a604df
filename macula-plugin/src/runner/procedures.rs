//! The procedures that a plugin serves.

use bytes::Bytes;
use macula::pubsub::Payload;
use macula::rpc::RegisterOptions;
use macula::{Call, Error, HandlerError, Name, Registration, Reply};
use tokio::sync::{mpsc, oneshot};

use super::Plugin;
use crate::sandbox::{Fault, Input, Sender};

/// Maximum number of calls that wait for the guest, per procedure and in total. The RPC layer refuses further ones
/// as overloaded.
const CALLS_MAX: u32 = 64;

pub(super) struct Procedures {
    registrations: Vec<Registration>,
    sender: mpsc::Sender<PendingCall>,
    calls: mpsc::Receiver<PendingCall>,
}

/// The result of [`Procedures::register`]. Dropping it withdraws the new procedures again.
pub(super) struct Registered {
    names: Vec<Name>,
    added: Vec<Registration>,
}

/// A call that waits for the guest. Dropping it tells the caller that the handler was stopped.
pub(super) struct PendingCall {
    input: Input,
    reply: oneshot::Sender<Result<Reply, HandlerError>>,
}

impl Procedures {
    pub(super) fn new() -> Self {
        let (sender, calls) = mpsc::channel(CALLS_MAX as usize);
        Self { registrations: Vec::new(), sender, calls }
    }

    /// Registers those of `names` that are not served yet.
    pub(super) async fn register(&self, plugin: &Plugin, names: &[Name]) -> Result<Registered, Error> {
        let mut added = Vec::new();
        for name in names.iter().filter(|name| self.registrations.iter().all(|it| it.procedure() != *name)) {
            let description = format!("plugin `{}`", plugin.monitor.name);
            let options = RegisterOptions { concurrency_max: CALLS_MAX, description, cache_for: None };
            let sender = self.sender.clone();
            let handler = move |call| forward(sender.clone(), call);
            added.push(plugin.node.register_in(plugin.node.realm(), name.as_str(), options, handler).await?);
        }
        Ok(Registered { names: names.to_vec(), added })
    }

    /// Withdraws all procedures other than the registered ones.
    pub(super) fn commit(&mut self, registered: Registered) {
        self.registrations.retain(|registration| registered.names.contains(registration.procedure()));
        self.registrations.extend(registered.added);
    }

    /// Waits for a call. Cancel-safe.
    pub(super) async fn next(&mut self) -> PendingCall {
        self.calls.recv().await.expect("`self` has a sender")
    }
}

async fn forward(calls: mpsc::Sender<PendingCall>, call: Call) -> Result<Reply, HandlerError> {
    let mut payload = Payload::new(call.payload).content_type(&call.content_type);
    for (name, value) in call.headers {
        payload = payload.header(&name, Bytes::from(value));
    }
    let input =
        Input { topic: Some(call.procedure), payload, is_retained: false, sender: Sender::Node(call.caller) };
    let (reply, replied) = oneshot::channel();
    calls.send(PendingCall { input, reply }).await.map_err(|_| HandlerError::stopped())?;
    replied.await.map_err(|_| HandlerError::stopped())?
}

impl PendingCall {
    /// Returns the guest's input, or `None` if the caller has given up.
    pub(super) fn input(&self) -> Option<Input> {
        (!self.reply.is_closed()).then(|| self.input.clone())
    }

    pub(super) fn reply(self, result: Result<Payload, Fault>) {
        let result = match result {
            Ok(payload) => {
                let mut reply = Reply::new(payload.bytes).content_type(&*payload.content_type);
                for (name, value) in payload.headers.iter() {
                    reply = reply.header(name, String::from_utf8_lossy(value));
                }
                Ok(reply)
            }
            Err(Fault::Returned(text)) => Err(HandlerError::new(text)),
            Err(fault) => Err(HandlerError::new(format!("the plugin failed: {fault}"))),
        };
        // The caller may have given up.
        let _ = self.reply.send(result);
    }
}
