//! Finds released methods that a new trait implementation hides, which `cargo semver-checks` does not.
//!
//! Method lookup prefers a trait's method that takes `self` to an inherent one that takes `&self`. Implementing `Stream`
//! therefore breaks the callers of a method named `filter` if they import `StreamExt`.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

const SEQUENCE_ADAPTERS: &str = "all any boxed buffered chain chunks cloned collect concat copied count cycle enumerate \
    filter filter_map find find_map flat_map flatten fold for_each forward fuse inspect last map max merge min nth \
    partition peekable position product reduce rev scan skip split step_by sum take then throttle timeout unzip zip";

/// Traits, each with the methods that it or its usual extension traits provide for `self`.
const ADAPTERS: [(&str, &str); 11] = [
    ("Stream", SEQUENCE_ADAPTERS),
    ("Iterator", SEQUENCE_ADAPTERS),
    ("IntoIterator", "into_iter"),
    ("Future", "and_then boxed flatten fuse inspect map map_err or_else shared then"),
    ("Sink", "buffer fanout with"),
    ("Read", "bytes chain take"),
    ("BufRead", "lines split"),
    ("AsyncRead", "chain split take"),
    ("AsyncBufRead", "lines split"),
    ("Buf", "chain reader take"),
    ("Ord", "clamp max min"),
];

/// Compares two rustdoc descriptions of a library, and returns one finding per hidden method.
pub(super) fn newly_shadowed(released: &Value, current: &Value) -> Vec<String> {
    let released = Implementations::of(released);
    let current = Implementations::of(current);
    let mut found = Vec::new();
    for (owner, added) in current.traits.difference(&released.traits) {
        let Some((_, adapters)) = ADAPTERS.iter().find(|(name, _)| name == added) else { continue };
        let hidden = adapters.split(' ').filter(|method| released.methods.contains(&(owner, method)));
        found.extend(hidden.map(|method| format!("method_shadowed: `impl {added}` hides {owner}::{method}")));
    }
    found
}

/// The traits and public inherent methods of a library's types, each paired with the name of its type.
#[derive(Default)]
struct Implementations<'a> {
    traits: BTreeSet<(&'a str, &'a str)>,
    methods: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Implementations<'a> {
    fn of(library: &'a Value) -> Self {
        let index = &library["index"];
        let name = |path: &'a Value| path["path"].as_str()?.rsplit("::").next();
        let mut all = Self::default();
        for item in index.as_object().into_iter().flat_map(Map::values) {
            let block = &item["inner"]["impl"];
            let Some(owner) = name(&block["for"]["resolved_path"]) else { continue };
            all.traits.extend(name(&block["trait"]).map(|implemented| (owner, implemented)));
            let items = block["items"].as_array().into_iter().flatten().map(|id| &index[id.to_string()]);
            // The items of a trait have the visibility `default`.
            let public = items.filter(|item| item["visibility"] == "public");
            all.methods.extend(public.filter_map(|item| Some((owner, item["name"].as_str()?))));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn library(implemented: &str) -> Value {
        let owner = json!({ "resolved_path": { "path": "Subscription" } });
        json!({ "index": {
            "1": { "name": "filter", "visibility": "public" },
            "2": { "name": "take", "visibility": "crate" },
            "3": { "inner": { "impl": { "for": owner, "trait": null, "items": [1, 2] } } },
            "4": { "inner": { "impl": { "for": owner, "trait": { "path": implemented }, "items": [] } } },
        } })
    }

    #[test]
    fn only_a_new_trait_hides_a_public_method() {
        let stream = library("futures_core::Stream");
        let found = newly_shadowed(&library("Debug"), &stream);
        assert_eq!(found, ["method_shadowed: `impl Stream` hides Subscription::filter"]);
        assert!(newly_shadowed(&stream, &stream).is_empty());
    }
}
