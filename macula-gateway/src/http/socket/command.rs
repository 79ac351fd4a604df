//! Parsing of the JSON commands that WebSocket clients send.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use macula::pubsub::Payload;
use macula_http::state::StateLocation;
use macula_http::{Failure, JsonObject, Whole};
use macula_proto::sort::CollectTree as _;
use serde::de::value::MapDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::http::content::PayloadFields;

/// All commands. Each has an entry in the test of the quotas.
pub(crate) const COMMANDS: &[&str] = &[
    "publish",
    "taken",
    "call",
    "answer",
    "acknowledge",
    "ping",
    "hello",
    "subscribe",
    "unsubscribe",
    "delete",
    "serve",
    "unserve",
    "progress",
    "cancel",
    "get_state",
    "change_state",
    "delete_state",
    "append",
    "read_log",
    "lock",
    "campaign",
    "renew",
    "release",
    "watch_state",
    "observe",
    "tail_log",
    "call_stream",
    "subscribe_filtered",
    "next",
];

/// Number of fields beyond which the rest is skipped. No command has that many, so it is refused for an unknown one.
const FIELDS_MAX: usize = 32;

/// Maximum size of a field other than a payload or an error. It fits the largest headers with each byte escaped.
const FIELD_BYTES_MAX: usize = 128 * 1024;

/// A command whose fields are kept as raw JSON, so that payloads are forwarded byte for byte.
#[derive(Debug)]
pub(super) struct Command<'a> {
    /// Request id, which the response repeats.
    pub(super) id: Option<u32>,
    /// Command name from the `do` field, such as `publish`.
    pub(super) what: String,
    fields: Fields<'a>,
    /// A duplicate key. It is reported later, with the other field errors, so that the response carries the
    /// id.
    repeated: Option<String>,
}

type Fields<'a> = BTreeMap<String, &'a RawValue>;

impl<'a> Command<'a> {
    pub(super) fn read(text: &'a str) -> Result<Self, Failure> {
        let wrong = |error: serde_json::Error| Failure::invalid(format!("expected a JSON object: {error}"));
        let Members { mut fields, repeated } = serde_json::from_str(text).map_err(wrong)?;
        let id = fields.remove("id").map(|id| {
            let id = serde_json::from_str(id.get()).ok().and_then(|Whole(id)| u32::try_from(id).ok());
            let id = id.filter(|id| *id > 0);
            id.ok_or_else(|| Failure::invalid("`id` must be an integer from 1 to 4294967295"))
        });
        let what = fields.remove("do").and_then(|what| serde_json::from_str(what.get()).ok());
        let what =
            what.ok_or_else(|| Failure::invalid("`do` must name a command, as in {\"do\":\"publish\"}"))?;
        Ok(Self { id: id.transpose()?, what, fields, repeated })
    }

    /// Refuses oversized fields before they are parsed.
    pub(super) fn check_sizes(&self) -> Result<(), Failure> {
        for (name, value) in &self.fields {
            let bytes = name.len() + value.get().len();
            if bytes > FIELD_BYTES_MAX && !matches!(name.as_str(), "payload" | "error") {
                return Err(Failure::invalid(format!("`{name:.32}` is too long: {bytes} bytes")));
            }
        }
        Ok(())
    }

    /// Removes and parses a required field.
    pub(super) fn take<T: Deserialize<'a>>(&mut self, name: &str) -> Result<T, Failure> {
        let missing = || Failure::invalid(format!("`{}` needs `{name}`", self.what.escape_debug()));
        let value = self.fields.remove(name).ok_or_else(missing)?;
        serde_json::from_str(value.get()).map_err(|error| Failure::invalid(format!("`{name}`: {error}")))
    }

    /// Removes and parses an optional field.
    pub(super) fn take_or_default<T: Deserialize<'a> + Default>(&mut self, name: &str) -> Result<T, Failure> {
        if self.has(name) { self.take(name) } else { Ok(T::default()) }
    }

    /// Removes the payload of a value that is stored without a media type or headers.
    pub(super) fn bytes(&mut self) -> Result<bytes::Bytes, Failure> {
        if self.has("headers") || self.has("content_type") {
            return Err(Failure::invalid(format!(
                "`{}` takes neither `headers` nor `content_type`",
                self.what
            )));
        }
        Ok(self.content()?.bytes)
    }

    /// Removes the fields that identify a shared object, or a field of one.
    pub(super) fn location(&mut self) -> Result<StateLocation, Failure> {
        Ok(StateLocation {
            name: self.take("name")?,
            path: self.take_or_default("path")?,
            kind: self.take_or_default("kind")?,
            realm: None,
        })
    }

    /// Fails if any field remains.
    pub(super) fn finish(self) -> Result<(), Failure> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Nothing {}
        self.rest().map(|Nothing {}| ())
    }

    /// Returns the id of a command that requires one.
    pub(super) fn required_id(&self) -> Result<u32, Failure> {
        self.id.ok_or_else(|| Failure::invalid("this command requires an `id`, which is a positive integer"))
    }

    /// Returns whether a field is present.
    pub(super) fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    /// Returns whether any payload field is present and not `null`.
    pub(super) fn has_content(&self) -> bool {
        PayloadFields::FIELDS
            .iter()
            .any(|name| self.fields.get(*name).is_some_and(|value| value.get() != "null"))
    }

    /// Removes the payload fields and decodes them.
    pub(super) fn content(&mut self) -> Result<Payload, Failure> {
        let headers = self.fields.get("headers").and_then(|headers| serde_json::from_str(headers.get()).ok());
        if let Some(JsonObject(headers)) = headers {
            let mut names = BTreeSet::new();
            if let Some((name, _)) = headers.iter().find(|(name, _)| !names.insert(name.clone())) {
                return Err(repeated_key(name));
            }
        }
        let fields =
            PayloadFields::FIELDS.iter().filter_map(|name| self.fields.remove_entry(*name)).collect_tree();
        read::<PayloadFields<'_>>(fields)?.into_payload()
    }

    /// Deserializes the remaining fields. Fails if the command had a duplicate key.
    pub(super) fn rest<T: Deserialize<'a>>(self) -> Result<T, Failure> {
        match self.repeated {
            Some(key) => Err(repeated_key(&key)),
            None => read(self.fields),
        }
    }
}

/// The members of a command's JSON object.
#[derive(Default)]
struct Members<'a> {
    fields: Fields<'a>,
    repeated: Option<String>,
}

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<String, &RawValue>()? {
            if self.fields.len() >= FIELDS_MAX && key != "id" && key != "do" {
                continue;
            }
            match self.fields.entry(key) {
                Entry::Occupied(first) => self.repeated = Some(first.key().clone()),
                Entry::Vacant(entry) => _ = entry.insert(value),
            }
        }
        Ok(self)
    }
}

fn repeated_key(key: &str) -> Failure {
    Failure::invalid(format!("the key `{}` is given more than once", key.escape_debug()))
}

fn read<'a, T: Deserialize<'a>>(fields: Fields<'a>) -> Result<T, Failure> {
    T::deserialize(MapDeserializer::new(fields.into_iter()))
        .map_err(|error: serde_json::Error| Failure::invalid(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Topic {
        topic: String,
    }

    #[test]
    fn fields_parse_in_any_order_and_unknown_ones_are_reported() {
        let text = r#"{"payload":{"b":1.10},"topic":"home.a","headers":{"unit":"C"},"do":"publish","id":7}"#;
        let mut command = Command::read(text).unwrap();
        assert_eq!((command.id, &*command.what), (Some(7), "publish"));
        let payload = command.content().unwrap();
        assert_eq!((&payload.bytes[..], payload.headers.len()), (&br#"{"b":1.10}"#[..], 1));
        assert_eq!(command.rest::<Topic>().unwrap(), Topic { topic: "home.a".into() });

        assert_eq!(
            Command::read(r#"{"do":"x","id":7.0}"#).unwrap().id,
            Some(7),
            "some languages only have floating-point numbers"
        );

        let refused = |text: &str| match Command::read(text) {
            Err(failure) => failure.into_info().message,
            Ok(command) => command.rest::<Topic>().unwrap_err().into_info().message,
        };
        assert!(refused(r#"{"do":"x","topic":"a","retian":true}"#).contains("`retian`"));
        assert!(refused(r#"{"do":"x"}"#).contains("`topic`"));
        for wrong in
            ["", "[]", "1", r#"{"id":1}"#, r#"{"do":"x","id":0}"#, r#"{"do":"x","id":"1"}"#, r#"{"do":1}"#]
        {
            assert!(Command::read(wrong).is_err(), "{wrong}");
        }
    }
}
