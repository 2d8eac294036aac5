//! Joins rustdoc's JSON of several crates, so that each describes what it re-exports.
//!
//! cargo-semver-checks reads one crate at a time. It takes an item that has moved to another crate
//! for a removed one, and does not notice when the re-export of such an item is removed.
//!
//! Only re-exports are followed. A trait that moves to the crate of its supertrait is reported as
//! newly sealed, unless the supertrait is re-exported too.

use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The fields of `rustdoc-types` whose numbers are the IDs of items.
const ID_FIELDS: [&str; 9] = [
    "fields",
    "id",
    "implementations",
    "impls",
    "items",
    "parent",
    "root",
    "tuple",
    "variants",
];
/// The size of each crate's range of IDs. An ID has 32 bits.
const IDS_PER_CRATE: u64 = 1 << 24;
/// The ID of `Sized` in all crates. cargo-semver-checks needs that trait to have exactly one.
const SIZED_ID: u64 = u32::MAX as u64;

/// The items of several crates, with IDs that are unique among them all.
#[derive(Default)]
pub(super) struct Crates {
    /// Each description without its `index` and `paths`, by the name of the crate.
    headers: BTreeMap<String, Value>,
    index: BTreeMap<u64, Value>,
    paths: BTreeMap<u64, Value>,
    /// The ID that an item has in its own crate, by [`kind_and_path`].
    definitions: BTreeMap<String, u64>,
}

impl Crates {
    /// Adds rustdoc's description of the crate `name`.
    pub(super) fn add(&mut self, name: &str, mut description: Value) -> Result<(), String> {
        let offset = self.headers.len() as u64 * IDS_PER_CRATE;
        let index = take_table(&mut description, "index")?;
        let paths = take_table(&mut description, "paths")?;

        let sized_path = json!(["core", "marker", "Sized"]);
        let sized = paths.iter().find(|(_, entry)| entry["path"] == sized_path);
        let sized = sized.map(|(id, _)| *id);
        let unique_id = |id| {
            if Some(id) == sized {
                SIZED_ID
            } else {
                id + offset
            }
        };

        for (id, mut item) in index {
            // The copies of `impl<T> Into<U> for T` and the like would fill gigabytes.
            if item["inner"]["impl"]["blanket_impl"].is_null() {
                visit_ids(&mut item, &mut |id| *id = unique_id(*id));
                self.index.insert(unique_id(id), item);
            }
        }
        for (id, summary) in paths {
            if summary["crate_id"] == 0 {
                let key = kind_and_path(&summary);
                self.definitions.insert(key, unique_id(id));
            }
            self.paths.insert(unique_id(id), summary);
        }

        visit_ids(&mut description, &mut |id| *id = unique_id(*id));
        self.headers.insert(name.to_owned(), description);
        Ok(())
    }

    /// Describes the crate `name` as if it defined all that it re-exports from the others.
    pub(super) fn describe(&self, name: &str) -> Result<Value, String> {
        let header = self.headers.get(name).cloned();
        let mut description = header.ok_or_else(|| format!("{name} was not documented"))?;
        let mut index = Map::new();
        let mut paths = Map::new();

        let mut pending = vec![SIZED_ID];
        pending.extend(description["root"].as_u64());
        let mut seen = BTreeSet::new();
        while let Some(id) = pending.pop() {
            if !seen.insert(id) {
                continue;
            }
            if let Some(summary) = self.paths.get(&id) {
                paths.insert(id.to_string(), summary.clone());
            }
            let Some(mut item) = self.index.get(&id).cloned() else {
                continue;
            };
            if let Some(target) = item["inner"]["use"]["id"].as_u64() {
                item["inner"]["use"]["id"] = self.definition(target)?.into();
            }
            visit_ids(&mut item, &mut |id| pending.push(*id));
            index.insert(id.to_string(), item);
        }

        description["index"] = index.into();
        description["paths"] = paths.into();
        Ok(description)
    }

    /// Returns the ID that an item has in its own crate, or `id` if that crate was not added.
    fn definition(&self, id: u64) -> Result<u64, String> {
        let is_of_sibling = |summary: &&Value| {
            let owner = summary["path"][0].as_str().unwrap_or_default();
            summary["crate_id"] != 0 && self.headers.contains_key(owner)
        };
        let Some(summary) = self.paths.get(&id).filter(is_of_sibling) else {
            return Ok(id);
        };

        let key = kind_and_path(summary);
        let definition = self.definitions.get(&key).copied();
        definition.ok_or_else(|| format!("the re-exported {key} has no definition"))
    }
}

/// Identifies an entry of `paths`. A function, a macro and a module may have the same path.
fn kind_and_path(summary: &Value) -> String {
    format!("{} {}", summary["kind"], summary["path"])
}

/// Removes a table whose keys are IDs from a crate's description.
fn take_table(description: &mut Value, name: &str) -> Result<Vec<(u64, Value)>, String> {
    let Some(Value::Object(table)) = description.get_mut(name).map(Value::take) else {
        return Err(format!("rustdoc's JSON has no table `{name}`"));
    };
    let entries = table.into_iter().map(|(key, entry)| match key.parse() {
        Ok(id) if id < IDS_PER_CRATE => Ok((id, entry)),
        _ => Err(format!("rustdoc's JSON has the unexpected ID `{key}`")),
    });
    entries.collect()
}

/// Calls `visit` for each ID within `value`.
fn visit_ids(value: &mut Value, visit: &mut impl FnMut(&mut u64)) {
    match value {
        Value::Array(elements) => elements.iter_mut().for_each(|e| visit_ids(e, visit)),
        Value::Object(fields) => {
            for (name, field) in fields {
                if ID_FIELDS.contains(&name.as_str()) {
                    visit_numbers(field, visit);
                }
                visit_ids(field, visit);
            }
        }
        _ => {}
    }
}

/// Calls `visit` for a number, or for each in an array.
fn visit_numbers(value: &mut Value, visit: &mut impl FnMut(&mut u64)) {
    if let Some(mut number) = value.as_u64() {
        visit(&mut number);
        *value = number.into();
    }
    for element in value.as_array_mut().into_iter().flatten() {
        visit_numbers(element, visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a crate that re-exports the enum `path`, beside one that defines `part::Role`.
    fn facade_with(path: [&str; 2]) -> Result<Value, String> {
        let facade = json!({
            "root": 0,
            "index": {
                "0": { "id": 0, "inner": { "module": { "items": [1] } } },
                "1": { "id": 1, "inner": { "use": { "id": 2 } } },
            },
            "paths": { "2": { "crate_id": 7, "kind": "enum", "path": path } },
        });
        let part = json!({
            "root": 0,
            "index": {
                "0": { "id": 0, "inner": { "module": { "items": [1, 3] } } },
                "1": { "id": 1, "name": "Role", "inner": { "enum": { "variants": [2] } } },
                "2": { "id": 2, "name": "Agent", "span": { "begin": [5, 1] } },
                "3": { "id": 3, "name": "Role", "inner": { "macro": "" } },
            },
            "paths": {
                "1": { "crate_id": 0, "kind": "enum", "path": ["part", "Role"] },
                "3": { "crate_id": 0, "kind": "macro", "path": ["part", "Role"] },
                "4": { "crate_id": 1, "kind": "trait", "path": ["core", "marker", "Sized"] },
            },
        });

        let mut crates = Crates::default();
        crates.add("facade", facade)?;
        crates.add("part", part)?;
        crates.describe("facade")
    }

    #[test]
    fn reexported_enum_is_described_with_its_variants_and_nothing_else() {
        let index = &facade_with(["part", "Role"]).unwrap()["index"];
        let role = &index[index["1"]["inner"]["use"]["id"].to_string()];
        let variant = &index[role["inner"]["enum"]["variants"][0].to_string()];

        assert_eq!(variant["name"], "Agent");
        assert_eq!(variant["span"]["begin"], json!([5, 1]));
        assert_eq!(index.as_object().unwrap().len(), 4);
    }

    #[test]
    fn reexport_from_a_third_party_is_unchanged() {
        let facade = facade_with(["kube", "Error"]).unwrap();
        assert_eq!(facade["index"]["1"]["inner"]["use"]["id"], 2);
        assert_eq!(facade["paths"]["2"]["path"], json!(["kube", "Error"]));
    }

    #[test]
    fn sized_has_a_path_although_no_item_names_it() {
        let paths = &facade_with(["part", "Role"]).unwrap()["paths"];
        assert_eq!(paths[SIZED_ID.to_string()]["path"][2], "Sized");
    }

    #[test]
    fn reexport_that_cannot_be_followed_is_an_error() {
        let error = facade_with(["part", "Gone"]).unwrap_err();
        assert!(error.contains(r#"["part","Gone"] has no definition"#));
    }
}
