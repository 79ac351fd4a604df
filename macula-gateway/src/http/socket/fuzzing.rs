//! The decoder of commands on a WebSocket, as fuzzing calls it.

use macula::Payload;

use super::command::Command;
use crate::fuzzing::Decoders;
use crate::http::content::{Given, Shown};

impl Decoders {
    /// A command. A subscriber may send its content on as it is shown, and after that nothing changes any more.
    pub fn socket_command(text: &str) -> bool {
        let Ok(content) = Command::read(text).and_then(|mut command| command.content()) else { return false };
        let once = sent_on(&content);
        assert_eq!(sent_on(&once), once);
        true
    }
}

fn sent_on(content: &Payload) -> Payload {
    let shown = serde_json::to_string(&Shown::of(content)).expect("it has text keys alone");
    let given: Given<'_> = serde_json::from_str(&shown).expect("the gateway reads what it writes");
    given.into_payload().expect("the gateway reads what it writes")
}
