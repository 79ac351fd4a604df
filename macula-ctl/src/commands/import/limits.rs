//! Converts the limits on messages, queues and sessions.

use std::ops::RangeInclusive;

use super::conf::Section;
use super::conversion::Conversion;
use super::directive::{Directive, LineError};

/// The valid values of `pubsub.payload_bytes_max`.
const MESSAGE_BYTES: RangeInclusive<u64> = (1 << 20)..=(16 << 20);

/// The valid values of `queue_messages_max`.
pub(super) const QUEUE_MESSAGES: RangeInclusive<u64> = 1..=10_000_000;

const HOUR_SECS: u64 = 3_600;
const DAY_SECS: u64 = 24 * HOUR_SECS;

/// The valid values of `gateway.session_expiry_max`.
const EXPIRY_SECS: RangeInclusive<u64> = 1..=3_650 * DAY_SECS;

pub(super) fn convert(global: &mut Section, conversion: &mut Conversion) {
    // Mosquitto's defaults for sizes and sessions are unlimited, so they become the largest valid values.
    let mut message_bytes = *MESSAGE_BYTES.end();
    for name in ["message_size_limit", "max_packet_size"] {
        if let Some((directive, limit)) = conversion.take_limit(global, name) {
            message_bytes = message_bytes.min(clamp(&directive, limit, &MESSAGE_BYTES, conversion));
        }
    }
    conversion.pubsub.set("payload_bytes_max", message_bytes);

    let mut expiry_secs = *EXPIRY_SECS.end();
    if let Some(directive) = global.take("persistent_client_expiration")
        && let Some(secs) = conversion.or_note(seconds(&directive), "sessions last up to ten years")
    {
        expiry_secs = clamp(&directive, secs, &EXPIRY_SECS, conversion);
    }
    let expiry = match (expiry_secs % DAY_SECS, expiry_secs % HOUR_SECS) {
        (0, _) => format!("{}d", expiry_secs / DAY_SECS),
        (_, 0) => format!("{}h", expiry_secs / HOUR_SECS),
        _ => format!("{expiry_secs}s"),
    };
    conversion.gateway.set_text("session_expiry_max", &expiry);

    for (name, key, range) in [
        ("max_queued_messages", "queue_messages_max", QUEUE_MESSAGES),
        ("max_queued_bytes", "queue_bytes_max", (1 << 16)..=(1 << 40)),
    ] {
        let Some(directive) = global.take(name) else { continue };
        let default = format!("queues are bounded, and `gateway.{key}` has its default");
        match conversion.or_note(directive.limit(), &default) {
            Some(Some(limit)) => {
                let limit = clamp(&directive, limit, &range, conversion);
                conversion.gateway.set(key, limit);
            }
            Some(None) => conversion.note(&directive, default),
            None => {}
        }
    }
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
fn seconds(directive: &Directive) -> Result<u64, LineError> {
    let units = [
        ('s', 1),
        ('h', HOUR_SECS),
        ('d', DAY_SECS),
        ('w', 7 * DAY_SECS),
        ('m', 30 * DAY_SECS),
        ('y', 365 * DAY_SECS),
    ];
    let seconds = units.into_iter().find_map(|(unit, seconds)| {
        Some(directive.word().strip_suffix(unit)?.parse::<u64>().ok()?.saturating_mul(seconds))
    });
    seconds.ok_or_else(|| directive.invalid("needs a number with the unit s, h, d, w, m or y"))
}
