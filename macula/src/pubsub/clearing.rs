//! The mark of a message that announces a cleared retained value. Gateways, links and the admin API share it.

use crate::Message;

/// The gateway's internal header, which its clients do not see.
pub const QOS_HEADER: &str = "mqtt-qos";

/// Value of a [`QOS_HEADER`] that marks an empty message as having cleared a retained value. Older releases hide
/// the header and ignore this value.
pub const CLEARED: &str = "cleared";

/// Returns whether `message` announces that its topic's retained value was cleared.
pub fn is_clearing(message: &Message) -> bool {
    let is_mark = |name: &str, value: &[u8]| name == QOS_HEADER && value == CLEARED.as_bytes();
    message.payload.is_empty() && message.headers.iter().any(|(name, value)| is_mark(name, value))
}
