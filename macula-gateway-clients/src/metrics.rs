//! Prometheus metrics for clients.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::error::SignInError;

/// The protocol that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    Mqtt,
    Http,
    WebSocket,
    /// GraphQL over HTTP, including server-sent events.
    GraphQl,
    GraphQlSocket,
}

impl Protocol {
    const ALL: [Self; 5] = [Self::Mqtt, Self::Http, Self::WebSocket, Self::GraphQl, Self::GraphQlSocket];

    pub const fn label(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Http => "http",
            Self::WebSocket => "websocket",
            Self::GraphQl => "graphql",
            Self::GraphQlSocket => "graphql-ws",
        }
    }

    /// Returns whether a client signs in for each request.
    pub const fn is_per_request(self) -> bool {
        matches!(self, Self::Http | Self::GraphQl)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    protocol: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Refused {
    reason: &'static str,
}

type Seconds = Counter<f64, AtomicU64>;

/// Traffic and refusal counters of all clients.
#[derive(Default)]
pub struct Metrics {
    received: Family<Labels, Counter>,
    received_bytes: Family<Labels, Counter>,
    sent: Family<Labels, Counter>,
    sent_bytes: Family<Labels, Counter>,
    not_taken: Family<Labels, Counter>,
    paused_seconds: Family<Labels, Seconds>,
    refused: Family<Refused, Counter>,
    pub(crate) password_hashes: Counter,
    /// Handles to the counters above, by [`Protocol`].
    traffic: [OnceLock<Arc<Traffic>>; Protocol::ALL.len()],
}

/// The counters of one protocol.
#[derive(Clone, Debug)]
pub struct Traffic {
    pub received: Counter,
    pub received_bytes: Counter,
    pub sent: Counter,
    pub sent_bytes: Counter,
    pub refused: Counter,
    pub(crate) paused_seconds: Seconds,
}

impl Metrics {
    /// Returns the counters that all clients of `protocol` share.
    pub fn traffic(&self, protocol: Protocol) -> Arc<Traffic> {
        self.traffic[protocol as usize].get_or_init(|| Arc::new(self.new_traffic(protocol))).clone()
    }

    fn new_traffic(&self, protocol: Protocol) -> Traffic {
        let of = |family: &Family<Labels, Counter>| {
            family.get_or_create(&Labels { protocol: protocol.label() }).clone()
        };
        Traffic {
            received: of(&self.received),
            received_bytes: of(&self.received_bytes),
            sent: of(&self.sent),
            sent_bytes: of(&self.sent_bytes),
            refused: of(&self.not_taken),
            paused_seconds: self.paused_seconds.get_or_create(&Labels { protocol: protocol.label() }).clone(),
        }
    }

    /// Counts a failed sign-in.
    pub fn note_refusal(&self, error: &SignInError) {
        self.note(match error {
            SignInError::PasswordNeeded | SignInError::UnknownHost => "no_password",
            SignInError::Certificate(_) => "certificate",
            SignInError::Wrong => "wrong_password",
            SignInError::TooManyAttempts => "too_many_attempts",
            SignInError::Full(_) => "full",
            SignInError::UsersFile | SignInError::Unavailable | SignInError::Starting => "unavailable",
        });
    }

    /// Counts an operation that the policy denied.
    pub fn note_forbidden(&self) {
        self.note("forbidden");
    }

    /// Counts a rate-limited request.
    pub fn note_too_fast(&self) {
        self.note("too_fast");
    }

    fn note(&self, reason: &'static str) {
        self.refused.get_or_create(&Refused { reason }).inc();
    }

    /// Registers all metrics. `connected` returns a protocol's client count, and `dropped` is the number of
    /// messages lost to full queues.
    pub fn register(&self, registry: &mut Registry, connected: impl Fn(Protocol) -> usize, dropped: u64) {
        let clients = Family::<Labels, Gauge>::default();
        for protocol in Protocol::ALL {
            let count = i64::try_from(connected(protocol)).unwrap_or(i64::MAX);
            clients.get_or_create(&Labels { protocol: protocol.label() }).set(count);
        }
        registry.register("gateway_clients", "Connected gateway clients", clients);
        for (name, help, family) in [
            ("gateway_received", "Messages published by clients", &self.received),
            ("gateway_received_bytes", "Payload bytes published by clients", &self.received_bytes),
            ("gateway_sent", "Messages delivered to clients", &self.sent),
            ("gateway_sent_bytes", "Payload bytes delivered to clients", &self.sent_bytes),
            (
                "gateway_not_taken",
                "Client messages that were rejected, for example as too large or forbidden",
                &self.not_taken,
            ),
        ] {
            registry.register(name, help, family.clone());
        }
        registry.register(
            "gateway_paused_seconds",
            "Time for which clients were throttled for exceeding their rate limit",
            self.paused_seconds.clone(),
        );
        let lost: Counter = Counter::default();
        lost.inc_by(dropped);
        registry.register("gateway_dropped", "Messages dropped because a client's queue was full", lost);
        let help = "Refused sign-ins and requests, by reason";
        registry.register("gateway_refused", help, self.refused.clone());
        let help = "Passwords that were hashed because no cached result applied";
        registry.register("gateway_password_hashes", help, self.password_hashes.clone());
    }
}
