//! Marginal costs of local procedures and subscriptions.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use macula_dht::{MemoryDirectory, MemoryDirectoryNetwork};
use macula_proto::{AllowAll, Realm, Unwatched};
use macula_pubsub::{PubSub, PubSubConfig, SubscribeOptions, Subscription};
use macula_rpc::{Call, Procedures as _, RegisterOptions, Registration, Rpc, RpcConfig};
use macula_transport::memory::{MemoryNetwork, MemoryTransport};
use macula_transport::{TokioClock, Transport as _};

use super::AddOne;

/// Polls a future that is expected to complete immediately.
fn at_once<R>(future: impl Future<Output = R>) -> R {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("the uncontended in-memory directory never blocks"),
    }
}

/// Creates the transport and directory of a node without peers.
fn alone() -> (MemoryTransport, MemoryDirectory) {
    let transport = MemoryNetwork::new(1).node(1u8);
    let directory = MemoryDirectoryNetwork::default().directory_of(transport.local());
    (transport, directory)
}

pub(super) fn procedures() -> AddOne {
    let (transport, directory) = alone();
    let gate = Arc::new(AllowAll);
    let clock = Arc::new(TokioClock::default());
    let rpc = Rpc::new(transport, directory, gate, Arc::new(Unwatched), clock, RpcConfig::default());
    let register = move |name: &str| -> Registration {
        let echo = |call: Call| async move { Ok(call.payload.into()) };
        let name = name.parse().expect("valid name");
        at_once(rpc.register(Realm::default(), name, RegisterOptions::default(), echo))
            .expect("registration succeeds")
    };
    Box::new(move |number| {
        let name = format!("procedure.{number}");
        register(&name).keep();
        at_once(register("guest").unregister());
    })
}

pub(super) fn subscriptions() -> AddOne {
    let (transport, directory) = alone();
    let gate = Arc::new(AllowAll);
    let clock = Arc::new(TokioClock::default());
    let config = PubSubConfig::default();
    let bus = PubSub::new(transport, directory, gate, Arc::new(Unwatched), clock, 1, config);
    let subscribe = move |pattern: &str| -> Subscription {
        let pattern = pattern.parse().expect("valid pattern");
        at_once(bus.subscribe(&Realm::default(), pattern, SubscribeOptions::default()))
            .expect("subscribing succeeds")
    };
    let mut subscriptions = Vec::new();
    Box::new(move |number| {
        let pattern = format!("sensor.{number}.*");
        subscriptions.push(subscribe(&pattern));
        at_once(subscribe("sensor.guest.*").unsubscribe()).expect("unsubscribing succeeds");
    })
}
