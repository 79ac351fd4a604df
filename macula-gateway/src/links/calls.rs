//! [`Calls`]: procedures of one mesh that the other may call. Each call goes over one link, once.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use macula::{Call, CallRequest, Error, HandlerError, Name, Node, Realm, Reply};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use super::frame::{Answered, Called, Failed, Frame};
use super::path::{self, Home, Mark, Path};
use super::status::Status;
use crate::hub::Hub;
use crate::offers::{Asked, Offer};

/// Calls that the other end may have under way here. Further ones are refused.
const RUNNING_MAX: usize = 1_024;

/// Calls for the other end that wait until it reads.
const WAITING_MAX: usize = 64;

type Outcome = Result<Reply, HandlerError>;

/// Which procedures a link has to do with.
#[derive(Clone, Debug, Default)]
pub(super) struct Procedures {
    /// Those of the other mesh that can be called here: their names here and there.
    pub(super) used: BTreeMap<Name, String>,
    /// Those of this mesh that can be called there: their names there and here.
    pub(super) open: BTreeMap<String, Name>,
}

/// The calls of one connection. Dropped, it stops those that run here, and tells the callers of others that they were stopped.
pub(super) struct Calls {
    node: Node,
    realm: Realm,
    home: Home,
    procedures: Procedures,
    asked: mpsc::Receiver<Asked>,
    _offers: Vec<Offer>,
    last: u64,
    /// Calls for the other end, until it answers.
    pending: HashMap<u64, oneshot::Sender<Outcome>>,
    /// Their callers: each ends with its number if it does not wait any more.
    callers: JoinSet<Option<u64>>,
    running: JoinSet<Answered>,
    handles: HashMap<u64, AbortHandle>,
    status: Arc<Status>,
}

impl Calls {
    /// Offers the procedures of the other mesh here.
    pub(super) async fn open(
        hub: &Hub,
        realm: &Realm,
        procedures: &Procedures,
        status: &Arc<Status>,
    ) -> Result<Self, Error> {
        let (calls, asked) = mpsc::channel(WAITING_MAX);
        let mut offers = Vec::new();
        for procedure in procedures.used.keys() {
            offers.push(hub.offers.offer(&hub.node, realm, procedure, calls.clone()).await?);
        }
        Ok(Self {
            node: hub.node.clone(),
            realm: realm.clone(),
            home: Home::new(&hub.node, realm),
            procedures: procedures.clone(),
            asked,
            _offers: offers,
            last: 0,
            pending: HashMap::new(),
            callers: JoinSet::new(),
            running: JoinSet::new(),
            handles: HashMap::new(),
            status: status.clone(),
        })
    }

    /// What there is to say next. Cancel-safe.
    pub(super) async fn next(&mut self) -> Frame {
        let mut said = Frame::default();
        tokio::select! {
            Some(asked) = self.asked.recv() => said.calls.extend(self.pass_on(asked)),
            Some(caller) = self.callers.join_next() => {
                let gone = caller.ok().flatten().filter(|number| self.pending.remove(number).is_some());
                said.cancelled.extend(gone);
            }
            // One that was cancelled has no answer.
            Some(answer) = self.running.join_next() => if let Ok(answer) = answer {
                self.handles.remove(&answer.number);
                said.answers.push(answer);
            },
            else => std::future::pending().await,
        }
        said
    }

    /// A call of this mesh for the other.
    fn pass_on(&mut self, Asked { call, mut answer }: Asked) -> Option<Called> {
        let path =
            call.headers.get(path::HEADER).map(|header| Path::read(header.as_bytes())).unwrap_or_default();
        let path = path.and(Mark::of(&call.caller, &self.realm));
        let Some((procedure, path)) = self.procedures.used.get(&call.procedure).zip(path) else {
            let _ = answer.send(Err(HandlerError::new("the call went over too many links")));
            return None;
        };
        self.status.called();
        self.last += 1;
        let number = self.last;
        let (reply, replied) = oneshot::channel();
        self.pending.insert(number, reply);
        self.callers.spawn(async move {
            tokio::select! {
                outcome = replied => {
                    // Without an outcome, the link was lost: the caller hears that the handler was stopped.
                    if let Ok(outcome) = outcome {
                        let _ = answer.send(outcome);
                    }
                    None
                }
                () = answer.closed() => Some(number),
            }
        });
        let timeout_ms = u64::try_from(call.remaining().as_millis()).unwrap_or(u64::MAX);
        let Call { payload, content_type, mut headers, .. } = call;
        headers.insert(path::HEADER.into(), path.header());
        Some(Called { number, procedure: procedure.clone(), payload, content_type, headers, timeout_ms })
    }

    /// The other end's answer to a call. Its caller may be gone.
    pub(super) fn answered(&mut self, answer: Answered) {
        let Some(pending) = self.pending.remove(&answer.number) else { return };
        let Answered { payload, content_type, headers, failure, .. } = answer;
        let _ = pending.send(match failure {
            Some(Failed { text, code: 0 }) => Err(HandlerError::new(text)),
            Some(Failed { text, code }) => Err(HandlerError::new(text).code(code)),
            None => {
                let reply = Reply::new(payload).content_type(content_type);
                Ok(headers.into_iter().fold(reply, |reply, (name, value)| reply.header(name, value)))
            }
        });
    }

    /// Makes a call of the other mesh here, or says why not.
    pub(super) fn called(&mut self, called: Called) -> Result<(), Answered> {
        let number = called.number;
        let refused = |why: &str| {
            let failure = Some(Failed { text: why.into(), code: 0 });
            Err(Answered { number, failure, ..Answered::default() })
        };
        let Some(procedure) = self.procedures.open.get(&called.procedure) else {
            self.status.refused();
            return refused("the link does not pass calls of this procedure");
        };
        if self.running.len() >= RUNNING_MAX {
            return refused("too many calls are under way over the link");
        }
        let path =
            called.headers.get(path::HEADER).map(|header| Path::read(header.as_bytes())).unwrap_or_default();
        if self.home.has_seen(&path) {
            return refused(
                "the call came back to the mesh that it is from: nobody else offers the procedure",
            );
        }
        self.status.called();
        let mut request =
            CallRequest::new(procedure.clone()).realm(self.realm.clone()).payload(called.payload);
        request = request.content_type(called.content_type).timeout(Duration::from_millis(called.timeout_ms));
        request.headers = called.headers;
        let node = self.node.clone();
        let call = async move { answer(number, node.call_with(request).await) };
        self.handles.insert(number, self.running.spawn(call));
        Ok(())
    }

    /// Nobody waits for a call of the other mesh any more.
    pub(super) fn cancelled(&mut self, number: u64) {
        if let Some(handle) = self.handles.remove(&number) {
            handle.abort();
        }
    }
}

fn answer(number: u64, outcome: Result<Reply, Error>) -> Answered {
    match outcome {
        Ok(Reply { payload, content_type, headers, .. }) => {
            Answered { number, payload, content_type, headers, failure: None }
        }
        Err(Error::Call(macula::CallError::Handler(HandlerError { text, code, .. }))) => {
            let failure = Some(Failed { text, code: code.unwrap_or(0) });
            Answered { number, failure, ..Answered::default() }
        }
        Err(error) => {
            let failure = Some(Failed { text: error.to_string(), code: 0 });
            Answered { number, failure, ..Answered::default() }
        }
    }
}
