//! An in-memory node for testing handlers with `cargo test`.
//!
//! ```
//! use macula_plugin_sdk::testing::{TestMessage, TestNode};
//! use macula_plugin_sdk::{Message, Output, Result};
//!
//! fn on_message(message: &Message) -> Result {
//!     Output::text(message.text()?.to_uppercase()).emit("loud");
//!     Ok(())
//! }
//!
//! let outputs = TestNode::new().message(on_message, TestMessage::new("quiet", "hello"));
//! assert_eq!(outputs, Ok(vec![TestMessage::new("loud", "HELLO")]));
//! ```
//!
//! Like a real node, it discards the effects of a handler that fails. It panics if `on_start` or `on_validate`
//! emits a message or changes the state. It does not validate topics or enforce limits: use
//! `macula_ctl plugin test` for those.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::export::entry_points;
use crate::fake::{self, Access, Invocation};
use crate::log::Level;
use crate::{Message, Output, PublicationTime};

/// An input, output or reply in a test.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestMessage {
    /// Topic or procedure. Empty in a reply.
    pub topic: String,
    /// Payload.
    pub payload: Vec<u8>,
    /// Content type, or an empty string.
    pub content_type: String,
    /// Headers by name.
    pub headers: BTreeMap<String, String>,
    /// Retain flag.
    pub retain: bool,
    /// Sender of an input.
    pub sender: String,
}

impl TestMessage {
    /// Creates a message with only a topic and a payload.
    pub fn new(topic: impl Into<String>, payload: impl Into<Vec<u8>>) -> Self {
        Self { topic: topic.into(), payload: payload.into(), ..Self::default() }
    }

    /// Returns the payload as text.
    ///
    /// # Panics
    ///
    /// Panics if the payload is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.payload).expect("the payload is text")
    }
}

/// The result of a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallOutcome {
    /// Reply to the caller.
    pub reply: TestMessage,
    /// Messages that the handler emitted.
    pub outputs: Vec<TestMessage>,
}

/// A node that runs one handler at a time. A handler's error is returned as the text that a real node reports.
#[derive(Clone, Debug, Default)]
pub struct TestNode {
    /// Name of the node.
    pub name: String,
    /// Tags of the node.
    pub tags: BTreeMap<String, String>,
    /// Settings of the plugin.
    pub settings: BTreeMap<String, String>,
    /// State of the plugin.
    pub state: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Time since the Unix epoch. It advances only when the test changes it.
    pub unix_time: Duration,
    /// Lines that the plugin has logged.
    pub log: Vec<(Level, String)>,
}

impl TestNode {
    /// Creates a node named `test` without tags, settings or state.
    pub fn new() -> Self {
        Self { name: "test".into(), ..Self::default() }
    }

    /// Adds a setting.
    #[must_use]
    pub fn with_setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.insert(name.into(), value.into());
        self
    }

    /// Runs an `on_start` handler.
    pub fn start(&mut self, handler: impl FnOnce() -> crate::Result) -> Result<(), String> {
        self.run(TestMessage::default(), Access::ReadOnly, || entry_points::on_start(handler)).map(drop)
    }

    /// Runs an `on_message` handler and returns its outputs.
    pub fn message(
        &mut self,
        handler: impl FnOnce(&Message) -> crate::Result,
        input: TestMessage,
    ) -> Result<Vec<TestMessage>, String> {
        Ok(self.run(input, Access::ReadWrite, || entry_points::on_message(handler))?.outputs)
    }

    /// Like [`message`](Self::message), for a message that has a time of publication.
    pub fn stored_message(
        &mut self,
        handler: impl FnOnce(&Message) -> crate::Result,
        input: TestMessage,
        time: PublicationTime,
    ) -> Result<Vec<TestMessage>, String> {
        let with_time = |message: &Message| {
            fake::set_time(time);
            handler(message)
        };
        self.message(with_time, input)
    }

    /// Runs an `on_call` handler.
    pub fn call(
        &mut self,
        handler: impl FnOnce(&Message) -> crate::Result<Output<'_>>,
        input: TestMessage,
    ) -> Result<CallOutcome, String> {
        let finished = self.run(input, Access::ReadWrite, || entry_points::on_call(handler))?;
        Ok(CallOutcome { reply: finished.next_output, outputs: finished.outputs })
    }

    /// Runs an `on_tick` handler and returns its outputs.
    pub fn tick(&mut self, handler: impl FnOnce() -> crate::Result) -> Result<Vec<TestMessage>, String> {
        Ok(self.run(TestMessage::default(), Access::ReadWrite, || entry_points::on_tick(handler))?.outputs)
    }

    /// Runs an `on_validate` handler. An error is the reason for the rejection.
    pub fn validate(
        &mut self,
        handler: impl FnOnce(&Message) -> crate::Result,
        input: TestMessage,
    ) -> Result<(), String> {
        self.run(input, Access::ReadOnly, || entry_points::on_validate(handler)).map(drop)
    }

    fn run(
        &mut self,
        input: TestMessage,
        access: Access,
        entry_point: impl FnOnce() -> i32,
    ) -> Result<Invocation, String> {
        let (status, finished) = fake::invoke(self.clone(), input, access, entry_point);
        self.log.clone_from(&finished.node.log);
        if status != 0 {
            return Err(finished.error);
        }
        self.state.clone_from(&finished.node.state);
        Ok(finished)
    }
}
