//! Converts the limits on messages, queues and sessions.

use std::ops::RangeInclusive;

use super::conf::{Directive, Section};
use super::conversion::Conversion;
use crate::error::CliError;

/// The valid values of `pubsub.payload_bytes_max`.
const MESSAGE_BYTES: RangeInclusive<u64> = (1 << 20)..=(16 << 20);

/// The largest value of `gateway.session_expiry_max`, in hours.
const EXPIRY_HOURS_MAX: u64 = 3_650 * 24;

pub(super) fn convert(global: &mut Section, conversion: &mut Conversion) -> Result<(), CliError> {
    // Mosquitto's defaults for sizes and sessions are unlimited, so they become the largest valid values.
    let mut message_bytes = *MESSAGE_BYTES.end();
    for directive in
        ["message_size_limit", "max_packet_size"].into_iter().filter_map(|name| global.take(name))
    {
        if let Some(limit) = directive.limit()? {
            message_bytes = message_bytes.min(clamp(&directive, limit, &MESSAGE_BYTES, conversion));
        }
    }
    conversion.pubsub.set("payload_bytes_max", message_bytes);

    let expiry_hours = match global.take("persistent_client_expiration") {
        Some(directive) => clamp(&directive, hours(&directive)?, &(1..=EXPIRY_HOURS_MAX), conversion),
        None => EXPIRY_HOURS_MAX,
    };
    let expiry = match expiry_hours % 24 {
        0 => format!("{}d", expiry_hours / 24),
        _ => format!("{expiry_hours}h"),
    };
    conversion.gateway.set_text("session_expiry_max", &expiry);

    for (name, key, range) in [
        ("max_queued_messages", "queue_messages_max", 1..=10_000_000),
        ("max_queued_bytes", "queue_bytes_max", (1 << 16)..=(1 << 40)),
    ] {
        let Some(directive) = global.take(name) else { continue };
        match directive.limit()? {
            Some(limit) => {
                let limit = clamp(&directive, limit, &range, conversion);
                conversion.gateway.set(key, limit);
            }
            None => conversion
                .note(&directive, format!("queues are bounded, and `gateway.{key}` has its default")),
        }
    }
    Ok(())
}

/// Returns the nearest valid value, and reports it if it differs.
fn clamp(directive: &Directive, value: u64, valid: &RangeInclusive<u64>, conversion: &mut Conversion) -> u64 {
    let nearest = value.clamp(*valid.start(), *valid.end());
    if nearest != value {
        conversion.note(directive, format!("the value is out of range, so the limit is {nearest}"));
    }
    nearest
}

/// Parses a period such as `14d`. The unit `m` means months.
fn hours(directive: &Directive) -> Result<u64, CliError> {
    let units = [('h', 1), ('d', 24), ('w', 7 * 24), ('m', 30 * 24), ('y', 365 * 24)];
    let hours = units.into_iter().find_map(|(unit, hours)| {
        Some(directive.word().strip_suffix(unit)?.parse::<u64>().ok()?.saturating_mul(hours))
    });
    hours.ok_or_else(|| directive.invalid("needs a number with the unit h, d, w, m or y"))
}
