//! MQTT 5 Reason Codes and their MQTT 3.1.1 equivalents.

/// A Reason Code (section 2.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Reason {
    Success = 0x00,
    NoMatchingSubscribers = 0x10,
    NoSubscriptionExisted = 0x11,
    Unspecified = 0x80,
    Malformed = 0x81,
    Protocol = 0x82,
    ImplementationSpecific = 0x83,
    UnsupportedVersion = 0x84,
    ClientIdInvalid = 0x85,
    NotAuthorized = 0x87,
    ServerUnavailable = 0x88,
    ServerBusy = 0x89,
    ShuttingDown = 0x8B,
    BadAuthenticationMethod = 0x8C,
    KeepAliveTimeout = 0x8D,
    SessionTakenOver = 0x8E,
    FilterInvalid = 0x8F,
    TopicInvalid = 0x90,
    TopicAliasInvalid = 0x94,
    PacketTooLarge = 0x95,
    QuotaExceeded = 0x97,
    Administrative = 0x98,
    ConnectionRate = 0x9F,
}

impl Reason {
    /// Returns whether the code indicates failure.
    pub fn is_error(self) -> bool {
        self as u8 >= 0x80
    }

    /// Returns the CONNACK return code for MQTT 3.1.1 (its section 3.2.2.3), or `None` if the connection must
    /// close without a CONNACK.
    pub(super) fn connect_return_code(self) -> Option<u8> {
        match self {
            Self::Success => Some(0),
            Self::UnsupportedVersion => Some(1),
            Self::ClientIdInvalid => Some(2),
            Self::ServerUnavailable | Self::QuotaExceeded | Self::ConnectionRate => Some(3),
            Self::NotAuthorized => Some(5),
            _ => None,
        }
    }
}

/// An error that closes the connection, with its Reason Code and a description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub reason: Reason,
    pub why: &'static str,
}

impl Fault {
    /// Creates a Malformed Packet error.
    pub const fn malformed(why: &'static str) -> Self {
        Self { reason: Reason::Malformed, why }
    }

    /// Creates a Protocol Error, for a packet that parses but violates the specification.
    pub const fn protocol(why: &'static str) -> Self {
        Self { reason: Reason::Protocol, why }
    }

    /// Reports the error as a Malformed Packet, for the cases in which mosquitto does so.
    pub(super) const fn into_malformed(self) -> Self {
        Self::malformed(self.why)
    }
}
