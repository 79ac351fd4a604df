//! The headers that carry the expiry of an MQTT message between nodes whose clocks may differ.
//!
//! Each queue and stream subtracts the time that it has measured from the [`LIFETIME`], and a gateway derives [`EXPIRES`] from
//! the rest. No step compares the clocks of two nodes.

use std::time::Duration;

use macula_pubsub::{Headers, Payload};

/// Header that holds a message's expiry as Unix time in seconds.
pub const EXPIRES: &str = "mqtt-expires";

/// Internal header that holds the seconds that remain until a message [expires](EXPIRES).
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

/// Subtracts the time for which a message has waited from its [`LIFETIME`], if it has one.
pub(crate) fn reduce(headers: &mut Headers, waited: &dyn Fn() -> Duration) {
    if let Some(lifetime) = read(headers, LIFETIME) {
        write(headers, LIFETIME, remaining(lifetime, waited()));
    }
}
