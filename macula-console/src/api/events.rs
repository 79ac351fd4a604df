//! The node's event log.

use std::collections::BTreeMap;

use macula::pubsub::spelling::Spelling;
use macula_proto::sort::CollectTree as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Severity of a [`NodeEvent`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventLevel {
    /// Routine activity in a healthy mesh.
    #[default]
    Debug,
    /// A notable event that needs no action.
    Info,
    /// Degraded operation or a temporary failure.
    Warn,
    /// A failure.
    Error,
}

impl From<macula::diagnostics::Severity> for EventLevel {
    fn from(severity: macula::diagnostics::Severity) -> Self {
        match severity {
            macula::diagnostics::Severity::Debug => Self::Debug,
            macula::diagnostics::Severity::Info => Self::Info,
            macula::diagnostics::Severity::Warn => Self::Warn,
            macula::diagnostics::Severity::Error => Self::Error,
        }
    }
}

/// One line of `GET /v1/events`. If the client reads too slowly, an `events_lost` event replaces the events
/// that it missed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeEvent {
    /// Sequence number since the node started.
    pub number: u64,
    /// Time of the event in Unix milliseconds.
    pub at_ms: u64,
    /// The originating layer: `transport`, `membership`, `directory`, `pubsub`, `rpc`, `coordination`,
    /// `state` or `node`.
    pub layer: String,
    /// Machine-readable event name, such as `member_dead`.
    pub event: String,
    /// Severity.
    pub level: EventLevel,
    /// Human-readable description.
    pub text: String,
    /// Event details by name.
    #[serde(default)]
    pub fields: BTreeMap<String, String>,
}

impl From<&macula::diagnostics::NodeEvent> for NodeEvent {
    fn from(event: &macula::diagnostics::NodeEvent) -> Self {
        Self::with_spelling(event, Spelling::Readable)
    }
}

impl NodeEvent {
    pub(crate) fn with_spelling(event: &macula::diagnostics::NodeEvent, spelling: Spelling) -> Self {
        let fields = event.fields.iter().map(|(name, value)| {
            let is_topic = matches!(*name, "topic" | "pattern");
            ((*name).to_owned(), if is_topic { spelling.apply(value).into_owned() } else { value.clone() })
        });
        Self {
            number: event.number,
            at_ms: event.at.0,
            layer: event.layer.to_string(),
            event: event.name.into(),
            level: event.severity.into(),
            text: event.text.into(),
            fields: fields.collect_tree(),
        }
    }
}
