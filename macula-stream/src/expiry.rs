//! The headers that carry the expiry of an MQTT message between nodes whose clocks may differ.
//!
//! Each node that passes a message on states the [`LIFETIME`] that remains, and its receiver derives [`EXPIRES`] from that.

use std::time::Duration;

use macula_proto::{PublicationTime, UnixMillis};
use macula_pubsub::{Headers, Payload};

/// Header that holds a message's expiry as Unix time in seconds.
pub const EXPIRES: &str = "mqtt-expires";

/// Internal header that holds the seconds from a message's publication to its [expiry](EXPIRES).
pub const LIFETIME: &str = "mqtt-lifetime";

/// Internal header that lists the nodes at which a message has crossed a link, to prevent loops.
pub const LINK_HEADER: &str = "macula-link";

/// Returns the value of [`EXPIRES`] or [`LIFETIME`].
pub fn read(headers: &Headers, header: &str) -> Option<Duration> {
    str::from_utf8(headers.get(header)?).ok()?.parse().ok().map(Duration::from_secs)
}

/// Replaces the value of [`EXPIRES`] or [`LIFETIME`], or adds it. Does nothing if there is no room.
pub fn write(headers: &mut Headers, header: &str, time: Duration) {
    let mut payload = Payload::default();
    for (name, value) in headers.iter().filter(|(name, _)| *name != header) {
        payload = payload.header(name, value.clone());
    }
    payload = payload.header(header, time.as_secs().to_string());
    if payload.check().is_ok() {
        *headers = payload.headers;
    }
}

/// Returns the rest of a `lifetime`, which only whole seconds reduce.
pub const fn remaining(lifetime: Duration, age: Duration) -> Duration {
    lifetime.saturating_sub(Duration::from_secs(age.as_secs()))
}

/// Returns when a message with a lifetime has arrived through a link. Its time of publication is that of the other mesh.
pub fn imported_at(headers: &Headers) -> Option<PublicationTime> {
    headers.get(LINK_HEADER)?;
    let at = read(headers, EXPIRES)?.checked_sub(read(headers, LIFETIME)?)?;
    Some(PublicationTime::certain(UnixMillis(at.as_millis().try_into().ok()?)))
}
