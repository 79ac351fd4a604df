//! Merges the rustdoc JSON of a library's dependencies into that of the library.
//!
//! `cargo semver-checks` does not follow re-exports into other crates. It would report an item that moved to a lower
//! crate as removed, and would never check what the facade re-exports. After merging, these items look local.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value, json};

/// Keys under which rustdoc stores an item id or a list of ids.
const ID_KEYS: [&str; 7] = ["id", "items", "impls", "implementations", "fields", "variants", "tuple"];

/// Prepares a library for [`inline`], on either side.
pub(super) fn prepare(library: &mut Value) {
    remove_blanket_impls(library);
    detach_signatures(library);
}

/// Removes the copies of blanket impls that rustdoc makes for each type. They are most of the file, and no lint reads them.
fn remove_blanket_impls(library: &mut Value) {
    let is_copy = |item: &Value| !item["inner"]["impl"]["blanket_impl"].is_null();
    let copies: HashSet<u64> =
        entries(&library["index"]).filter(|(_, item)| is_copy(item)).map(|(id, _)| id).collect();
    let Some(index) = library["index"].as_object_mut() else { return };
    index.retain(|_, item| !is_copy(item));
    for kind in
        index.values_mut().filter_map(|item| item.get_mut("inner")?.as_object_mut()).flat_map(Map::values_mut)
    {
        for key in ["impls", "implementations"] {
            if let Some(Value::Array(ids)) = kind.get_mut(key) {
                ids.retain(|id| !id.as_u64().is_some_and(|id| copies.contains(&id)));
            }
        }
    }
}

/// Keeps the supertraits, parameter types and return types that come from other crates external. An inlined one that the
/// library does not re-export would make a trait look sealed, and a new method of a sealed trait is not reported.
fn detach_signatures(library: &mut Value) {
    let local: HashSet<u64> = entries(&library["index"]).map(|(id, _)| id).collect();
    let traits =
        entries(&library["index"]).filter_map(|(_, item)| item["inner"]["trait"]["items"].as_array());
    let methods: HashSet<u64> = traits.flatten().filter_map(Value::as_u64).collect();
    let offset = next_id(library);
    let mut detached = Vec::new();
    for item in library["index"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        let count = |pointer: &str| item.pointer(pointer).and_then(Value::as_array).map_or(0, Vec::len);
        let bounds = 0..count("/inner/trait/bounds");
        let mut pointers: Vec<String> =
            bounds.map(|at| format!("/inner/trait/bounds/{at}/trait_bound/trait/id")).collect();
        if item["id"].as_u64().is_some_and(|id| methods.contains(&id)) {
            let inputs = (0..count("/inner/function/sig/inputs")).map(|at| format!("inputs/{at}/1"));
            let types = inputs.chain(["output".into()]);
            pointers.extend(types.map(|part| format!("/inner/function/sig/{part}/resolved_path/id")));
        }
        for pointer in pointers {
            if let Some(id) = item.pointer_mut(&pointer)
                && let Some(external) = id.as_u64().filter(|id| !local.contains(id))
            {
                *id = (external + offset).into();
                detached.push(external);
            }
        }
    }
    for id in detached {
        let mut summary = library["paths"][id.to_string()].clone();
        if let Some(path) = summary["path"].as_array_mut() {
            path.insert(0, "external".into());
            library["paths"][(id + offset).to_string()] = summary;
        }
    }
}

fn next_id(library: &Value) -> u64 {
    1 + entries(&library["paths"]).chain(entries(&library["index"])).map(|(id, _)| id).max().unwrap_or(0)
}

/// Adds all items of `dependency` to `library` as local items.
pub(super) fn inline(library: &mut Value, dependency: &Value) {
    let by_path: HashMap<_, _> = entries(&library["paths"]).map(|(id, summary)| (key(summary), id)).collect();
    let offset = next_id(library);
    // An item that the library already refers to keeps the library's id, so that re-exports resolve to it.
    let shared: HashMap<u64, u64> = entries(&dependency["paths"])
        .filter_map(|(id, summary)| Some((id, *by_path.get(&key(summary))?)))
        .collect();
    let new_id = |id: u64| shared.get(&id).copied().unwrap_or(id + offset);

    let crate_offset = entries(&library["external_crates"]).map(|(id, _)| id).max().unwrap_or(0);
    for (id, external) in entries(&dependency["external_crates"]) {
        library["external_crates"][(id + crate_offset).to_string()] = external.clone();
    }
    for table in ["paths", "index"] {
        for (id, entry) in entries(&dependency[table]) {
            let mut entry = entry.clone();
            renumber(&mut entry, false, &new_id);
            let slot = &mut library[table][new_id(id).to_string()];
            match entry["crate_id"].as_u64() {
                Some(0) | None => *slot = entry,
                Some(external) if slot.is_null() => {
                    entry["crate_id"] = json!(external + crate_offset);
                    *slot = entry;
                }
                Some(_) => {}
            }
        }
    }
}

/// Identifies an item across crates by its defining path and its kind.
fn key(summary: &Value) -> String {
    format!("{} {}", summary["path"], summary["kind"])
}

fn entries(table: &Value) -> impl Iterator<Item = (u64, &Value)> {
    table
        .as_object()
        .into_iter()
        .flat_map(Map::iter)
        .filter_map(|(id, entry)| Some((id.parse().ok()?, entry)))
}

fn renumber(value: &mut Value, holds_ids: bool, new_id: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(number) if holds_ids => {
            if let Some(id) = number.as_u64() {
                *number = new_id(id).into();
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, holds_ids, new_id)),
        Value::Object(fields) => {
            for (key, value) in fields {
                match value {
                    Value::Object(links) if key == "links" => {
                        links.values_mut().for_each(|id| renumber(id, true, new_id));
                    }
                    value => renumber(value, ID_KEYS.contains(&key.as_str()), new_id),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supertrait_of_another_crate_stays_external() {
        let summary =
            |crate_id: u64| json!({ "crate_id": crate_id, "path": ["lower", "Base"], "kind": "trait" });
        let bounds = json!([{ "trait_bound": { "trait": { "id": 2 } } }]);
        let mut library = json!({
            "index": {
                "1": { "id": 1, "crate_id": 0, "inner": { "trait": { "bounds": bounds, "implementations": [3] } } },
                "3": { "id": 3, "crate_id": 0, "inner": { "impl": { "blanket_impl": { "generic": "T" } } } },
            },
            "paths": { "2": summary(5) },
        });
        prepare(&mut library);
        inline(
            &mut library,
            &json!({ "index": { "7": { "id": 7, "crate_id": 0 } }, "paths": { "7": summary(0) } }),
        );

        let subtrait = &library["index"]["1"]["inner"]["trait"];
        assert!(library["index"][subtrait["bounds"][0]["trait_bound"]["trait"]["id"].to_string()].is_null());
        assert_eq!(subtrait["implementations"], json!([]));
    }

    #[test]
    fn reexport_resolves_to_the_inlined_item() {
        let ticket =
            |crate_id: u64| json!({ "crate_id": crate_id, "path": ["lower", "Ticket"], "kind": "struct" });
        let mut library = json!({
            "index": { "1": { "id": 1, "crate_id": 0, "inner": { "use": { "name": "Ticket", "id": 2 } } } },
            "paths": { "2": ticket(5) },
            "external_crates": { "5": { "name": "lower" } },
        });
        let dependency = json!({
            "index": {
                "7": { "id": 7, "crate_id": 0, "name": "Ticket", "inner": { "struct": { "impls": [1] } } },
                "1": { "id": 1, "crate_id": 0, "span": { "begin": [1, 1] }, "inner": { "impl": {} } },
            },
            "paths": { "7": ticket(0) },
            "external_crates": {},
        });
        inline(&mut library, &dependency);

        let index = &library["index"];
        assert_eq!(index["1"]["inner"]["use"]["id"], 2);
        assert_eq!(index["2"]["name"], "Ticket");
        assert_eq!(library["paths"]["2"]["crate_id"], 0);
        let implementation = &index[index["2"]["inner"]["struct"]["impls"][0].to_string()];
        assert_eq!(implementation["id"], 4);
        assert_eq!(implementation["span"]["begin"], json!([1, 1]));
    }
}
