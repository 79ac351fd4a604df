//! Fuzz target for the WebSocket command parser.

use macula::pubsub::Payload;

use super::command::Command;
use crate::fuzzing::Decoders;
use crate::http::content::{JsonPayload, PayloadFields};

impl Decoders {
    /// Parses a command, and checks that its payload is stable after one round trip through the JSON
    /// encoding.
    pub fn socket_command(text: &str) -> bool {
        let Ok(content) = Command::read(text).and_then(|mut command| command.content()) else { return false };
        let once = round_trip(&content);
        assert_eq!(round_trip(&once), once);
        true
    }
}

fn round_trip(content: &Payload) -> Payload {
    let shown = serde_json::to_string(&JsonPayload::of(content)).expect("all map keys are strings");
    let given: PayloadFields<'_> =
        serde_json::from_str(&shown).expect("the gateway can decode its own output");
    given.into_payload().expect("the gateway can decode its own output")
}
