//! Extracts selected fields from a JSON document in one pass, without allocating the other values.

use std::fmt;

use serde::Deserialize as _;
use serde::de::{DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::number::Number;

/// The field names leading from the root to a value.
pub(super) type Path = Vec<Box<str>>;

/// The value of a field.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Text(Box<str>),
    Number(Number),
    Bool(bool),
    Null,
    /// An object or an array.
    Whole,
}

/// Returns the value at each path. All are `None` if the content is not valid JSON.
pub(crate) fn read(content: &[u8], paths: &[Path]) -> Vec<Option<Value>> {
    let mut found = vec![None; paths.len()];
    let wanted = paths.iter().enumerate().map(|(number, path)| (number, path.as_slice())).collect();
    let mut json = serde_json::Deserializer::from_slice(content);
    let read = Seek { wanted, found: &mut found }.deserialize(&mut json);
    if read.and_then(|()| json.end()).is_err() {
        found.fill(None);
    }
    found
}

/// The paths to look for inside a value, each given as its index and its remaining segments.
type Wanted<'p> = Vec<(usize, &'p [Box<str>])>;

/// A visitor that searches one value for several paths.
struct Seek<'p, 'f> {
    wanted: Wanted<'p>,
    found: &'f mut [Option<Value>],
}

impl Seek<'_, '_> {
    /// Records `value` for the paths that end at this value. Longer paths are reset, to discard results from
    /// an earlier field with the same name.
    fn arrive(&mut self, value: &Value) {
        for (number, rest) in &self.wanted {
            self.found[*number] = rest.is_empty().then(|| value.clone());
        }
    }

    /// Parses a value from its raw text.
    fn read(mut self, text: &str) -> Result<(), serde_json::Error> {
        if !text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
            return (&mut serde_json::Deserializer::from_str(text)).deserialize_any(self);
        }
        let number = Number::parse(text).ok_or_else(|| serde_json::Error::custom("a number out of range"))?;
        self.arrive(&Value::Number(number));
        Ok(())
    }
}

/// Returns the paths that continue into the child whose name satisfies `is_next`.
fn below<'p>(wanted: &Wanted<'p>, is_next: impl Fn(&str) -> bool) -> Wanted<'p> {
    let split = wanted.iter().filter_map(|(number, path)| Some((*number, path.split_first()?)));
    split.filter(|(_, (first, _))| is_next(first)).map(|(number, (_, rest))| (number, rest)).collect()
}

/// A visitor that maps a field name to the paths that continue into that field.
pub(crate) struct Name<'s, 'p>(&'s Wanted<'p>);

impl<'de, 'p> DeserializeSeed<'de> for Name<'_, 'p> {
    type Value = Wanted<'p>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Wanted<'p>, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'p> Visitor<'_> for Name<'_, 'p> {
    type Value = Wanted<'p>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Wanted<'p>, E> {
        Ok(below(self.0, |wanted| wanted == name))
    }
}

impl<'de> DeserializeSeed<'de> for Seek<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.wanted.is_empty() {
            return deserializer.deserialize_ignored_any(IgnoredAny).map(|_| ());
        }
        if self.wanted.iter().all(|(_, rest)| !rest.is_empty()) {
            return deserializer.deserialize_any(self);
        }
        // Use the raw text, so that numbers keep their full precision.
        self.read(<&RawValue>::deserialize(deserializer)?.get()).map_err(D::Error::custom)
    }
}

impl<'de> Visitor<'de> for Seek<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        self.arrive(&Value::Whole);
        while let Some(wanted) = map.next_key_seed(Name(&self.wanted))? {
            map.next_value_seed(Seek { wanted, found: &mut *self.found })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        self.arrive(&Value::Whole);
        for index in 0_usize.. {
            let wanted = below(&self.wanted, |name| name.parse() == Ok(index));
            if elements.next_element_seed(Seek { wanted, found: &mut *self.found })?.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn visit_str<E>(mut self, text: &str) -> Result<(), E> {
        self.arrive(&Value::Text(text.into()));
        Ok(())
    }

    /// Only called when a path tries to descend into a number, so the number's value is irrelevant.
    fn visit_f64<E>(mut self, _: f64) -> Result<(), E> {
        self.arrive(&Value::Null);
        Ok(())
    }

    fn visit_u64<E>(mut self, _: u64) -> Result<(), E> {
        self.arrive(&Value::Null);
        Ok(())
    }

    fn visit_i64<E>(mut self, _: i64) -> Result<(), E> {
        self.arrive(&Value::Null);
        Ok(())
    }

    fn visit_bool<E>(mut self, flag: bool) -> Result<(), E> {
        self.arrive(&Value::Bool(flag));
        Ok(())
    }

    fn visit_unit<E>(mut self) -> Result<(), E> {
        self.arrive(&Value::Null);
        Ok(())
    }
}
