//! What the gateway counts.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::error::SignInError;

/// How a client talks to the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Protocol {
    Mqtt,
    Http,
    WebSocket,
}

impl Protocol {
    const ALL: [Self; 3] = [Self::Mqtt, Self::Http, Self::WebSocket];

    pub(crate) const fn word(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Http => "http",
            Self::WebSocket => "websocket",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Of {
    protocol: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Refused {
    reason: &'static str,
}

type Seconds = Counter<f64, AtomicU64>;

/// What all clients sent and got, and what they were refused.
#[derive(Default)]
pub(crate) struct Metrics {
    received: Family<Of, Counter>,
    received_bytes: Family<Of, Counter>,
    sent: Family<Of, Counter>,
    sent_bytes: Family<Of, Counter>,
    not_taken: Family<Of, Counter>,
    paused_seconds: Family<Of, Seconds>,
    refused: Family<Refused, Counter>,
    pub(crate) password_hashes: Counter,
}

/// The counters of one protocol.
#[derive(Clone, Debug)]
pub(crate) struct Traffic {
    pub(crate) received: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) refused: Counter,
    pub(crate) paused_seconds: Seconds,
}

impl Metrics {
    pub(crate) fn traffic(&self, protocol: Protocol) -> Traffic {
        let of =
            |family: &Family<Of, Counter>| family.get_or_create(&Of { protocol: protocol.word() }).clone();
        Traffic {
            received: of(&self.received),
            received_bytes: of(&self.received_bytes),
            sent: of(&self.sent),
            sent_bytes: of(&self.sent_bytes),
            refused: of(&self.not_taken),
            paused_seconds: self.paused_seconds.get_or_create(&Of { protocol: protocol.word() }).clone(),
        }
    }

    /// A client was not let in.
    pub(crate) fn note_refusal(&self, error: &SignInError) {
        self.note(match error {
            SignInError::PasswordNeeded | SignInError::UnknownHost => "no_password",
            SignInError::Certificate(_) => "certificate",
            SignInError::Wrong => "wrong_password",
            SignInError::TooManyAttempts => "too_many_attempts",
            SignInError::Full(_) => "full",
            SignInError::UsersFile | SignInError::Unavailable | SignInError::Starting => "unavailable",
        });
    }

    /// A client had no right to do something.
    pub(crate) fn note_forbidden(&self) {
        self.note("forbidden");
    }

    /// A client sent more requests than it may.
    pub(crate) fn note_too_fast(&self) {
        self.note("too_fast");
    }

    fn note(&self, reason: &'static str) {
        self.refused.get_or_create(&Refused { reason }).inc();
    }

    /// `connected` tells how many clients a protocol has, `dropped` how many messages found no room.
    pub(crate) fn register(
        &self,
        registry: &mut Registry,
        connected: impl Fn(Protocol) -> usize,
        dropped: u64,
    ) {
        let clients = Family::<Of, Gauge>::default();
        for protocol in Protocol::ALL {
            let count = i64::try_from(connected(protocol)).unwrap_or(i64::MAX);
            clients.get_or_create(&Of { protocol: protocol.word() }).set(count);
        }
        registry.register("gateway_clients", "Clients that are no nodes and are connected", clients);
        for (name, help, family) in [
            ("gateway_received", "Messages that clients published", &self.received),
            ("gateway_received_bytes", "Size of the messages that clients published", &self.received_bytes),
            ("gateway_sent", "Messages that clients got", &self.sent),
            ("gateway_sent_bytes", "Size of the messages that clients got", &self.sent_bytes),
            (
                "gateway_not_taken",
                "Messages of clients that were refused: too large, say, or forbidden",
                &self.not_taken,
            ),
        ] {
            registry.register(name, help, family.clone());
        }
        registry.register(
            "gateway_paused_seconds",
            "Time for which clients were not read from, as they sent more than they may",
            self.paused_seconds.clone(),
        );
        let lost: Counter = Counter::default();
        lost.inc_by(dropped);
        registry.register(
            "gateway_dropped",
            "Messages that clients did not get, as too many waited for them",
            lost,
        );
        let help =
            "What was refused to clients, by reason: a way in, or something that the policy does not allow";
        registry.register("gateway_refused", help, self.refused.clone());
        let help = "Passwords that were hashed because no cached result applied";
        registry.register("gateway_password_hashes", help, self.password_hashes.clone());
    }
}
