//! Conversion of validated values to the types of the section fields.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use macula_discovery::Seed;
use macula_proto::{NodeId, Realm};
use macula_trust::Ticket;

use crate::schema::rule::{http_addr, listen_addr};
use crate::value::Value;
use crate::value::ip_range::IpRange;
use crate::value::listener::ListenerSetting;
use crate::value::service::ServiceSetting;
use crate::value::tag::Tag;

/// The type of a field in a configuration section.
pub(crate) trait Field: Sized {
    /// Returns `None` if the value does not fit this type, which indicates a bug in the schema.
    fn from_value(value: &Value) -> Option<Self>;
}

/// The value of `node.id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeIdSetting {
    /// Accepts the id of whichever key the node has.
    Auto,
    /// Requires this id. The node fails to start with any other key.
    Exactly(NodeId),
}

impl Field for NodeIdSetting {
    fn from_value(value: &Value) -> Option<Self> {
        match text(value)? {
            "auto" => Some(Self::Auto),
            id => id.parse().ok().map(Self::Exactly),
        }
    }
}

/// Defines an enum whose variants are configured by keyword.
macro_rules! keyword_enum {
    ($(#[$doc:meta])* $Name:ident { $( $(#[$variant_doc:meta])* $Variant:ident = $word:literal, )+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $Name { $( $(#[$variant_doc])* $Variant, )+ }

        impl $Name {
            /// The keywords of all variants.
            pub const WORDS: &[&str] = &[$($word),+];

            /// Returns the keyword of this variant.
            pub fn as_str(self) -> &'static str {
                match self { $( Self::$Variant => $word, )+ }
            }
        }

        impl fmt::Display for $Name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl Field for $Name {
            fn from_value(value: &Value) -> Option<Self> {
                match text(value)? {
                    $( $word => Some(Self::$Variant), )+
                    _ => None,
                }
            }
        }
    };
}

keyword_enum! {
    /// The value of `platform.timing`, which controls how quickly a group detects a failed leader.
    #[non_exhaustive]
    GroupTiming {
        /// Short timeouts, for nodes on one local network.
        Lan = "lan",
        /// Long timeouts, for geographically distributed nodes.
        Wan = "wan",
        /// Timeouts that grow from those of `Lan` with the round-trip time between the members.
        Auto = "auto",
    }
}

keyword_enum! {
    /// The value of `rpc.routing_strategy`, which selects the provider for a call.
    #[non_exhaustive]
    RoutingStrategy {
        /// The local node if it provides the procedure, and otherwise any provider.
        LocalFirst = "local-first",
        /// Each provider in turn.
        RoundRobin = "round-robin",
        /// A provider chosen uniformly at random.
        Random = "random",
        /// The provider with the lowest round-trip time.
        Nearest = "nearest",
        /// The provider with the fewest calls in progress.
        LeastLoaded = "least-loaded",
    }
}

impl From<RoutingStrategy> for macula_rpc::Strategy {
    fn from(strategy: RoutingStrategy) -> Self {
        match strategy {
            RoutingStrategy::LocalFirst => Self::LocalFirst,
            RoutingStrategy::RoundRobin => Self::RoundRobin,
            RoutingStrategy::Random => Self::Random,
            RoutingStrategy::Nearest => Self::Nearest,
            RoutingStrategy::LeastLoaded => Self::LeastLoaded,
        }
    }
}

keyword_enum! {
    /// The value of `gateway.anonymous`, which selects the clients that may connect without a password.
    #[non_exhaustive]
    Anonymous {
        /// All clients must authenticate.
        Never = "never",
        /// Clients on the same machine need no password.
        Local = "local",
        /// No client needs a password.
        Always = "always",
    }
}

keyword_enum! {
    /// The protocol of a gateway listener, as written in `gateway.listeners`.
    #[non_exhaustive]
    ListenerKind {
        /// HTTP and WebSocket.
        Http = "http",
        /// HTTP and WebSocket over TLS.
        HttpTls = "http_tls",
        /// MQTT.
        Mqtt = "mqtt",
        /// MQTT over TLS.
        MqttTls = "mqtt_tls",
        /// MQTT over WebSocket, at any path.
        MqttWebSocket = "mqtt_ws",
        /// MQTT over WebSocket and TLS, at any path.
        MqttWebSocketTls = "mqtt_ws_tls",
    }
}

keyword_enum! {
    /// The value of `durable.clock`.
    #[non_exhaustive]
    ClockSetting {
        /// The node looks for evidence that its clock is right.
        Auto = "auto",
        /// The clock is always right.
        Trusted = "trusted",
        /// Only the clocks of peers count.
        Untrusted = "untrusted",
    }
}

keyword_enum! {
    /// The value of `durable.when_full`.
    #[non_exhaustive]
    WhenFull {
        /// New messages are refused.
        Refuse = "refuse",
        /// The oldest messages are dropped.
        DropOldest = "drop-oldest",
        /// Each backlog has the policy of its kind.
        Auto = "auto",
    }
}

keyword_enum! {
    /// The value of `scope.name_from`.
    #[non_exhaustive]
    NameSource {
        /// The key `node.name`.
        Node = "node",
        /// The machine's host name.
        Hostname = "hostname",
        /// The board's serial number.
        Serial = "serial",
    }
}

keyword_enum! {
    /// The value of `admin.remote`.
    #[non_exhaustive]
    RemoteAdmin {
        /// Other nodes have no access.
        Off = "off",
        /// Operators may look at the node.
        Read = "read",
        /// Operators may also change it.
        Change = "change",
    }
}

keyword_enum! {
    /// The value of `pubsub.topic_spelling`.
    #[non_exhaustive]
    TopicSpelling {
        /// Without escapes, unless the subscriber's pattern has some.
        Readable = "readable",
        /// Always with escapes.
        Escaped = "escaped",
    }
}

keyword_enum! {
    /// The value of `log.format`.
    #[non_exhaustive]
    LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
}

keyword_enum! {
    /// The value of `security.forwarded_header`, the header in which trusted proxies report the client
    /// address.
    #[non_exhaustive]
    ForwardedHeader {
        /// A list of addresses, to which each proxy appends one.
        XForwardedFor = "x-forwarded-for",
        /// The `for` parameters of RFC 7239.
        Forwarded = "forwarded",
        /// A single address.
        XRealIp = "x-real-ip",
    }
}

impl Field for Duration {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Duration(duration) => Some(*duration),
            _ => None,
        }
    }
}

impl Field for Option<Duration> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => Duration::from_value(value).map(Some),
        }
    }
}

impl Field for bool {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Flag(flag) => Some(*flag),
            _ => None,
        }
    }
}

impl Field for String {
    fn from_value(value: &Value) -> Option<Self> {
        text(value).map(Self::from)
    }
}

impl Field for SocketAddr {
    fn from_value(value: &Value) -> Option<Self> {
        text(value)?.parse().ok()
    }
}

/// Used for `admin.http` and the gateway's listeners, which also accept a bare port.
impl Field for Option<SocketAddr> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => http_addr(text(value)?).map(Some),
        }
    }
}

/// Skips the entries of `node.advertise` that have a host name or no port.
/// `tunnel.listen` also admits `:PORT`.
impl Field for Vec<SocketAddr> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::List(items) => Some(items.iter().filter_map(|item| listen_addr(item)).collect()),
            _ => None,
        }
    }
}

impl Field for Option<PathBuf> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => Some(Some(text(value)?.into())),
        }
    }
}

impl Field for Option<String> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => Some(Some(text(value)?.into())),
        }
    }
}

impl Field for Option<Ticket> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => text(value)?.parse().ok().map(Some),
        }
    }
}

macro_rules! counts {
    ($($Type:ty)+) => {$(
        impl Field for $Type {
            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    Value::Count(count) => Self::try_from(*count).ok(),
                    _ => None,
                }
            }
        }
    )+};
}

counts!(u16 u32 u64);

/// Saturates, so that a memory limit of several GiB is also valid on a 32-bit machine.
impl Field for usize {
    fn from_value(value: &Value) -> Option<Self> {
        u64::from_value(value).map(|count| count.try_into().unwrap_or(Self::MAX))
    }
}

impl Field for Option<u64> {
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Unset => Some(None),
            value => u64::from_value(value).map(Some),
        }
    }
}

macro_rules! lists {
    ($($Type:ty)+) => {$(
        impl Field for Vec<$Type> {
            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    Value::List(items) => items.iter().map(|item| item.parse().ok()).collect(),
                    _ => None,
                }
            }
        }
    )+};
}

lists!(String Realm Seed Tag NodeId IpRange ListenerSetting ServiceSetting);

fn text(value: &Value) -> Option<&str> {
    match value {
        Value::Text(text) => Some(text),
        _ => None,
    }
}
