//! Merges the rustdoc JSON of a library's dependencies into that of the library.
//!
//! `cargo semver-checks` does not follow re-exports into other crates. It would report an item that moved to a lower
//! crate as removed, and would never check what the facade re-exports. After merging, these items look local.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

/// Keys under which rustdoc stores an item id or a list of ids.
const ID_KEYS: [&str; 7] = ["id", "items", "impls", "implementations", "fields", "variants", "tuple"];

/// Adds all items of `dependency` to `library` as local items.
pub(super) fn inline(library: &mut Value, dependency: &Value) {
    let by_path: HashMap<_, _> = entries(&library["paths"]).map(|(id, summary)| (key(summary), id)).collect();
    let ids_in_use = entries(&library["paths"]).chain(entries(&library["index"]));
    let offset = 1 + ids_in_use.map(|(id, _)| id).max().unwrap_or(0);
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
