//! Converts the reports and sightings of sites from and to their wire messages.

use bytes::Bytes;
use macula_proto::{Clock as _, NodeId, SystemClock, wire};
use prost::Message as _;

use super::roster::{BacklogSize, Sighting, SiteHealth, SiteReport};

/// Maximum number of checks and of plugins in a report.
const NAMES_MAX: usize = 32;

/// Maximum length of the name of a check or a plugin, and of a version.
const WORD_BYTES_MAX: usize = 64;

#[doc(hidden)]
pub fn report_from_wire(told: wire::SiteTold) -> SiteReport {
    SiteReport {
        at_ms: SystemClock::default().unix().0,
        health: match told.health {
            0 => SiteHealth::Healthy,
            1 => SiteHealth::Degraded,
            _ => SiteHealth::Unhealthy,
        },
        failed_checks: words(told.failed_checks),
        outbox: BacklogSize { messages: told.outbox_messages, bytes: told.outbox_bytes },
        failing_plugins: words(told.failing_plugins),
        disk_free_bytes: told.disk_free_bytes,
        memory_free_bytes: told.memory_free_bytes,
        clients: told.clients,
        lost_messages: told.lost_messages,
        quiet_secs: told.quiet_secs,
        session_messages: told.session_messages,
    }
}

/// Encodes the payload of a stopping site's query, which is never empty.
#[doc(hidden)]
pub fn outbox_to_wire(outbox: BacklogSize) -> Bytes {
    let told =
        wire::SiteTold { outbox_messages: outbox.messages, outbox_bytes: outbox.bytes, ..Default::default() };
    told.encode_length_delimited_to_vec().into()
}

#[doc(hidden)]
pub fn outbox_from_wire(payload: &[u8]) -> Option<BacklogSize> {
    let told = wire::SiteTold::decode_length_delimited(payload).ok()?;
    Some(BacklogSize { messages: told.outbox_messages, bytes: told.outbox_bytes })
}

#[doc(hidden)]
pub fn sighting_to_wire(id: Bytes, seen: Sighting) -> wire::SiteSighting {
    wire::SiteSighting {
        id,
        name: seen.name.unwrap_or_default(),
        version: seen.version.unwrap_or_default(),
        address: seen.address.map(|address| address.to_string()).unwrap_or_default(),
        at_ms: seen.at_ms.unwrap_or(0),
        is_approximate: seen.is_approximate,
        has_left: seen.has_left,
    }
}

#[doc(hidden)]
pub fn sighting_from_wire(seen: wire::SiteSighting) -> Option<(NodeId, Sighting)> {
    let id = NodeId::try_from(&*seen.id).ok()?;
    let sighting = Sighting {
        name: Some(seen.name).filter(|name| is_word(name)),
        version: Some(seen.version).filter(|version| is_word(version)),
        address: seen.address.parse().ok(),
        at_ms: Some(seen.at_ms.min(SystemClock::default().unix().0)),
        is_approximate: seen.is_approximate,
        has_left: seen.has_left,
        ..Sighting::default()
    };
    (seen.at_ms > 0).then_some((id, sighting))
}

/// Returns the first names that are fit to be stored and shown.
#[doc(hidden)]
pub fn words(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut names: Vec<String> = names.into_iter().filter(|name| is_word(name)).take(NAMES_MAX).collect();
    names.dedup();
    names
}

fn is_word(text: &str) -> bool {
    (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_outbox_differs_from_an_ordinary_query() {
        let empty = BacklogSize::default();
        assert_eq!(outbox_from_wire(&outbox_to_wire(empty)), Some(empty));
        assert_eq!(outbox_from_wire(&[]), None);
    }

    #[test]
    fn a_report_keeps_only_a_bounded_number_of_printable_names() {
        let unfit = ["\u{1b}[2J".to_owned(), String::new(), "x".repeat(WORD_BYTES_MAX + 1)];
        let failing_plugins = unfit.into_iter().chain((0..100).map(|number| format!("p{number}"))).collect();
        let report = report_from_wire(wire::SiteTold { health: 7, failing_plugins, ..Default::default() });
        assert_eq!((report.failing_plugins.len(), &*report.failing_plugins[0]), (NAMES_MAX, "p0"));
        assert_eq!(report.health, SiteHealth::Unhealthy);
    }
}
