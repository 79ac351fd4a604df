//! Messages and replies that a handler produces.

use std::borrow::Cow;

use crate::Message;
use crate::abi::{self, Field, Table};

/// A message to emit, or the reply to a call. The default has an empty payload.
#[derive(Clone, Debug, Default)]
#[must_use = "an output has no effect until it is emitted or returned from `on_call`"]
pub struct Output<'a> {
    copies_input: bool,
    payload: Option<Cow<'a, [u8]>>,
    content_type: Option<Cow<'a, str>>,
    retain: Option<bool>,
    headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> Output<'a> {
    /// Creates an output with a binary payload.
    pub fn bytes(payload: impl Into<Cow<'a, [u8]>>) -> Self {
        Self::default().payload(payload)
    }

    /// Creates an output with a text payload.
    pub fn text(payload: impl Into<Cow<'a, str>>) -> Self {
        match payload.into() {
            Cow::Borrowed(text) => Self::bytes(text.as_bytes()),
            Cow::Owned(text) => Self::bytes(text.into_bytes()),
        }
    }

    /// Creates an output with the payload, content type, headers and retain flag of the input.
    ///
    /// The node makes the copy, so this is the fastest way to forward a message.
    pub fn copy_of(_input: &'a Message) -> Self {
        Self { copies_input: true, ..Self::default() }
    }

    /// Replaces the payload.
    pub fn payload(mut self, payload: impl Into<Cow<'a, [u8]>>) -> Self {
        self.payload = Some(payload.into());
        self
    }

    /// Sets the content type, such as `application/json`.
    pub fn content_type(mut self, content_type: impl Into<Cow<'a, str>>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets whether the message becomes its topic's retained value.
    pub fn retain(mut self, retain: bool) -> Self {
        self.retain = Some(retain);
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Queues the message, which the node publishes to `topic` if the handler succeeds.
    ///
    /// The plugin traps if the topic is invalid, or if the outputs exceed the node's limits.
    #[inline]
    pub fn emit(&self, topic: &str) {
        self.write();
        abi::set(Field::Topic, topic.as_bytes());
        abi::emit();
    }

    /// Writes all parts except the topic to the node's next output.
    #[inline]
    pub(crate) fn write(&self) {
        if self.copies_input {
            abi::copy_input();
        }
        if let Some(payload) = &self.payload {
            abi::set(Field::Payload, payload);
        }
        if let Some(content_type) = &self.content_type {
            abi::set(Field::ContentType, content_type.as_bytes());
        }
        if let Some(retain) = self.retain {
            abi::set(Field::Retain, if retain { &[1] } else { &[] });
        }
        for (name, value) in &self.headers {
            abi::put(Table::Headers, name.as_bytes(), value.as_bytes());
        }
    }
}
