//! The site's side: admits callers, connects them to its services, and logs their connections.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::wire::Forward;
use macula_proto::{Events, Frame, NodeId, report};
use macula_transport::resumable::printable;
use macula_transport::resumable::{self, Carrier, Leg, RESUME_TIMEOUT, ServiceStream, copy_both_ways};
use macula_transport::{AnyRx, AnyTx, StreamTx as _};
use macula_trust::policy::AdminRefusal;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::departure::Departures;
use crate::config::NameSource;
use crate::config::ServiceSetting;
use crate::layers::reject_stream;
use crate::node::wiring::durable::is_chosen_name;
use crate::{Node, WeakNode};

/// Maximum number of connections to all services. Further ones are refused.
const CONNECTIONS_MAX: usize = 128;

/// Maximum number of those that one node may have to one service, so that neither a caller nor a hung device locks SSH out.
const CALLER_CONNECTIONS_MAX: usize = 48;

/// Timeout for connecting to a service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which an open connection's rights and service are checked.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of services that a refusal names.
const NAMED_MAX: usize = 10;

struct Services {
    node: WeakNode,
    events: Events,
    /// The open connections, by caller and id.
    connections: Mutex<HashMap<(NodeId, u64), Connection>>,
}

struct Connection {
    service: String,
    /// Takes further streams.
    legs: mpsc::Sender<Leg>,
}

impl Node {
    /// Starts serving connections to the services in `forward.services`.
    pub(crate) fn offer_services(&self) {
        let services = Arc::new(Services {
            node: self.downgrade(),
            events: self.inner.core.events.clone(),
            connections: Mutex::default(),
        });
        self.inner.core.forwarding.get_or_init(|| {
            Arc::new(move |from, first, tx, rx| boxed(services.clone().on_stream(from, first, tx, rx)))
        });
    }
}

impl Services {
    async fn on_stream(self: Arc<Self>, caller: NodeId, first: Frame, tx: AnyTx, rx: AnyRx) {
        let Ok(greeting) = first.header::<Forward>() else { return reject_stream(tx, rx) };
        let key = (caller, greeting.connection);
        let leg = Leg { tx, rx, greeting };
        if leg.greeting.service.is_empty() {
            let connection = self.connections.lock().get(&key).map(|it| it.legs.clone());
            return match connection {
                Some(legs) => drop(legs.send(leg).await),
                None => refuse(leg, refusal("the site has closed the connection or has restarted")).await,
            };
        }
        let name = printable(leg.greeting.service.as_bytes());
        match self.find(caller, &name).and_then(|service| Ok((service, self.register(key, &name)?))) {
            // The connection outlives this stream.
            Ok((service, legs)) => drop(tokio::spawn(boxed(self.serve(caller, service, leg, legs)))),
            Err(refusal) => refuse(leg, refusal).await,
        }
    }

    /// Returns the service if the caller may use it, or else the answer. A caller without the right learns of no service.
    fn find(&self, caller: NodeId, name: &str) -> Result<ServiceSetting, Forward> {
        let node = self.node.upgrade().ok_or_else(|| refusal("the site is shutting down"))?;
        if let Err(reason) = authorize(&node, caller, name) {
            node.operator().report_refusal(caller, &reason);
            return Err(Forward { is_forbidden: true, ..refusal(reason) });
        }
        let services = &node.inner.config.load().forward.services;
        services.iter().find(|service| service.name == name).cloned().ok_or_else(|| {
            let allowed =
                services.iter().map(|it| &*it.name).filter(|it| authorize(&node, caller, it).is_ok());
            let others = allowed.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
            let others = if others.is_empty() { others } else { format!(", but {others}") };
            Forward { is_unknown: true, ..refusal(format!("the site does not offer `{name}`{others}")) }
        })
    }

    /// Takes a place among the connections until the result is dropped.
    fn register(&self, key: (NodeId, u64), service: &str) -> Result<mpsc::Receiver<Leg>, Forward> {
        let mut connections = self.connections.lock();
        connections.retain(|_, it| !it.legs.is_closed());
        let own =
            connections.iter().filter(|((caller, _), it)| *caller == key.0 && it.service == service).count();
        if connections.len() >= CONNECTIONS_MAX
            || own >= CALLER_CONNECTIONS_MAX
            || connections.contains_key(&key)
        {
            return Err(refusal(format!("the site already forwards {} connections", connections.len())));
        }
        let (sender, legs) = mpsc::channel(1);
        connections.insert(key, Connection { service: service.to_owned(), legs: sender });
        Ok(legs)
    }

    async fn serve(
        self: Arc<Self>,
        caller: NodeId,
        service: ServiceSetting,
        leg: Leg,
        mut legs: mpsc::Receiver<Leg>,
    ) {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(&service.address)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(socket) => {
                let departures = self.node.upgrade().map(|node| Departures::new(&node.inner.core, caller));
                let Some(departures) = departures else { return };
                let (stream, carrier) = resumable::pair();
                let relaying = self.relay(caller, &service, socket, stream, &departures);
                tokio::join!(relaying, carry(carrier, leg, &mut legs, &departures));
            }
            Err(error) => {
                refuse(leg, refusal(format!("the site cannot connect to {}: {error}", service.address)))
                    .await;
            }
        }
    }

    /// Copies bytes between the caller and the service for as long as that is allowed.
    async fn relay(
        &self,
        caller: NodeId,
        service: &ServiceSetting,
        socket: TcpStream,
        mut stream: ServiceStream,
        departures: &Departures,
    ) {
        let name =
            self.node.upgrade().and_then(|node| node.operator().mesh().label_of(&caller)).unwrap_or_default();
        report!(
            self.events,
            Info,
            "service_connected",
            "another node connected to a service",
            peer = caller,
            name = name,
            service = service.name,
            address = service.address,
        );
        let begun = Instant::now();
        let _ = socket.set_nodelay(true);
        let abandoned = stream.abandoned();
        let outcome = tokio::select! {
            // The bytes that precede an abort are passed on, as far as the service takes them at once.
            biased;
            () = departures.own() => Err("the site is shutting down".into()),
            reason = self.review(caller, service) => Err(reason),
            copied = copy_both_ways(socket, &mut stream) => copied.map_err(|error| error.to_string()),
            reason = abandoned => Err(reason),
        };
        report!(
            self.events,
            Info,
            "service_disconnected",
            "a connection to a service ended",
            peer = caller,
            name = name,
            service = service.name,
            seconds = begun.elapsed().as_secs(),
            bytes_in = stream.received_bytes(),
            bytes_out = stream.written_bytes(),
            outcome = outcome.as_ref().err().map_or("closed", String::as_str),
        );
        if let Err(reason) = outcome {
            stream.abort(&reason);
        }
    }

    /// Waits for a reason to end a connection.
    async fn review(&self, caller: NodeId, service: &ServiceSetting) -> String {
        loop {
            sleep(REVIEW_INTERVAL).await;
            match self.find(caller, &service.name) {
                Ok(current) if current == *service => {}
                Ok(_) => return format!("the address of `{}` has changed", service.name),
                Err(refusal) => return refusal.closed,
            }
        }
    }
}

fn authorize(node: &Node, caller: NodeId, service: &str) -> Result<(), String> {
    let decide = |site: String| {
        let name = format!("{site}.{service}");
        (node.inner.authorization.gate.authorize_service(caller, &node.realm(), &name), name)
    };
    let own = decide(node.name());
    // Deny rules apply to the name and to the certified scope. Grants apply to a chosen name, and to a fleet's board by its scope.
    let scope = node.inner.core.scope.as_ref().filter(|it| it.is_certified);
    let is_board = node.operator().config().scope.name_from != NameSource::Node;
    let (decision, name) = match scope.map(|it| decide(it.scope.name().to_owned())) {
        _ if matches!(own.0, Err(AdminRefusal::Denied)) => own,
        Some(listed) if matches!(listed.0, Err(AdminRefusal::Denied)) => listed,
        Some(listed) if is_board && !(own.0.is_ok() && is_chosen_name(&node.name())) => listed,
        _ => own,
    };
    decision.map_err(|refusal| match refusal {
        AdminRefusal::NoRight(_) | AdminRefusal::Denied => {
            format!("the policy does not give the caller the right `connect` to `{name}`")
        }
        AdminRefusal::OpenMesh => "forwarding needs a closed mesh; see `macula_ctl mesh --help`".into(),
        other => node.operator().explain_refusal(caller, other),
    })
}

/// Carries a connection on the caller's latest stream, until it is closed or no stream follows.
async fn carry(carrier: Carrier, first: Leg, legs: &mut mpsc::Receiver<Leg>, departures: &Departures) {
    let mut next = Some(first);
    while let Some(mut leg) = next {
        let carried = async {
            if leg.tx.send(resumable::frame(&carrier.greeting(), Bytes::new())).await.is_ok() {
                carrier.carry(leg).await;
            }
            if !carrier.is_closed() {
                let _ = timeout(RESUME_TIMEOUT, departures.of_peer()).await;
            }
        };
        next = tokio::select! {
            () = carried => None,
            next = legs.recv() => next,
        };
    }
}

fn refusal(reason: impl Into<String>) -> Forward {
    Forward { closed: reason.into(), ..Forward::default() }
}

async fn refuse(mut leg: Leg, refusal: Forward) {
    if leg.tx.send(resumable::frame(&refusal, Bytes::new())).await.is_ok() {
        let _ = leg.tx.finish();
    }
}
