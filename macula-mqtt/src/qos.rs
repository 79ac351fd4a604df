//! Quality of service.

/// A delivery guarantee (MQTT's quality of service).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum QoS {
    /// QoS 0: may be lost with the connection.
    #[default]
    AtMostOnce,
    /// QoS 1: resent until the client acknowledges it.
    AtLeastOnce,
    /// QoS 2: acknowledged in two steps, so that the client processes it once.
    ExactlyOnce,
}

impl QoS {
    /// Returns the MQTT QoS level.
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the guarantee for an MQTT QoS level, if the level is valid.
    pub const fn of_number(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}
