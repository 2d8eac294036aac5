//! Joins rustdoc's JSON of several crates into that of one, which has each of them as a module.
//!
//! cargo-semver-checks reads one crate at a time. It takes an item that has moved to another crate
//! for a removed one, and does not notice when the re-export of such an item is removed. Whether a
//! trait is sealed also depends on what a user can import from the other crates.

use serde_json::{Value, json};
use std::collections::BTreeMap;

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
/// The ID of the module that holds the crates.
const ROOT_ID: u64 = SIZED_ID - 1;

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

    /// Describes the crate `workspace`, whose modules are the added crates.
    pub(super) fn join(mut self) -> Result<Value, String> {
        let mut index = std::mem::take(&mut self.index);
        for item in index.values_mut() {
            // A re-export that leads nowhere would leave its item unchecked.
            if let Some(target) = item["inner"]["use"]["id"].as_u64() {
                self.definition(target)?;
            }
            visit_ids(item, &mut |id| *id = self.definition(*id).unwrap_or(*id));
        }

        let modules = Vec::from_iter(self.headers.values().filter_map(|h| h["root"].as_u64()));
        let first = modules.first().and_then(|id| index.get(id));
        let mut root = first.cloned().ok_or("no crate was documented")?;
        root["id"] = ROOT_ID.into();
        root["name"] = "workspace".into();
        root["attrs"] = json!([]);
        root["inner"]["module"]["items"] = modules.into();
        index.insert(ROOT_ID, root);

        let mut description = self.headers.into_values().next().unwrap_or_default();
        description["root"] = ROOT_ID.into();
        description["index"] = into_table(index);
        description["paths"] = into_table(self.paths);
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

fn into_table(entries: BTreeMap<u64, Value>) -> Value {
    let entries = entries.into_iter();
    entries.map(|(id, entry)| (id.to_string(), entry)).collect()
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

    /// Joins a crate that re-exports and aliases the enum `path`, and one that defines `part::Role`.
    fn facade_with(path: [&str; 2]) -> Result<Value, String> {
        let facade = json!({
            "root": 0,
            "index": {
                "0": { "id": 0, "inner": { "module": { "items": [1, 3] } } },
                "1": { "id": 1, "inner": { "use": { "id": 2 } } },
                "3": { "id": 3, "inner": { "type_alias": { "id": 2 } } },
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
        crates.join()
    }

    #[test]
    fn reexport_and_other_mentions_lead_to_the_enum_and_its_variants() {
        let index = &facade_with(["part", "Role"]).unwrap()["index"];
        let role = &index[index["1"]["inner"]["use"]["id"].to_string()];
        let variant = &index[role["inner"]["enum"]["variants"][0].to_string()];

        assert_eq!(variant["name"], "Agent");
        assert_eq!(variant["span"]["begin"], json!([5, 1]));
        assert_eq!(index["3"]["inner"]["type_alias"]["id"], role["id"]);
    }

    #[test]
    fn each_crate_is_a_module_of_the_root() {
        let joined = facade_with(["part", "Role"]).unwrap();
        let root = &joined["index"][joined["root"].to_string()];
        assert_eq!(root["inner"]["module"]["items"], json!([0, IDS_PER_CRATE]));
    }

    #[test]
    fn reexport_from_a_third_party_is_unchanged() {
        let facade = facade_with(["kube", "Error"]).unwrap();
        assert_eq!(facade["index"]["1"]["inner"]["use"]["id"], 2);
        assert_eq!(facade["paths"]["2"]["path"], json!(["kube", "Error"]));
    }

    #[test]
    fn sized_has_its_shared_id() {
        let paths = &facade_with(["part", "Role"]).unwrap()["paths"];
        assert_eq!(paths[SIZED_ID.to_string()]["path"][2], "Sized");
    }

    #[test]
    fn reexport_that_cannot_be_followed_is_an_error() {
        let error = facade_with(["part", "Gone"]).unwrap_err();
        assert!(error.contains(r#"["part","Gone"] has no definition"#));
    }
}
