//! Table cells that describe a client of a gateway.

use macula_console::api::GatewayClient;

use crate::output::{Cell, seconds_since, size, span};

/// Returns a client's keep-alive, session expiry and will topic.
pub(super) fn session_cells(client: &GatewayClient) -> Vec<Cell> {
    let keep_alive = match client.keep_alive_s {
        None => "-".into(),
        Some(0) => "off".into(),
        Some(seconds) => span(seconds.into()),
    };
    vec![
        ("keep-alive", keep_alive),
        ("expiry", client.session_expiry_s.map_or_else(|| "-".into(), span)),
        ("will", client.will.as_ref().map_or_else(|| "-".into(), |will| will.topic.clone())),
    ]
}

/// Returns a client's identity and counters.
pub(super) fn status_cells(client: &GatewayClient) -> Vec<Cell> {
    let waiting = match client.queued {
        0 => "-".into(),
        queued => {
            format!("{queued} ({})", size(client.queued_bytes))
        }
    };
    let paused = match client.paused_ms {
        0 => "-".into(),
        millis => span(millis.div_ceil(1_000)),
    };
    vec![
        ("user", client.user.clone()),
        ("client", client.client.clone()),
        ("by", client.protocol.clone()),
        ("from", client.from.clone().unwrap_or_else(|| "away".into())),
        ("since", span(seconds_since(client.since_ms))),
        ("published", client.received.to_string()),
        ("refused", client.refused.to_string()),
        ("held up", paused),
        ("got", client.sent.to_string()),
        ("waiting", waiting),
        ("dropped", client.dropped.to_string()),
    ]
}
