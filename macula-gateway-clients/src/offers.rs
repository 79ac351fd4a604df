//! Procedures served by clients. The node registers each procedure once, however many clients serve it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use macula::authorization::Right;
use macula::rpc::RegisterOptions;
use macula::{Call, Error, HandlerError, Name, Node, Realm, Registration, Reply};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::error::Forbidden;
use crate::namespace::Namespace;
use crate::quota::{Charge, Exceeded, Quotas};
use crate::users::Rights;

/// Maximum number of procedures that one connection may serve.
pub const PROCEDURES_MAX: usize = 256;

/// A call for a client or link to answer.
#[derive(Debug)]
pub struct IncomingCall {
    pub call: Call,
    /// Reply channel. Dropping it reports a stopped handler to the caller, and it is closed if the caller
    /// cancels.
    pub answer: oneshot::Sender<Result<Reply, HandlerError>>,
}

/// All procedures that this gateway's clients serve.
#[derive(Default)]
pub struct Offers(tokio::sync::Mutex<BTreeMap<(Realm, Name), Weak<Offered>>>);

/// One client's registration for a procedure. Dropping it unregisters the client.
pub struct Offer {
    offered: Arc<Offered>,
    number: usize,
}

struct Offered {
    servers: Arc<Servers>,
    _registration: Registration,
}

/// The clients that serve one procedure, in round-robin order.
#[derive(Default)]
struct Servers {
    clients: Mutex<BTreeMap<usize, Server>>,
    last_number: AtomicUsize,
    turn: AtomicUsize,
}

/// A client or link that serves a procedure.
struct Server {
    /// `None` for links, which check their rights themselves.
    rights: Option<Arc<Rights>>,
    /// The name by which it knows the procedure.
    procedure: Name,
    /// Cancelled when the client is being disconnected.
    ended: CancellationToken,
    calls: mpsc::Sender<IncomingCall>,
    /// A client's procedure counts as a subscription.
    _charge: Option<Charge>,
}

/// The reason a client cannot serve a procedure.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error(transparent)]
    Forbidden(#[from] Forbidden),
    #[error(transparent)]
    Quota(#[from] Exceeded),
    /// Registration failed, for example because the application provides the procedure or the node is
    /// shutting down.
    #[error(transparent)]
    Mesh(#[from] Error),
}

impl Offers {
    /// Registers a client as a provider. Returns once callers can discover the procedure.
    pub async fn serve(
        &self,
        node: &Node,
        quotas: &Quotas,
        client: &Client,
        procedure: Name,
        calls: mpsc::Sender<IncomingCall>,
    ) -> Result<Offer, OfferError> {
        client.may(Right::Register, procedure.as_str())?;
        let mesh_name = Namespace::of(node).mesh_name(&procedure)?.into_owned();
        let server = Server {
            rights: Some(client.rights().clone()),
            procedure,
            ended: client.ended().clone(),
            calls,
            _charge: Some(quotas.subscriptions.user(client.user()).try_charge(1)?),
        };
        Ok(self.add(node, &node.realm(), &mesh_name, server).await?)
    }

    /// Registers a provider in `realm`. The caller is responsible for authorization.
    pub async fn offer(
        &self,
        node: &Node,
        realm: &Realm,
        procedure: &Name,
        calls: mpsc::Sender<IncomingCall>,
    ) -> Result<Offer, Error> {
        let server = Server {
            rights: None,
            procedure: procedure.clone(),
            ended: CancellationToken::new(),
            calls,
            _charge: None,
        };
        self.add(node, realm, procedure, server).await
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
        let key = (realm.clone(), procedure.clone());
        if let Some(offered) = known.get(&key).and_then(Weak::upgrade) {
            let number = offered.servers.add(server);
            return Ok(Offer { offered, number });
        }
        let servers = Arc::<Servers>::default();
        // Add the provider first, since calls can arrive before registration returns.
        let number = servers.add(server);
        let shared = servers.clone();
        let handler = move |call: Call| {
            let servers = shared.clone();
            async move { servers.call(call).await }
        };
        let registered =
            node.register_in(realm.clone(), procedure.as_str(), RegisterOptions::default(), handler);
        let offered = Arc::new(Offered { servers, _registration: registered.await? });
        known.insert(key, Arc::downgrade(&offered));
        Ok(Offer { offered, number })
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.offered.servers.clients.lock().remove(&self.number);
    }
}

impl Servers {
    /// Adds a provider and returns its key.
    fn add(&self, server: Server) -> usize {
        let number = self.last_number.fetch_add(1, Relaxed);
        self.clients.lock().insert(number, server);
        number
    }

    async fn call(&self, call: Call) -> Result<Reply, HandlerError> {
        let (answer, answered) = oneshot::channel();
        self.dispatch(IncomingCall { call, answer })?;
        answered.await.unwrap_or_else(|_| Err(HandlerError::stopped()))
    }

    /// Hands the call to the next provider that is authorized and has queue capacity.
    fn dispatch(&self, mut incoming: IncomingCall) -> Result<(), HandlerError> {
        let clients = self.clients.lock();
        let turn = self.turn.fetch_add(1, Relaxed) % clients.len().max(1);
        for client in clients.values().cycle().skip(turn).take(clients.len()) {
            incoming.call.procedure = client.procedure.clone();
            // The policy may have changed since registration.
            let may = |rights: &Arc<Rights>| {
                rights.check(Right::Register, incoming.call.procedure.as_str()).is_ok()
            };
            if client.ended.is_cancelled() || !client.rights.as_ref().is_none_or(may) {
                continue;
            }
            match client.calls.try_send(incoming) {
                Ok(()) => return Ok(()),
                Err(refused) => incoming = refused.into_inner(),
            }
        }
        Err(HandlerError::new("every client that may answer this call is busy or disconnected"))
    }
}
