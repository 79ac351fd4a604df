//! Procedures that clients answer. The node offers each once, however many of its clients answer it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use macula::authorization::Right;
use macula::{Call, Error, HandlerError, Name, Node, Realm, RegisterOptions, Registration, Reply};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::error::Forbidden;
use crate::users::Rights;

/// Most procedures that one connection answers.
pub(crate) const PROCEDURES_MAX: usize = 256;

/// A call that a client is to answer.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) call: Call,
    /// Dropped without an answer, it tells the caller that the handler was stopped. Closed: nobody waits any more.
    pub(crate) answer: oneshot::Sender<Result<Reply, HandlerError>>,
}

/// All procedures that clients of this gateway answer.
#[derive(Default)]
pub(crate) struct Offers(tokio::sync::Mutex<BTreeMap<(Realm, Name), Weak<Offered>>>);

/// A client's part in answering a procedure; it ends when this is dropped.
pub(crate) struct Offer {
    offered: Arc<Offered>,
    number: usize,
}

struct Offered {
    servers: Arc<Servers>,
    _registration: Registration,
}

/// The clients that answer one procedure, in turns.
#[derive(Default)]
struct Servers {
    clients: Mutex<BTreeMap<usize, Server>>,
    last_number: AtomicUsize,
    turn: AtomicUsize,
}

/// A client that answers calls.
struct Server {
    /// `None`: it was asked for its rights elsewhere.
    rights: Option<Arc<Rights>>,
    /// Cancelled when the client is being disconnected.
    ended: CancellationToken,
    calls: mpsc::Sender<Asked>,
}

/// Why a client cannot answer a procedure.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OfferError {
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    /// The node does not offer it: a program of its own does, or it stops.
    #[error(transparent)]
    Mesh(#[from] Error),
}

impl Offers {
    /// Has a client answer calls. Returns once callers find the procedure.
    pub(crate) async fn serve(
        &self,
        node: &Node,
        client: &Client,
        procedure: Name,
        calls: mpsc::Sender<Asked>,
    ) -> Result<Offer, OfferError> {
        client.may(Right::Register, procedure.as_str())?;
        let server = Server { rights: Some(client.rights().clone()), ended: client.ended().clone(), calls };
        Ok(self.add(node, &node.realm(), &procedure, server).await?)
    }

    /// The same for whoever has that right in a realm.
    pub(crate) async fn offer(
        &self,
        node: &Node,
        realm: &Realm,
        procedure: &Name,
        calls: mpsc::Sender<Asked>,
    ) -> Result<Offer, Error> {
        self.add(node, realm, procedure, Server { rights: None, ended: CancellationToken::new(), calls })
            .await
    }

    async fn add(
        &self,
        node: &Node,
        realm: &Realm,
        procedure: &Name,
        server: Server,
    ) -> Result<Offer, Error> {
        let mut known = self.0.lock().await;
        known.retain(|_, offered| offered.strong_count() > 0);
        let place = (realm.clone(), procedure.clone());
        if let Some(offered) = known.get(&place).and_then(Weak::upgrade) {
            let number = offered.servers.add(server);
            return Ok(Offer { offered, number });
        }
        let servers = Arc::<Servers>::default();
        // The first calls may come before this node has announced the procedure.
        let number = servers.add(server);
        let asked = servers.clone();
        let handler = move |call: Call| {
            let asked = asked.clone();
            async move { asked.ask(call).await }
        };
        let registered =
            node.register_in(realm.clone(), procedure.as_str(), RegisterOptions::default(), handler);
        let offered = Arc::new(Offered { servers, _registration: registered.await? });
        known.insert(place, Arc::downgrade(&offered));
        Ok(Offer { offered, number })
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.offered.servers.clients.lock().remove(&self.number);
    }
}

impl Servers {
    /// Returns its number.
    fn add(&self, server: Server) -> usize {
        let number = self.last_number.fetch_add(1, Relaxed);
        self.clients.lock().insert(number, server);
        number
    }

    async fn ask(&self, call: Call) -> Result<Reply, HandlerError> {
        let (answer, answered) = oneshot::channel();
        self.pass_on(Asked { call, answer })?;
        answered.await.unwrap_or_else(|_| Err(HandlerError::stopped()))
    }

    /// Gives the call to the next client that may answer it, and has room for it.
    fn pass_on(&self, mut asked: Asked) -> Result<(), HandlerError> {
        let clients = self.clients.lock();
        let turn = self.turn.fetch_add(1, Relaxed) % clients.len().max(1);
        for client in clients.values().cycle().skip(turn).take(clients.len()) {
            // There may be another policy since it offered to.
            let may =
                |rights: &Arc<Rights>| rights.check(Right::Register, asked.call.procedure.as_str()).is_ok();
            if client.ended.is_cancelled() || !client.rights.as_ref().is_none_or(may) {
                continue;
            }
            match client.calls.try_send(asked) {
                Ok(()) => return Ok(()),
                Err(refused) => asked = refused.into_inner(),
            }
        }
        Err(HandlerError::new("no client that may answer this has room for another call"))
    }
}
