//! A handler's input.

use std::cell::OnceCell;
use std::time::Duration;

use crate::Result;
use crate::abi::{self, Field, Table};

/// The message or call that a handler is processing.
///
/// Each part is copied from the node on first use, so unused parts cost nothing.
pub struct Message {
    topic: OnceCell<String>,
    payload: OnceCell<Vec<u8>>,
}

impl Message {
    pub(crate) fn current() -> Self {
        Self { topic: OnceCell::new(), payload: OnceCell::new() }
    }

    /// Returns the topic, or the procedure of a call.
    ///
    /// Dots separate the segments. A topic in which dots would be ambiguous has MQTT's slashes instead.
    pub fn topic(&self) -> &str {
        self.topic.get_or_init(|| abi::read_text(Field::Topic))
    }

    /// Returns the payload.
    pub fn payload(&self) -> &[u8] {
        self.payload.get_or_init(|| abi::read(Field::Payload))
    }

    /// Returns the payload as text, or an error if it is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        std::str::from_utf8(self.payload())
            .map_err(|cause| format!("the payload is not text: {cause}").into())
    }

    /// Returns the content type, if the sender set one.
    pub fn content_type(&self) -> Option<String> {
        Some(abi::read_text(Field::ContentType)).filter(|content_type| !content_type.is_empty())
    }

    /// Returns the value of a header as text, with invalid UTF-8 replaced.
    pub fn header(&self, name: &str) -> Option<String> {
        abi::get_text(Table::Headers, name)
    }

    /// Returns the value of a header as bytes.
    pub fn header_bytes(&self, name: &str) -> Option<Vec<u8>> {
        abi::get(Table::Headers, name.as_bytes())
    }

    /// Returns whether the message is or becomes its topic's retained value.
    pub fn is_retained(&self) -> bool {
        !abi::read(Field::Retain).is_empty()
    }

    /// Returns the id of the publishing or calling node, or the client's user name in `on_validate`.
    pub fn sender(&self) -> String {
        abi::read_text(Field::Sender)
    }

    /// Returns when a stored message was published. A message that was only delivered live has no time.
    pub fn time(&self) -> Option<PublicationTime> {
        let unix_time = Duration::from_millis(abi::read_text(Field::Time).parse().ok()?);
        Some(PublicationTime { unix_time, is_uncertain: !abi::read(Field::TimeUncertain).is_empty() })
    }
}

/// The time at which a node accepted a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicationTime {
    /// Time since the Unix epoch.
    pub unix_time: Duration,
    /// Whether the node's clock may have been wrong.
    pub is_uncertain: bool,
}
