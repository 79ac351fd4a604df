//! Forwards procedure calls over a link. A call uses a single link and is never retried.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use macula::{Call, CallRequest, Error, HandlerError, Name, Node, Realm, Reply};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::message::LINK_HEADER;
use macula_gateway_core::offers::{IncomingCall, Offer};
use macula_proto::erase::boxed;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use crate::frame::{Frame, LinkCall, LinkFailure, LinkReply};
use crate::path::{LocalMarks, Mark, Path};
use crate::status::Status;

/// Maximum number of concurrent calls from the peer. Further ones are refused.
const RUNNING_MAX: usize = 1_024;

/// Maximum number of outgoing calls queued for the link.
const WAITING_MAX: usize = 64;

type Outcome = Result<Reply, HandlerError>;

/// The procedures that a link forwards.
#[derive(Clone, Debug, Default)]
pub(crate) struct Procedures {
    /// Remote procedures that can be called locally, mapped from local name to remote name.
    pub(crate) used: BTreeMap<Name, String>,
    /// Local procedures that the peer may call, mapped from remote name to local name.
    pub(crate) open: BTreeMap<String, Name>,
}

/// The calls of one connection. Dropping it aborts incoming calls and fails outgoing ones as stopped.
pub(crate) struct Calls {
    node: Node,
    realm: Realm,
    home: LocalMarks,
    procedures: Procedures,
    incoming: mpsc::Receiver<IncomingCall>,
    _offers: Vec<Offer>,
    last: u64,
    /// Outgoing calls that await a reply.
    pending: HashMap<u64, oneshot::Sender<Outcome>>,
    /// One task per outgoing call, which returns the call's number if the caller cancels.
    callers: JoinSet<Option<u64>>,
    running: JoinSet<LinkReply>,
    handles: HashMap<u64, AbortHandle>,
    status: Arc<Status>,
}

impl Calls {
    /// Registers the remote procedures in the local mesh.
    pub(crate) async fn open(
        hub: &Hub,
        realm: &Realm,
        procedures: &Procedures,
        status: &Arc<Status>,
    ) -> Result<Self, Error> {
        let (calls, incoming) = mpsc::channel(WAITING_MAX);
        let mut offers = Vec::new();
        for procedure in procedures.used.keys() {
            offers.push(hub.offers.offer(&hub.node, realm, procedure, calls.clone()).await?);
        }
        Ok(Self {
            node: hub.node.clone(),
            realm: realm.clone(),
            home: LocalMarks::new(&hub.node, realm),
            procedures: procedures.clone(),
            incoming,
            _offers: offers,
            last: 0,
            pending: HashMap::new(),
            callers: JoinSet::new(),
            running: JoinSet::new(),
            handles: HashMap::new(),
            status: status.clone(),
        })
    }

    /// Returns a frame with the next call, reply or cancellation to send. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Frame {
        let mut outgoing = Frame::default();
        tokio::select! {
            Some(incoming) = self.incoming.recv() => outgoing.calls.extend(self.forward(incoming)),
            Some(caller) = self.callers.join_next() => {
                let gone = caller.ok().flatten().filter(|number| self.pending.remove(number).is_some());
                outgoing.cancelled.extend(gone);
            }
            // A cancelled call gets no reply.
            Some(answer) = self.running.join_next() => if let Ok(answer) = answer {
                self.handles.remove(&answer.number);
                outgoing.answers.push(answer);
            },
            else => std::future::pending().await,
        }
        outgoing
    }

    /// Converts a local call for forwarding, or fails it if it has crossed too many links.
    fn forward(&mut self, IncomingCall { call, mut answer }: IncomingCall) -> Option<LinkCall> {
        let path =
            call.headers.get(LINK_HEADER).map(|header| Path::read(header.as_bytes())).unwrap_or_default();
        let path = path.and(Mark::of(&call.caller, &self.realm));
        let Some((procedure, path)) = self.procedures.used.get(&call.procedure).zip(path) else {
            let _ = answer.send(Err(HandlerError::new("the call crossed too many links")));
            return None;
        };
        self.status.called();
        self.last += 1;
        let number = self.last;
        let (reply, replied) = oneshot::channel();
        self.pending.insert(number, reply);
        self.callers.spawn(boxed(async move {
            tokio::select! {
                outcome = replied => {
                    // If the link was lost, just drop `answer`. The caller then gets a "handler stopped" error.
                    if let Ok(outcome) = outcome {
                        let _ = answer.send(outcome);
                    }
                    None
                }
                () = answer.closed() => Some(number),
            }
        }));
        let timeout_ms = u64::try_from(call.remaining().as_millis()).unwrap_or(u64::MAX);
        let Call { payload, content_type, mut headers, .. } = call;
        headers.insert(LINK_HEADER.into(), path.header());
        Some(LinkCall { number, procedure: procedure.clone(), payload, content_type, headers, timeout_ms })
    }

    /// Relays the peer's reply, unless the caller has cancelled.
    pub(crate) fn answered(&mut self, answer: LinkReply) {
        let Some(pending) = self.pending.remove(&answer.number) else { return };
        let LinkReply { payload, content_type, headers, failure, .. } = answer;
        let _ = pending.send(match failure {
            Some(LinkFailure { text, code: 0 }) => Err(HandlerError::new(text)),
            Some(LinkFailure { text, code }) => Err(HandlerError::new(text).code(code)),
            None => {
                let reply = Reply::new(payload).content_type(content_type);
                Ok(headers.into_iter().fold(reply, |reply, (name, value)| reply.header(name, value)))
            }
        });
    }

    /// Starts a call from the peer in the local mesh, or returns the failure to send back.
    pub(crate) fn called(&mut self, called: LinkCall) -> Result<(), LinkReply> {
        let number = called.number;
        let refused = |why: &str| {
            let failure = Some(LinkFailure { text: why.into(), code: 0 });
            Err(LinkReply { number, failure, ..LinkReply::default() })
        };
        let Some(procedure) = self.procedures.open.get(&called.procedure) else {
            self.status.refused();
            return refused("the link does not forward calls to this procedure");
        };
        if self.running.len() >= RUNNING_MAX {
            return refused("too many calls are in flight on the link");
        }
        let path =
            called.headers.get(LINK_HEADER).map(|header| Path::read(header.as_bytes())).unwrap_or_default();
        if self.home.has_seen(&path) {
            return refused(
                "the call looped back to its own mesh because no other mesh provides the procedure",
            );
        }
        self.status.called();
        let mut request =
            CallRequest::new(procedure.clone()).realm(self.realm.clone()).payload(called.payload);
        request = request.content_type(called.content_type).timeout(Duration::from_millis(called.timeout_ms));
        request.headers = called.headers;
        let node = self.node.clone();
        let call = async move { answer(number, node.call_with(request).await) };
        self.handles.insert(number, self.running.spawn(boxed(call)));
        Ok(())
    }

    /// Aborts a call that the peer has cancelled.
    pub(crate) fn cancelled(&mut self, number: u64) {
        if let Some(handle) = self.handles.remove(&number) {
            handle.abort();
        }
    }
}

fn answer(number: u64, outcome: Result<Reply, Error>) -> LinkReply {
    match outcome {
        Ok(Reply { payload, content_type, headers, .. }) => {
            LinkReply { number, payload, content_type, headers, failure: None }
        }
        Err(Error::Call(macula::rpc::CallError::Handler(HandlerError { text, code, .. }))) => {
            let failure = Some(LinkFailure { text, code: code.unwrap_or(0) });
            LinkReply { number, failure, ..LinkReply::default() }
        }
        Err(error) => {
            let failure = Some(LinkFailure { text: error.to_string(), code: 0 });
            LinkReply { number, failure, ..LinkReply::default() }
        }
    }
}
